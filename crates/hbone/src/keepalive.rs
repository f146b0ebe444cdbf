// SPDX-License-Identifier: Apache-2.0
//! Is the peer still there? Asked only when it has been silent, since any byte of it is an answer.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::time::{Instant, Sleep, sleep};

use crate::Config;
use crate::error::{TunnelError, TunnelFault};
use crate::io::Pulse;

/// The PING timer of a tunnel, for both engines.
///
/// ```text
///   Quiet ── interval, silent ──► Pinged ── interval, silent ──► Suspect ── rest of the time-out, silent ──► dead
///     ▲                             │                               │
///     └─────────────────────────────┴───────────────────────────────┘ something read
/// ```
pub(crate) struct Liveness {
    state: State,
    timer: Pin<Box<Sleep>>,
    /// The pulse when the timer was set.
    before: u64,
    interval: Duration,
    timeout: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Quiet,
    Pinged,
    Suspect,
}

impl Liveness {
    pub(crate) fn new(pulse: u64, config: &Config) -> Self {
        Self {
            state: State::Quiet,
            timer: Box::pin(sleep(config.ping_interval)),
            before: pulse,
            interval: config.ping_interval,
            timeout: config.ping_timeout,
        }
    }

    /// Whether a PING's reply is overdue, so that new streams should take another tunnel.
    pub(crate) fn is_suspect(&self) -> bool {
        self.state == State::Suspect
    }

    /// To be called in each turn of the driver, with the count of reads so far. Ready when the tunnel is dead.
    pub(crate) fn poll(
        &mut self,
        pulse: u64,
        mut ping: impl FnMut(),
        cx: &mut Context<'_>,
    ) -> Poll<TunnelError> {
        while self.timer.as_mut().poll(cx).is_ready() {
            let heard = std::mem::replace(&mut self.before, pulse) != pulse;
            let (state, time) = match self.state {
                _ if heard => (State::Quiet, self.interval),
                State::Quiet => {
                    ping();
                    (State::Pinged, self.interval.min(self.timeout))
                }
                State::Pinged => (State::Suspect, self.timeout.saturating_sub(self.interval)),
                State::Suspect => {
                    return Poll::Ready(TunnelError::new(
                        TunnelFault::PingTimeout,
                        format!("peer silent for {:?} after a PING", self.timeout),
                    ));
                }
            };
            self.state = state;
            self.timer.as_mut().reset(Instant::now() + time);
        }
        Poll::Pending
    }
}

/// [`Liveness`] of a connection of the h2 library.
pub(crate) struct Keepalive {
    ping: Option<PingPong>,
    pulse: Pulse,
    liveness: Liveness,
}

impl Keepalive {
    pub(crate) fn new(ping: Option<PingPong>, pulse: Pulse, config: &Config) -> Self {
        Self {
            ping,
            liveness: Liveness::new(pulse.count(), config),
            pulse,
        }
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.liveness.is_suspect()
    }

    /// To be called in each turn of the driver.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<TunnelError> {
        let Some(ping) = &mut self.ping else {
            return Poll::Pending;
        };
        let send = || {
            // An answer must be collected before the next PING may be sent. While one is missing, that one
            // is waited for; that both err once the connection is gone is the driver's business.
            let _ = ping.poll_pong(&mut Context::from_waker(Waker::noop()));
            let _ = ping.send_ping(Ping::opaque());
        };
        self.liveness.poll(self.pulse.count(), send, cx)
    }
}
