// SPDX-License-Identifier: Apache-2.0
//! CNI DEL handling. The response waits briefly for ztunnel to close the pod's connections: once the pod's network is
//! gone, resets cannot reach the peers, which would hang until they time out.

use std::time::Instant;

use tokio::sync::oneshot;
use tracing::debug;

use crate::cni::api::del_timeout;
use crate::zds::server::PodAcks;

/// A CNI DEL call that waits for ztunnel.
#[derive(Debug)]
pub(super) struct PendingDel {
    uids: Vec<String>,
    reply: oneshot::Sender<()>,
    deadline: Instant,
}

impl PendingDel {
    /// Waits for at most 80 % of the plugin's timeout: ztunnel must never block pod deletion.
    pub(super) fn new(
        uids: Vec<String>,
        reply: oneshot::Sender<()>,
        timeout_ms: Option<u32>,
    ) -> Self {
        Self {
            uids,
            reply,
            deadline: Instant::now() + del_timeout(timeout_ms) * 4 / 5,
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        self.deadline
    }
}

/// Responds to the DEL calls whose pods ztunnel has removed or that have reached their deadline. The others stay pending.
pub(super) fn complete(pending_dels: &mut Vec<PendingDel>, acks: &PodAcks) {
    let now = Instant::now();
    for pending in std::mem::take(pending_dels) {
        let served = pending.uids.iter().any(|uid| acks.contains_key(uid));
        if served && now < pending.deadline() {
            pending_dels.push(pending);
            continue;
        }

        if served {
            debug!(uids = ?pending.uids, "timed out waiting for ztunnel to remove the pod");
        }
        // The plugin may have disconnected already.
        let _ = pending.reply.send(());
    }
}
