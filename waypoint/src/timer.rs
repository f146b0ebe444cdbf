// SPDX-License-Identifier: Apache-2.0
//! The timer that enforces a route's timeouts on one attempt and its response.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use parking_lot::Mutex;
use tokio::time::{Sleep, sleep_until};

use crate::resilience::timeouts::{Deadlines, Expiry};

/// The progress of a request body, for timeouts that do not count the time that the client takes to send it.
#[derive(Debug)]
pub struct Upload {
    /// `None` while the waypoint waits for the client.
    last_read: Mutex<Option<Instant>>,
}

impl Upload {
    pub fn new(now: Instant) -> Self {
        Self {
            last_read: Mutex::new(Some(now)),
        }
    }

    /// Notes the result of an attempt to read the body.
    pub fn note<T>(&self, read: &Poll<T>) {
        *self.last_read.lock() = read.is_ready().then(Instant::now);
    }

    /// The last moment at which the client was still sending.
    pub fn active_until(&self, now: Instant) -> Instant {
        self.last_read.lock().unwrap_or(now)
    }
}

/// Resolves to the timeout that has expired.
pub struct Timer {
    sleep: Pin<Box<Sleep>>,
    deadlines: Deadlines,
    began: Instant,
    upload: Option<Arc<Upload>>,
}

impl Timer {
    /// For an attempt that began at `began`. `None` if there is no timeout.
    pub fn start(
        deadlines: Deadlines,
        began: Instant,
        upload: Option<&Arc<Upload>>,
    ) -> Option<Box<Self>> {
        let (at, _) = deadlines.attempt(began)?;
        Some(Box::new(Self {
            sleep: Box::pin(sleep_until(at.into())),
            deadlines,
            began,
            upload: upload.cloned(),
        }))
    }
}

impl Future for Timer {
    type Output = Expiry;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Expiry> {
        let this = self.get_mut();
        loop {
            ready!(this.sleep.as_mut().poll(cx));
            if let Some(upload) = &this.upload {
                let active = upload.active_until(Instant::now());
                this.deadlines.restart(active);
                this.began = this.began.max(active);
            }
            match this.deadlines.attempt(this.began) {
                Some((at, _)) if at > this.sleep.deadline().into_std() => {
                    this.sleep.as_mut().reset(at.into());
                }
                Some((_, expiry)) => return Poll::Ready(expiry),
                None => return Poll::Pending,
            }
        }
    }
}
