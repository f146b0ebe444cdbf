// SPDX-License-Identifier: Apache-2.0
//! What the h2 library does not tell a stream about its tunnel: that the peer's identity is no longer valid, and that
//! queued frames have been written.

use std::sync::{Arc, OnceLock};
use std::task::Context;

use futures_util::task::AtomicWaker;
use tokio::sync::Notify;

/// Shared by a tunnel and its streams.
#[derive(Debug, Clone, Default)]
pub(crate) struct Fate(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    withdrawn: OnceLock<Arc<str>>,
    driver: AtomicWaker,
    flushed: Notify,
}

impl Fate {
    /// Called before the tunnel is ended, so that what ends with it can say why.
    pub(crate) fn withdraw(&self, reason: Arc<str>) {
        let _ = self.0.withdrawn.set(reason);
    }

    pub(crate) fn withdrawn(&self) -> Option<Arc<str>> {
        self.0.withdrawn.get().cloned()
    }

    /// Waits for the driver's next turn that leaves nothing unwritten. Never returns if the tunnel is gone.
    pub(crate) async fn flushed(&self) {
        let flushed = self.0.flushed.notified();
        self.0.driver.wake();
        flushed.await;
    }

    /// Called by the driver after each such turn.
    pub(crate) fn report_flushed(&self, cx: &Context<'_>) {
        self.0.driver.register(cx.waker());
        self.0.flushed.notify_waiters();
    }
}
