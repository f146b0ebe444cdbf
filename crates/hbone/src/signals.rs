// SPDX-License-Identifier: Apache-2.0
//! Signals from a tunnel's driver to its streams that h2 does not provide: the peer's certificate was revoked, and
//! queued frames have been written.

use std::sync::{Arc, OnceLock};
use std::task::Context;

use futures_util::task::AtomicWaker;
use tokio::sync::Notify;

/// Shared by a tunnel and its streams.
#[derive(Debug, Clone, Default)]
pub(crate) struct TunnelSignals(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    revoked: OnceLock<Arc<str>>,
    driver: AtomicWaker,
    flushed: Notify,
}

impl TunnelSignals {
    /// Called before the tunnel is closed, so that its streams can report the reason.
    pub(crate) fn set_revoked(&self, reason: Arc<str>) {
        let _ = self.0.revoked.set(reason);
    }

    pub(crate) fn revoked(&self) -> Option<Arc<str>> {
        self.0.revoked.get().cloned()
    }

    /// Waits for the next driver poll that leaves nothing unwritten. Never returns if the tunnel is closed.
    pub(crate) async fn flushed(&self) {
        let flushed = self.0.flushed.notified();
        self.0.driver.wake();
        flushed.await;
    }

    /// Called by the driver after each poll that leaves nothing unwritten.
    pub(crate) fn report_flushed(&self, cx: &Context<'_>) {
        self.0.driver.register(cx.waker());
        self.0.flushed.notify_waiters();
    }
}
