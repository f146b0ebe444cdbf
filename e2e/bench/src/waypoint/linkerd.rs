// SPDX-License-Identifier: Apache-2.0
//! linkerd2-proxy as a contestant. It has its own lab, because Linkerd support changes the waypoint's work.
//!
//! ```text
//!  client ─► sidecar ═► sidecar ─► server        CPU time: of the second, which has the route, the policy and the log
//! ```

use anyhow::{Context as _, Result, ensure};

use crate::data_path::fixture::ToolProcess;
use e2e::handle::{Lab, StartOptions};
use e2e::host::environment::Environment;

pub(super) const LINKERD: &str = "linkerd";

pub(super) struct Sidecars {
    pub(super) lab: Lab,
    /// Of the server's sidecar.
    pub(super) pid: u32,
    _server: ToolProcess,
}

impl Sidecars {
    /// `other` describes the lab of the other contestants.
    pub(super) fn start(environment: &Environment, other: StartOptions) -> Result<Self> {
        let start = StartOptions {
            name: format!("bench-linkerd-{}", std::process::id()),
            manifests: None,
            // For the injector's webhook.
            api_server: true,
            ..other
        };
        let lab = Lab::start_with_linkerd(environment, &start)?;
        lab.apply(include_str!("linkerd.yaml"))?;

        wait_for_sidecar(&lab, "bench/client")?;
        let pid = wait_for_sidecar(&lab, "bench/server")?;
        let (server, line) =
            ToolProcess::start(lab.exec_command("bench/server", &["bench-serve"]))?;
        ensure!(line.trim() == "ready", "the server printed {line:?}");
        Ok(Self {
            lab,
            pid,
            _server: server,
        })
    }
}

/// Returns its process ID.
fn wait_for_sidecar(lab: &Lab, pod: &str) -> Result<u32> {
    let containers = lab.wait_ready(pod)?.containers;
    let sidecar = containers
        .iter()
        .find(|container| container.name == "linkerd-proxy");
    let inner_pid = sidecar
        .and_then(|sidecar| sidecar.pid)
        .with_context(|| format!("{pod} has no sidecar"))?;
    Ok(lab.process_with_pid(pod, inner_pid)?.pid)
}
