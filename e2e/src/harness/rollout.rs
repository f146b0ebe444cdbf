// SPDX-License-Identifier: Apache-2.0
//! Replaces a node's ztunnel in the order of a DaemonSet rollout, and reads what became of its connections.

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use crate::handle::{HANG_TIMEOUT, LabHandle, eventually, proxy_of};
use crate::topology::Node;

const TAKEOVER_MESSAGE: &str = "took over from the predecessor";

/// What a ztunnel has counted of its predecessor's connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HandoverCounts {
    pub moved: u64,
    pub drained: u64,
}

impl HandoverCounts {
    pub fn read(lab: &LabHandle, node: Node) -> Result<Self> {
        let metrics = lab.metrics(node)?;
        let count = |name| metrics.sum(name, &[]) as u64;
        Ok(Self {
            moved: count("culvert_handover_connections_moved_total"),
            drained: count("culvert_handover_connections_drained_total"),
        })
    }
}

/// Starts a new ztunnel, terminates the old one once the new one serves, and waits until the old one has exited.
pub fn replace_ztunnel(lab: &LabHandle, node: Node) -> Result<()> {
    replace_ztunnel_with(lab, node, &[])
}

/// Like [`replace_ztunnel`]. The new process gets these further environment variables.
pub fn replace_ztunnel_with(lab: &LabHandle, node: Node, variables: &[(&str, &str)]) -> Result<()> {
    let daemon = proxy_of(node);
    let takeovers = || anyhow::Ok(lab.log(daemon)?.matches(TAKEOVER_MESSAGE).count());
    let before = takeovers()?;
    let old = lab.upgrade(daemon, variables)?;
    eventually(&format!("a new {daemon} serves"), HANG_TIMEOUT, || {
        ensure!(takeovers()? > before, "it has not taken over");
        Ok(())
    })?;
    // On a slow machine, the probation may be over and the old process gone.
    if let Err(error) = old.signal(Signal::SIGTERM) {
        ensure!(!old.is_running(), error);
    }
    eventually(&format!("the old {daemon} exits"), HANG_TIMEOUT, || {
        ensure!(!old.is_running(), "process {} still runs", old.pid);
        Ok(())
    })
}
