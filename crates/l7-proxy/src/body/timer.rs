// SPDX-License-Identifier: Apache-2.0
//! The timer that enforces a route's timeouts on one attempt and its response.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use l7_rules::traffic::timeouts::{Deadlines, TimeoutKind};
use parking_lot::Mutex;
use tokio::time::{Sleep, sleep_until};

/// The progress of a request body, for timeouts that do not count the time that the client takes to send it.
#[derive(Debug)]
pub(crate) struct UploadProgress {
    /// `None` while the waypoint waits for the client.
    last_read: Mutex<Option<Instant>>,
}

impl UploadProgress {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            last_read: Mutex::new(Some(now)),
        }
    }

    /// Records the result of polling the body.
    pub(crate) fn record_poll<T>(&self, read: &Poll<T>) {
        *self.last_read.lock() = read.is_ready().then(Instant::now);
    }

    /// The last moment at which the client was still sending.
    pub(crate) fn active_until(&self, now: Instant) -> Instant {
        self.last_read.lock().unwrap_or(now)
    }
}

/// Resolves to the timeout that has expired.
pub(crate) struct AttemptTimer {
    sleep: Pin<Box<Sleep>>,
    deadlines: Deadlines,
    started_at: Instant,
    upload: Option<Arc<UploadProgress>>,
}

impl AttemptTimer {
    /// Starts the timer for an attempt that began at `started_at`. `None` if there is no timeout.
    pub(crate) fn start(
        deadlines: Deadlines,
        started_at: Instant,
        upload: Option<&Arc<UploadProgress>>,
    ) -> Option<Box<Self>> {
        let (at, _) = deadlines.attempt(started_at)?;
        Some(Box::new(Self {
            sleep: Box::pin(sleep_until(at.into())),
            deadlines,
            started_at,
            upload: upload.cloned(),
        }))
    }
}

impl Future for AttemptTimer {
    type Output = TimeoutKind;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<TimeoutKind> {
        let this = self.get_mut();
        loop {
            ready!(this.sleep.as_mut().poll(cx));
            if let Some(upload) = &this.upload {
                let active = upload.active_until(Instant::now());
                this.deadlines.restart(active);
                this.started_at = this.started_at.max(active);
            }
            match this.deadlines.attempt(this.started_at) {
                Some((at, _)) if at > this.sleep.deadline().into_std() => {
                    this.sleep.as_mut().reset(at.into());
                }
                Some((_, expiry)) => return Poll::Ready(expiry),
                None => return Poll::Pending,
            }
        }
    }
}
