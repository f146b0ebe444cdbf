// SPDX-License-Identifier: Apache-2.0
//! The timeouts and the limit on stream resets that apply to clients outside the mesh.

use std::future::{pending, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use super::stream::Http1State;

/// A stream that the client resets within this time, before its response has started, is reset prematurely.
const PREMATURE_RESET: Duration = Duration::from_secs(1);

/// Completes after `limit`, if there is one. The timer is boxed, so that a connection without a limit has none.
pub(super) async fn expiry(limit: Option<Duration>) {
    match limit {
        Some(limit) => Box::pin(sleep(limit)).await,
        None => pending().await,
    }
}

/// Completes once one HTTP/1 request head has been incomplete for `limit`. It must be polled after the connection, in the same
/// task. A head that arrives in one piece needs no timer.
pub(super) async fn head_expiry(state: &Http1State, limit: Option<Duration>) -> Duration {
    let Some(limit) = limit else {
        return pending().await;
    };
    let mut timer: Option<(usize, Pin<Box<Sleep>>)> = None;
    poll_fn(|cx| {
        let waiting = state.partial_head_count();
        if waiting != timer.as_ref().map(|(count, _)| *count) {
            timer = waiting.map(|count| (count, Box::pin(sleep(limit))));
        }
        match &mut timer {
            Some((_, timer)) => timer.as_mut().poll(cx).map(|()| limit),
            None => Poll::Pending,
        }
    })
    .await
}

/// Counts the streams of an HTTP/2 connection.
#[derive(Default)]
pub(super) struct StreamCounts {
    opened: AtomicUsize,
    closed: AtomicUsize,
    reset: AtomicUsize,
    /// Whether a stream has become a tunnel, whose end is not seen here.
    is_upgraded: AtomicBool,
}

/// Counts a stream as open until it is dropped.
pub(super) struct OpenStream {
    counts: Arc<StreamCounts>,
    /// When it was opened, until its response starts.
    unanswered: Option<Instant>,
}

impl StreamCounts {
    pub(super) fn open(self: &Arc<Self>) -> OpenStream {
        self.opened.fetch_add(1, Ordering::Relaxed);
        OpenStream {
            counts: Arc::clone(self),
            unanswered: Some(Instant::now()),
        }
    }

    /// Whether the client has prematurely reset more than `limit` streams, and more than half of all.
    pub(super) fn has_excess_resets(&self, limit: usize) -> bool {
        let reset = self.reset.load(Ordering::Relaxed);
        reset > limit && reset > self.opened.load(Ordering::Relaxed) / 2
    }

    /// Completes once no stream has been open for `limit`, or at most a quarter longer.
    pub(super) async fn idle_expiry(&self, limit: Duration) {
        const CHECKS: u32 = 4;
        let idle_count = || {
            let opened = self.opened.load(Ordering::Relaxed);
            let is_idle = opened == self.closed.load(Ordering::Relaxed)
                && !self.is_upgraded.load(Ordering::Relaxed);
            is_idle.then_some(opened)
        };
        let mut idle_checks = 0;
        while idle_checks < CHECKS {
            let before = idle_count();
            sleep(limit / CHECKS).await;
            idle_checks = match before.is_some() && before == idle_count() {
                true => idle_checks + 1,
                false => 0,
            };
        }
    }
}

impl OpenStream {
    pub(super) fn mark_answered(&mut self) {
        self.unanswered = None;
    }

    pub(super) fn mark_upgraded(&self) {
        self.counts.is_upgraded.store(true, Ordering::Relaxed);
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.counts.closed.fetch_add(1, Ordering::Relaxed);
        if self
            .unanswered
            .is_some_and(|since| since.elapsed() < PREMATURE_RESET)
        {
            self.counts.reset.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_majority_of_early_resets_exceeds_the_limit() {
        let counts = Arc::<StreamCounts>::default();
        let slow: Vec<_> = (0..3).map(|_| counts.open()).collect();
        sleep(PREMATURE_RESET).await;
        drop(slow);
        counts.open().mark_answered();
        for _ in 0..4 {
            drop(counts.open());
            assert!(!counts.has_excess_resets(2));
        }
        drop(counts.open());
        assert!(counts.has_excess_resets(4) && !counts.has_excess_resets(5));
    }

    #[tokio::test(start_paused = true)]
    async fn the_idle_timeout_starts_when_the_last_stream_closes() {
        let (counts, start) = (Arc::<StreamCounts>::default(), Instant::now());
        let stream = counts.open();
        tokio::join!(counts.idle_expiry(Duration::from_secs(40)), async {
            sleep(Duration::from_secs(105)).await;
            drop(stream);
        });
        assert_eq!(start.elapsed().as_secs(), 150);
    }
}
