// SPDX-License-Identifier: Apache-2.0
//! HTTP/2 PING keepalive. A PING is sent only when the tunnel is silent, because any received byte shows liveness.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::time::{Instant, Sleep, sleep};

use crate::Config;
use crate::error::{TunnelError, TunnelFault};
use crate::io::ReadCounter;

/// The PING timer of a tunnel, for both engines.
///
/// ```text
///   Quiet ── interval, silent ──► Pinged ── interval, silent ──► Suspect ── rest of the timeout, silent ──► dead
///     ▲                             │                               │
///     └─────────────────────────────┴───────────────────────────────┘ something read
/// ```
pub(crate) struct PingTimer {
    state: PingState,
    timer: Pin<Box<Sleep>>,
    /// The read count when the timer was set.
    last_read_count: u64,
    interval: Duration,
    timeout: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PingState {
    Quiet,
    Pinged,
    Suspect,
}

impl PingTimer {
    pub(crate) fn new(read_count: u64, config: &Config) -> Self {
        Self {
            state: PingState::Quiet,
            timer: Box::pin(sleep(config.ping_interval)),
            last_read_count: read_count,
            interval: config.ping_interval,
            timeout: config.ping_timeout,
        }
    }

    /// Whether the PING ACK is overdue, so that new streams should use another tunnel.
    pub(crate) fn is_suspect(&self) -> bool {
        self.state == PingState::Suspect
    }

    /// Call on every driver poll with the current read count. Ready when the keepalive has timed out.
    pub(crate) fn poll(
        &mut self,
        read_count: u64,
        mut ping: impl FnMut(),
        cx: &mut Context<'_>,
    ) -> Poll<TunnelError> {
        while self.timer.as_mut().poll(cx).is_ready() {
            let received = std::mem::replace(&mut self.last_read_count, read_count) != read_count;
            let (state, delay) = match self.state {
                _ if received => (PingState::Quiet, self.interval),
                PingState::Quiet => {
                    ping();
                    (PingState::Pinged, self.interval.min(self.timeout))
                }
                PingState::Pinged => (
                    PingState::Suspect,
                    self.timeout.saturating_sub(self.interval),
                ),
                PingState::Suspect => {
                    return Poll::Ready(TunnelError::new(
                        TunnelFault::PingTimeout,
                        format!("peer silent for {:?} after a PING", self.timeout),
                    ));
                }
            };
            self.state = state;
            self.timer.as_mut().reset(Instant::now() + delay);
        }
        Poll::Pending
    }
}

/// [`PingTimer`] for an h2 connection.
pub(crate) struct H2Keepalive {
    ping: Option<PingPong>,
    reads: ReadCounter,
    ping_timer: PingTimer,
}

impl H2Keepalive {
    pub(crate) fn new(ping: Option<PingPong>, reads: ReadCounter, config: &Config) -> Self {
        Self {
            ping,
            ping_timer: PingTimer::new(reads.count(), config),
            reads,
        }
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.ping_timer.is_suspect()
    }

    /// Call on every driver poll.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<TunnelError> {
        let Some(ping) = &mut self.ping else {
            return Poll::Pending;
        };
        let send = || {
            // h2 allows the next PING only after the previous ACK is collected; until then the previous PING stays
            // outstanding. Both calls fail on a closed connection, which the driver detects itself.
            let _ = ping.poll_pong(&mut Context::from_waker(Waker::noop()));
            let _ = ping.send_ping(Ping::opaque());
        };
        self.ping_timer.poll(self.reads.count(), send, cx)
    }
}
