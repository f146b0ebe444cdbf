// SPDX-License-Identifier: Apache-2.0
//! `redirect cleanup`: removes this agent's rules, CNI configuration and state from a node that Istio's agent now
//! serves.
//!
//! Our rules are removed from a mesh pod only if Istio's are active in it. If any pod keeps them, so does the node. The
//! command is idempotent.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use capture::Netns;
use capture::contract::{NAT_TABLE, UDP_TABLE};
use clap::Parser;
use cni_plugin::client::{AgentError, call_agent};

use crate::agent::checkpoint::{CheckpointStore, Sandbox};
use crate::agent::{host_path, processes};
use crate::cni::{api, install, lookup};
use crate::rules::istio::{HOST_CHAINS, IstioRules, POD_CHAINS};
use crate::rules::model::Family;
use crate::rules::plan::{POD_TABLES, TAG_TABLE};
use crate::rules::{nftables, plan, probes, program};

#[derive(Debug, Parser)]
#[command(
    name = "redirect cleanup",
    about = "Removes this agent's rules and CNI configuration from a node that Istio's node agent now serves",
    after_help = "The exit status is 0 if everything was removed, 1 if something was kept, 2 for a usage error."
)]
pub struct Arguments {
    /// The agent's run directory, which Istio's agent now uses
    #[arg(long, env = "CNI_AGENT_RUN_DIR", default_value = "/var/run/istio-cni")]
    run_dir: PathBuf,
    /// Where the node's root file system is mounted
    #[arg(long, env = "HOST_ROOT", default_value = "/")]
    host_root: PathBuf,
    /// The node's network namespace, if it is not our own
    #[arg(long, env = "HOST_NETNS")]
    host_netns: Option<PathBuf>,
    /// The node's CNI configuration directory; if unset, it is left unchanged
    #[arg(long, env = "MOUNTED_CNI_NET_DIR")]
    cni_net_dir: Option<PathBuf>,
}

/// Returns a summary of what was removed.
///
/// # Errors
/// Names what was kept, and why.
pub fn run(arguments: &Arguments) -> anyhow::Result<String> {
    let socket = arguments.run_dir.join(api::SOCKET);
    let timeout = api::add_timeout(None);
    match call_agent(&socket, "GET", api::STATUS, &[], timeout) {
        // Istio's agent has no such path.
        Err(AgentError::Rejected { status: 404, .. }) => {}
        Ok(_) | Err(AgentError::Rejected { .. }) => {
            bail!("Culvert's agent still runs on this node")
        }
        Err(error) => bail!("Istio's agent must run on this node first: {error}"),
    }
    let host = match &arguments.host_netns {
        Some(path) => Netns::open(path).with_context(|| path.display().to_string())?,
        None => Netns::current().context("own network namespace")?,
    };
    let checkpoints = CheckpointStore::open(&arguments.run_dir)?;
    let summary = if host.enter(|| IstioRules::find(HOST_CHAINS))??.is_empty() {
        // Istio's native nftables mode uses the same table names, and deletes the tables when a pod leaves the mesh.
        ensure!(
            !host.enter(|| nftables::existing(&[NAT_TABLE]))??.is_empty(),
            "Istio's agent has not installed its rules on the node"
        );
        host.enter(|| nftables::remove(&[TAG_TABLE]))??;
        // Istio's ztunnel has no sockets for it, so it would drop all UDP.
        for (name, netns) in pods(&arguments.host_root, &checkpoints)? {
            netns
                .enter(|| nftables::remove(&[UDP_TABLE]))?
                .with_context(|| format!("the UDP rules of pod {name}"))?;
        }
        "the node has no iptables rules of Istio: the nftables tables stay for its native mode"
            .to_owned()
    } else {
        let cleaned = clean_pods(pods(&arguments.host_root, &checkpoints)?)?;
        program::remove_host(&host).context("removing the host rules")?;
        format!("removed the rules of {cleaned} pods and of the node")
    };
    if let Some(net_dir) = &arguments.cni_net_dir {
        install::remove_superseded(net_dir)?;
    }
    checkpoints.remove_all()?;
    lookup::remove(&arguments.run_dir)?;
    probes::ProbeKey::delete(&arguments.run_dir).context("the probe key")?;
    Ok(summary)
}

/// Returns the name and network namespace of each checkpointed pod that still runs. The agent checkpoints a pod before
/// it applies any rule.
fn pods(host_root: &Path, checkpoints: &CheckpointStore) -> anyhow::Result<Vec<(String, Netns)>> {
    let (sandboxes, errors) = checkpoints.load()?;
    if let Some(error) = errors.into_iter().next() {
        bail!("a pod checkpoint is unreadable; restart that pod and delete the file: {error}");
    }
    // A checkpointed path may be under `/proc/<pid>` of a process that has exited.
    let proc = host_path(host_root, "/proc".as_ref());
    let uids = sandboxes.keys().cloned().collect();
    let mut found =
        processes::find_pod_netns(&proc, &uids).with_context(|| proc.display().to_string())?;
    let open = |sandbox: Sandbox| {
        let recorded = Netns::open(host_path(host_root, &sandbox.netns)).ok();
        let others = found.remove(&sandbox.uid).into_iter().flatten();
        let mut candidates = recorded.into_iter().chain(others.map(|other| other.netns));
        let netns = candidates.find(|netns| netns.id() == sandbox.netns_id())?;
        Some((format!("{}/{}", sandbox.namespace, sandbox.name), netns))
    };
    Ok(sandboxes.into_values().filter_map(open).collect())
}

/// Returns how many pods had rules of ours.
fn clean_pods(pods: Vec<(String, Netns)>) -> anyhow::Result<usize> {
    let (mut cleaned, mut kept) = (0, Vec::new());
    for (name, netns) in pods {
        match clean_pod(&netns) {
            Ok(changed) => cleaned += usize::from(changed),
            Err(error) => kept.push(format!("pod {name} keeps its rules: {error:#}")),
        }
    }
    ensure!(kept.is_empty(), "{}", kept.join("\n"));
    Ok(cleaned)
}

fn clean_pod(netns: &Netns) -> anyhow::Result<bool> {
    if netns.enter(|| nftables::existing(&POD_TABLES))??.is_empty() {
        return Ok(false);
    }
    let istio = netns.enter(|| IstioRules::find(POD_CHAINS))??;
    let left_mesh = netns.enter(|| nftables::chain_length(NAT_TABLE, plan::OUTPUT))?? == Some(0);
    if istio.is_empty() && left_mesh {
        program::remove(netns)?;
        return Ok(true);
    }
    let routable = |address: &IpAddr| match address {
        IpAddr::V4(v4) => !v4.is_loopback(),
        IpAddr::V6(v6) => !v6.is_loopback() && !v6.is_unicast_link_local(),
    };
    let addresses = netns.addresses()?.into_iter().filter(routable);
    for family in addresses.map(Family::of).chain([Family::V4]) {
        ensure!(
            istio.is_active(family, "nat") && istio.is_active(family, "mangle"),
            "Istio does not capture it ({family}); restart Istio's agent with AMBIENT_RECONCILE_POD_RULES_ON_STARTUP=true, or restart the pod"
        );
    }
    // The ip rule and its route are Istio's too.
    netns.enter(|| nftables::remove(&POD_TABLES))??;
    Ok(true)
}
