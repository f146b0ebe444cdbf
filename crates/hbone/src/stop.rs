// SPDX-License-Identifier: Apache-2.0
//! Cancellation of relays with a reason, such as a policy change, a revoked certificate or a removed pod.

use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;

/// A cancellation token for relays. Clones share their state, so one token can stop several relays.
#[derive(Debug, Clone, Default)]
pub struct StopToken(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    reason: OnceLock<Arc<str>>,
    notify: Notify,
}

impl StopToken {
    /// Creates a token that is not stopped.
    pub fn new() -> Self {
        Self::default()
    }

    /// Stops every relay that holds this token and resets both its sides. Only the first reason is kept.
    pub fn stop(&self, reason: impl Into<Arc<str>>) {
        if self.0.reason.set(reason.into()).is_ok() {
            self.0.notify.notify_waiters();
        }
    }

    /// The reason, once stopped.
    pub fn reason(&self) -> Option<Arc<str>> {
        self.0.reason.get().cloned()
    }

    /// Waits until stopped.
    pub async fn stopped(&self) -> Arc<str> {
        loop {
            let notified = self.0.notify.notified();
            if let Some(reason) = self.reason() {
                return reason;
            }
            notified.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn first_reason_wins_and_late_waiters_see_it() {
        let stop = StopToken::new();
        let waiter = tokio::spawn({
            let stop = stop.clone();
            async move { stop.stopped().await }
        });
        tokio::task::yield_now().await;
        stop.stop("policy change");
        stop.stop("too late");
        assert_eq!(&*waiter.await.unwrap(), "policy change");
        assert_eq!(&*stop.stopped().await, "policy change");
    }
}
