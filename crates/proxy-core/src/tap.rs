// SPDX-License-Identifier: Apache-2.0
//! Taps: live streams of events on the admin port, one JSON object per line.
//!
//! A slow subscriber never blocks traffic: it misses events and is sent their count. Without subscribers, the check for
//! them is one relaxed atomic load.
//!
//! With `follow=true` a stream has no default limits. It starts with `{"established":true}`, and has a status line each
//! second, because only a write reveals that a client has gone.

mod params;
mod peers;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use admin_api::tap::{Established, Status};
use bytes::Bytes;
use http::StatusCode;
use ops::admin::{AdminRequest, AdminResponse, stream_lines, text};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

pub use self::params::{ParamError, TapFilter, TapParams};
pub use self::peers::{Peer, Peers, peer, peers};

/// Maximum number of concurrent subscribers.
const MAX_SUBSCRIBERS: usize = 8;

/// Lines that are queued per subscriber.
const QUEUE_LINES: usize = 256;

const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// A following subscriber is removed once its queue has been full for this many status lines in a row.
const MAX_UNSENT_STATUS_LINES: u32 = 60;

/// The open taps of a proxy.
#[derive(Default)]
pub struct Taps<F> {
    count: AtomicUsize,
    subscribers: Mutex<Vec<Arc<Mutex<Subscriber<F>>>>>,
}

struct Subscriber<F> {
    params: TapParams<F>,
    /// Events until the tap ends.
    remaining: u64,
    lines: mpsc::Sender<Bytes>,
    /// Unreported events that did not fit into the queue.
    missed: u64,
    /// Unreported events above `max_rps`.
    skipped: u64,
    /// The start of the current second of `max_rps`, and its events.
    window: (Instant, u64),
}

impl<F: TapFilter> Taps<F> {
    pub fn has_subscribers(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    /// Handles an admin request for a tap. The tap is open before the response starts.
    pub fn respond(self: &Arc<Self>, request: &AdminRequest) -> AdminResponse {
        let params = match TapParams::parse(&request.query) {
            Ok(params) => params,
            Err(error) => return text(StatusCode::BAD_REQUEST, format!("{error}\n")),
        };
        let duration = params.duration();
        match self.subscribe(params) {
            Some(lines) => stream_lines("application/jsonl", lines, duration),
            None => text(StatusCode::TOO_MANY_REQUESTS, "too many watchers\n"),
        }
    }

    /// Opens a tap and returns its lines, or `None` if the subscriber limit is reached.
    pub fn subscribe(self: &Arc<Self>, params: TapParams<F>) -> Option<mpsc::Receiver<Bytes>> {
        let (lines, receiver) = mpsc::channel(QUEUE_LINES);
        let follow = params.follow;
        if follow {
            let _ = lines.try_send(json_line(&Established { established: true }));
        }
        let subscriber = Arc::new(Mutex::new(Subscriber {
            remaining: params.max_events(),
            params,
            lines,
            missed: 0,
            skipped: 0,
            window: (Instant::now(), 0),
        }));
        let weak = Arc::downgrade(&subscriber);
        self.retain(|_| ());
        {
            let mut subscribers = self.subscribers.lock();
            if subscribers.len() >= MAX_SUBSCRIBERS {
                return None;
            }
            subscribers.push(subscriber);
            self.count.store(subscribers.len(), Ordering::Relaxed);
        }
        if follow {
            let taps = Arc::clone(self);
            ops::task::spawn("tap status", async move {
                let mut unsent = 0;
                loop {
                    sleep(STATUS_INTERVAL).await;
                    let Some(subscriber) = weak.upgrade() else {
                        return;
                    };
                    let is_sent = subscriber.lock().send_status();
                    unsent = if is_sent { 0 } else { unsent + 1 };
                    if unsent >= MAX_UNSENT_STATUS_LINES {
                        subscriber.lock().remaining = 0;
                    }
                    taps.retain(|_| ());
                }
            });
        }
        Some(receiver)
    }

    /// Sends an event to each subscriber whose filters match. `line` is called only for a line that is queued.
    pub fn publish(
        &self,
        peers: &Peers<'_>,
        matches: impl Fn(&F) -> bool,
        mut line: impl FnMut(&F) -> Bytes,
    ) {
        self.retain(|subscriber| {
            if subscriber.params.matches(peers) && matches(&subscriber.params.filter) {
                subscriber.send(&mut line);
            }
        });
    }

    /// Ends all streams after their queued lines.
    pub fn close_all(&self) {
        self.retain(|subscriber| subscriber.remaining = 0);
    }

    /// Calls `update` for each subscriber, and removes those that have ended.
    fn retain(&self, mut update: impl FnMut(&mut Subscriber<F>)) {
        let mut subscribers = self.subscribers.lock();
        subscribers.retain(|subscriber| {
            let mut subscriber = subscriber.lock();
            if subscriber.is_open() {
                update(&mut subscriber);
            }
            subscriber.is_open()
        });
        self.count.store(subscribers.len(), Ordering::Relaxed);
    }
}

impl<F> Subscriber<F> {
    fn is_open(&self) -> bool {
        self.remaining > 0 && !self.lines.is_closed()
    }

    fn send(&mut self, line: impl FnOnce(&F) -> Bytes) {
        if !self.is_within_rate() {
            self.skipped += 1;
            return;
        }
        let is_due = self.missed > 0 || (self.skipped > 0 && !self.params.follow);
        if is_due && !self.send_status() {
            self.missed += 1;
            return;
        }
        match self.lines.try_reserve() {
            Ok(slot) => {
                slot.send(line(&self.params.filter));
                self.remaining -= 1;
            }
            Err(_) => self.missed += 1,
        }
    }

    fn is_within_rate(&mut self) -> bool {
        let Some(max_rps) = self.params.max_rps else {
            return true;
        };
        if self.window.0.elapsed() >= Duration::from_secs(1) {
            self.window = (Instant::now(), 0);
        }
        self.window.1 += 1;
        self.window.1 <= max_rps
    }

    /// Reports the events that were not sent since the last status line. Returns false if the queue is full.
    fn send_status(&mut self) -> bool {
        let status = Status {
            missed: self.missed,
            skipped: self.skipped,
        };
        let is_sent = self.lines.try_send(json_line(&status)).is_ok();
        if is_sent {
            (self.missed, self.skipped) = (0, 0);
        }
        is_sent
    }
}

/// An event as a line of a stream.
pub fn json_line(event: &impl Serialize) -> Bytes {
    let mut line = serde_json::to_vec(event).unwrap_or_default();
    line.push(b'\n');
    line.into()
}

#[cfg(test)]
mod tests;
