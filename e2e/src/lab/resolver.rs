// SPDX-License-Identifier: Apache-2.0
//! Runs the lab's DNS server in its own network namespace, and writes the resolv.conf(5) files that point to it.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio_util::sync::CancellationToken;

use crate::isolation::launch::CapabilityGrant;
use crate::lab::container::{BinaryPaths, ProcessSpec};
use crate::lab::progress;
use crate::state::StateDir;
use crate::topology::{Location, TRUST_DOMAIN, resolver};

/// The name of its log.
pub(crate) const LOG_NAME: &str = "resolver";

/// The running server, restarted whenever it exits.
pub(super) struct Resolver {
    stop: CancellationToken,
    supervisor: tokio::task::JoinHandle<()>,
}

impl Resolver {
    pub(super) fn start(state: &StateDir, binaries: Rc<BinaryPaths>) -> Self {
        let process = ProcessSpec {
            program: binaries.executable.clone(),
            arguments: vec!["serve-dns".to_owned(), state.root().display().to_string()],
            environment: [("RUST_BACKTRACE".to_owned(), "1".to_owned())].into(),
            grant: CapabilityGrant::NONE,
            resolv_conf: None,
            cgroup: None,
            view: None,
        };
        let stop = CancellationToken::new();
        let supervisor =
            tokio::task::spawn_local(supervise(state.clone(), binaries, process, stop.clone()));
        Self { stop, supervisor }
    }

    pub(super) async fn stop(self) {
        self.stop.cancel();
        let _joined = self.supervisor.await;
    }
}

async fn supervise(
    state: StateDir,
    binaries: Rc<BinaryPaths>,
    process: ProcessSpec,
    stop: CancellationToken,
) {
    let netns = state.netns(&Location::Resolver);
    while !stop.is_cancelled() {
        match process.start(&binaries, &netns, &state.log(LOG_NAME)) {
            Ok(mut child) => tokio::select! {
                _status = child.wait() => {}
                () = stop.cancelled() => {
                    let _already_gone = child.start_kill();
                    return;
                }
            },
            Err(error) => progress(format!("{LOG_NAME}: {error:#}")),
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Writes the resolv.conf of the nodes, which ztunnel uses too.
pub(crate) fn write_node_conf(path: &Path) -> Result<()> {
    let text = format!("nameserver {}\n", resolver().v4);
    std::fs::write(path, text).context("cannot write the nodes' resolv.conf")
}

/// Writes a pod's resolv.conf as a kubelet does, with the pod's namespace first in the search list.
pub(crate) fn write_pod_conf(path: &Path, namespace: &str) -> Result<()> {
    let text = format!(
        "search {namespace}.svc.{TRUST_DOMAIN} svc.{TRUST_DOMAIN} {TRUST_DOMAIN}\nnameserver {}\noptions ndots:5\n",
        resolver().v4
    );
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
