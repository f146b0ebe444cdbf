// SPDX-License-Identifier: Apache-2.0
//! `e2e kubectl`: kubectl for a lab, from the user's own terminal. `ambient --lab` runs it instead of kubectl.
//!
//! `port-forward` listens outside the lab and connects inside it, with or without an API server. Other commands go to
//! the real kubectl if the lab has an API server, and otherwise to [`emulated`].

mod emulated;

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result};
use clap::Parser;
use tokio::net::TcpStream;

use super::runtime;
use crate::handle::LabHandle;
use crate::host::environment::Environment;
use crate::isolation::namespaces;
use crate::isolation::namespaces::JoinScope;
use crate::lab::mirror;
use crate::state::StateDir;
use crate::topology::{Cluster, Location, PodName};

/// Forwards a port of this machine's loopback to a pod
#[derive(Debug, Parser)]
#[command(bin_name = "e2e kubectl port-forward")]
struct PortForward {
    #[arg(short, long, default_value = "default")]
    namespace: String,
    #[arg(long, default_value = "127.0.0.1", value_parser = ["127.0.0.1", "localhost"], hide = true)]
    address: String,
    /// NAME or pod/NAME
    pod: String,
    /// PORT, LOCAL:PORT, or :PORT for any free local port
    ports: String,
}

pub(super) fn run(environment: &Environment, lab: &str, arguments: &[String]) -> Result<ExitCode> {
    let (cluster, arguments) = &take_context(arguments)?;
    let state = StateDir::for_lab(&environment.state_root()?, lab)?.for_cluster(*cluster);
    let clusters = state.read_record()?.layout.clusters();
    anyhow::ensure!(
        clusters.contains(cluster),
        "this lab has no cluster {}",
        cluster.number()
    );
    // A namespace flag may precede the verb.
    let verb_index = match arguments.first().map(String::as_str) {
        Some("-n" | "--namespace") => 2,
        Some(flag) if flag.starts_with("--namespace=") => 1,
        _ => 0,
    };
    if arguments
        .get(verb_index)
        .is_some_and(|verb| verb == "port-forward")
    {
        let mut arguments = arguments.to_vec();
        arguments[..=verb_index].rotate_right(1);
        return forward(&state, &PortForward::parse_from(arguments));
    }
    if !state.read_record()?.api_server {
        return emulated::run(
            &LabHandle::attach(environment, lab)?.in_cluster(*cluster),
            &state,
            arguments,
        );
    }
    namespaces::join_lab(&state, JoinScope::MountsAndPids)?;
    namespaces::join_network(&state.netns(&Location::ControlPlane(state.cluster())))?;
    let bundled = Some(state.kubernetes().join("kubectl")).filter(|path| path.exists());
    let mut kubectl = Command::new(bundled.unwrap_or_else(|| "kubectl".into()));
    kubectl
        .args(arguments)
        .env("KUBECONFIG", state.kubeconfig())
        .env("KUBECACHEDIR", state.kubernetes().join("cache"))
        // The user's HTTP proxy is unreachable from the lab.
        .env("NO_PROXY", "*");
    namespaces::run_to_exit(kubectl)
}

/// The cluster that `--context` selects, and the other arguments.
fn take_context(arguments: &[String]) -> Result<(Cluster, Vec<String>)> {
    let (mut cluster, mut rest) = (Cluster::First, Vec::new());
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        let name = match argument.strip_prefix("--context=") {
            Some(name) => name,
            None if argument == "--context" => {
                arguments.next().context("--context needs a value")?
            }
            None => {
                rest.push(argument.clone());
                if argument == "--" {
                    break;
                }
                continue;
            }
        };
        match Cluster::ALL
            .into_iter()
            .find(|cluster| cluster.context() == name)
        {
            Some(found) => cluster = found,
            // kubectl resolves any other name.
            None => rest.push(format!("--context={name}")),
        }
    }
    rest.extend(arguments.cloned());
    Ok((cluster, rest))
}

fn forward(state: &StateDir, args: &PortForward) -> Result<ExitCode> {
    let PortForward {
        namespace,
        pod,
        ports,
        ..
    } = args;
    let name = pod
        .strip_prefix("pod/")
        .or(pod.strip_prefix("pods/"))
        .unwrap_or(pod);
    anyhow::ensure!(
        !name.contains('/'),
        "`{pod}`: the lab forwards to pods only"
    );
    let (local, remote) = ports.split_once(':').unwrap_or((ports, ports));
    let port = |text: &str| {
        text.parse::<u16>()
            .with_context(|| format!("`{text}` is not a port"))
    };
    let local = if local.is_empty() { 0 } else { port(local)? };
    let remote = SocketAddr::from((Ipv4Addr::LOCALHOST, port(remote)?));
    // Bind first: a socket stays in the network namespace where it was created.
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, local))
        .with_context(|| format!("cannot listen on port {local}"))?;
    listener.set_nonblocking(true)?;
    namespaces::join_lab(state, JoinScope::Mounts)?;
    namespaces::join_network(&mirror::pod_netns(state, &PodName::new(namespace, name))?)?;
    println!(
        "Forwarding from {} -> {}",
        listener.local_addr()?,
        remote.port()
    );
    runtime()?.block_on(async {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        loop {
            let (mut client, _) = listener.accept().await?;
            let connected = TcpStream::connect(remote).await;
            let mut server =
                connected.with_context(|| format!("cannot connect to {remote} in {pod}"))?;
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut server).await },
            );
        }
    })
}
