// SPDX-License-Identifier: Apache-2.0
//! Runs and supervises istiod-lite, in its own network namespace and without capabilities.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, bail};
use tokio_util::sync::CancellationToken;

use crate::isolation::launch::CapabilityGrant;
use crate::kubernetes::tokens::{AUDIENCE, ISSUER};
use crate::lab::container::{BinaryPaths, ProcessSpec};
use crate::lab::linkerd::{self, LinkerdSupport};
use crate::lab::probe;
use crate::state::{StateDir, write_atomically};
use crate::topology::{CONTROL_PLANE_PORT, Layout, Location, SYSTEM_NAMESPACE, TRUST_DOMAIN};

/// The address of the readiness, metrics and debug pages, in the control plane's namespace.
pub(crate) const ADMIN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8080);
const BINARY: &str = "istiod-lite";
/// The control plane needs no capabilities.
pub(super) const GRANT: CapabilityGrant = CapabilityGrant::NONE;

/// The running control plane, restarted whenever it exits.
pub(crate) struct ControlPlane {
    state: StateDir,
    stop: CancellationToken,
    supervisor: tokio::task::JoinHandle<()>,
}

impl ControlPlane {
    /// `source` holds the flags that select the configuration source and how clients are authenticated.
    pub(crate) fn start(
        state: &StateDir,
        layout: Layout,
        binaries: Rc<BinaryPaths>,
        source: Vec<String>,
        linkerd: LinkerdSupport,
    ) -> Result<Self> {
        let mut environment = vec![
            ("RUST_LOG", "info".to_owned()),
            ("RUST_BACKTRACE", "1".to_owned()),
            // As for the node agents in mesh.yaml.
            ("TRAFFIC_EXCLUSION_NAMESPACES", "excluding".to_owned()),
        ];
        if layout != Layout::OneCluster {
            environment.push(("AMBIENT_ENABLE_MULTI_NETWORK", "true".to_owned()));
            environment.push(("NETWORK", layout.network(state.cluster()).to_owned()));
            // With an API server, a CA that the user gave is in the Secret `cacerts`.
            if state.ca().join("ca-key.pem").exists() {
                environment.push(("CACERTS_DIR", state.ca().display().to_string()));
            }
        }
        if linkerd == LinkerdSupport::On {
            environment.push((linkerd::ENABLED, "true".to_owned()));
            let address = state.cluster().control_plane().v4;
            environment.push(("POD_IP", address.to_string()));
        }
        let process = ProcessSpec {
            program: binaries.mesh_binary(BINARY)?,
            arguments: [source, arguments(state)].concat(),
            environment: environment
                .into_iter()
                .map(|(name, value)| (name.to_owned(), value))
                .collect(),
            grant: GRANT,
            resolv_conf: None,
            cgroup: None,
            view: None,
        };
        let stop = CancellationToken::new();
        let supervisor =
            tokio::task::spawn_local(supervise(state.clone(), binaries, process, stop.clone()));
        Ok(Self {
            state: state.clone(),
            stop,
            supervisor,
        })
    }

    /// Waits until it is ready and has published its root certificates.
    pub(crate) async fn ready(&mut self) -> Result<()> {
        let cluster = self.state.cluster();
        let netns = self.state.netns(&Location::ControlPlane(cluster));
        let mut last_error = String::from("not probed yet");
        for _attempt in 0..1200 {
            match probe::fetch(&netns, ADMIN, "/ready").await {
                Ok(response)
                    if response.status == 200 && self.state.root_certificates().exists() =>
                {
                    return Ok(());
                }
                Ok(response) => {
                    last_error = format!(
                        "/ready returned {}: {}",
                        response.status,
                        response.body.trim()
                    )
                }
                Err(error) => last_error = format!("{error:#}"),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        bail!(
            "{} is not ready: {last_error}; its log: {}",
            cluster.daemon(),
            self.state.log(cluster.daemon()).display()
        )
    }

    pub(crate) async fn stop(self) {
        self.stop.cancel();
        let _joined = self.supervisor.await;
    }
}

fn arguments(state: &StateDir) -> Vec<String> {
    let cluster = state.cluster();
    let (name, address) = (cluster.control_plane_name(), cluster.control_plane());
    let pairs = [
        ("--listen", format!("0.0.0.0:{CONTROL_PLANE_PORT}")),
        ("--state", state.istiod().display().to_string()),
        ("--audience", AUDIENCE.into()),
        ("--trust-domain", TRUST_DOMAIN.into()),
        ("--cluster-id", cluster.id().into()),
        ("--root-namespace", SYSTEM_NAMESPACE.into()),
        ("--node-accounts", format!("{SYSTEM_NAMESPACE}/ztunnel")),
        ("--name", format!("{name},{}", address.v4)),
        ("--admin", ADMIN.to_string()),
    ];
    flags(pairs)
}

/// The source flags for a manifest directory, with tokens that the lab signs.
pub(super) fn directory_source(state: &StateDir) -> Vec<String> {
    flags([
        ("--source", format!("dir:{}", state.manifests().display())),
        ("--jwks", state.jwks().display().to_string()),
        ("--issuer", ISSUER.into()),
    ])
}

fn flags<const N: usize>(pairs: [(&str, String); N]) -> Vec<String> {
    pairs
        .into_iter()
        .flat_map(|(flag, value)| [flag.to_owned(), value])
        .collect()
}

/// The default environment, overridden by the control plane's environment file.
pub(super) fn environment(
    state: &StateDir,
    defaults: BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    // The file is optional.
    let overrides = std::fs::read_to_string(state.control_plane_environment()).unwrap_or_default();
    let overrides = overrides.lines().filter_map(|line| {
        let (name, value) = line.split_once('=')?;
        Some((name.to_owned(), value.to_owned()))
    });
    defaults.into_iter().chain(overrides).collect()
}

async fn supervise(
    state: StateDir,
    binaries: Rc<BinaryPaths>,
    mut process: ProcessSpec,
    stop: CancellationToken,
) {
    let name = state.cluster().daemon();
    let netns = state.netns(&Location::ControlPlane(state.cluster()));
    let defaults = process.environment.clone();
    while !stop.is_cancelled() {
        if state.stay_down_file(name).exists() {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        }
        process.environment = environment(&state, defaults.clone());
        match process.start(&binaries, &netns, &state.log(name)) {
            Ok(mut child) => {
                write_pid(&state, child.id());
                tokio::select! {
                _status = child.wait() => {}
                () = stop.cancelled() => {
                    let _already_gone = child.start_kill();
                    return;
                }
                }
            }
            Err(error) => crate::lab::progress(format!("{name}: {error:#}")),
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Records the pid for `e2e status`.
fn write_pid(state: &StateDir, pid: Option<u32>) {
    let written = write_atomically(
        &state.control_plane_pid(),
        pid.unwrap_or_default().to_string().as_bytes(),
    );
    if let Err(error) = written {
        crate::lab::progress(format!("istiod-lite: {error:#}"));
    }
}
