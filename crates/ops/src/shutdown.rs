// SPDX-License-Identifier: Apache-2.0
//! Graceful shutdown: signal → stop accepting → drain → deadline.
//!
//! The main task holds [`Shutdown`], and each component that must drain holds a [`DrainSignal`]. The first SIGTERM or
//! SIGINT starts the drain; a second one, or the deadline, ends it.

use std::io;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// Triggers the drain.
#[derive(Debug, Clone)]
pub struct Shutdown(watch::Sender<bool>);

/// Notifies a component of the drain. Cheap to clone.
#[derive(Debug, Clone)]
pub struct DrainSignal(watch::Receiver<bool>);

/// Creates a connected trigger and signal.
pub fn channel() -> (Shutdown, DrainSignal) {
    let (sender, receiver) = watch::channel(false);
    (Shutdown(sender), DrainSignal(receiver))
}

impl Shutdown {
    /// Starts the drain. Idempotent.
    pub fn start(&self) {
        self.0.send_replace(true);
    }

    /// Returns another signal for the same drain.
    pub fn subscribe(&self) -> DrainSignal {
        DrainSignal(self.0.subscribe())
    }
}

impl DrainSignal {
    /// Whether the drain has started.
    pub fn is_draining(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits until the drain starts. Dropping every [`Shutdown`] also starts it.
    pub async fn requested(&self) {
        let mut receiver = self.0.clone();
        // An error means that the sender was dropped, which counts as a drain.
        let _ = receiver.wait_for(|draining| *draining).await;
    }

    /// The underlying watch channel, for crates that do not depend on this one.
    pub fn watch(&self) -> watch::Receiver<bool> {
        self.0.clone()
    }
}

/// Waits for SIGTERM or SIGINT and returns its name.
///
/// # Errors
/// Fails if the handlers cannot be installed.
pub async fn terminated() -> io::Result<&'static str> {
    let mut term = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        _ = term.recv() => Ok("SIGTERM"),
        _ = interrupt.recv() => Ok("SIGINT"),
    }
}

/// How long connections may stay open after the drain starts.
///
/// An explicit deadline takes precedence. Otherwise it is the pod's termination grace period minus a margin for
/// exiting: 5 s if the period exceeds 10 s, else 1 s, with a result of at least 1 s. If neither is set, it is 5 s.
pub fn drain_deadline(explicit: Option<Duration>, grace_period: Option<Duration>) -> Duration {
    const SECOND: Duration = Duration::from_secs(1);
    match (explicit, grace_period) {
        (Some(deadline), _) => deadline,
        (None, Some(grace)) if grace > 10 * SECOND => grace - 5 * SECOND,
        (None, Some(grace)) => grace.saturating_sub(SECOND).max(SECOND),
        (None, None) => 5 * SECOND,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn early_and_late_subscribers_see_the_drain() {
        let (shutdown, early) = channel();
        assert!(!early.is_draining());
        shutdown.start();
        early.requested().await;
        shutdown.subscribe().requested().await;
        assert!(early.is_draining());
    }

    #[tokio::test]
    async fn dropping_the_trigger_starts_the_drain() {
        let (shutdown, drain) = channel();
        drop(shutdown);
        drain.requested().await;
    }

    #[test]
    fn the_deadline_leaves_a_margin_of_the_grace_period() {
        let seconds = Duration::from_secs;
        for (explicit, grace, want) in [
            (None, None, 5),
            (None, Some(30), 25),
            (None, Some(11), 6),
            (None, Some(10), 9),
            (None, Some(1), 1),
            (None, Some(0), 1),
            (Some(3), Some(30), 3),
        ] {
            let got = drain_deadline(explicit.map(seconds), grace.map(seconds));
            assert_eq!(got, seconds(want), "explicit {explicit:?}, grace {grace:?}");
        }
    }
}
