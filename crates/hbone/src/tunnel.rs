// SPDX-License-Identifier: Apache-2.0
//! The client's handle to a tunnel: stream slots, retirement and the idle timeout.

use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use h2::client::SendRequest;
use parking_lot::Mutex;
use spiffe::SpiffeId;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep};

use crate::config::Config;
use crate::engine::shared::TunnelHandle;
use crate::io::ReadCounter;
use crate::signals::TunnelSignals;

/// Idle timeout of an additional tunnel that a burst of connections has filled.
const BURST_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The two ends of a tunnel. Connections share a tunnel only if their keys are equal.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PoolKey {
    /// The identity on whose behalf the tunnel is opened. Its certificate is presented to the peer.
    pub source: SpiffeId,
    /// The peer's allowed identities.
    pub destination: Arc<[SpiffeId]>,
    /// The peer's HBONE address.
    pub address: SocketAddr,
    /// The connections' source IP, from which the tunnel is dialed.
    pub source_ip: IpAddr,
}

/// Client handle to a tunnel. Opens streams and counts the open ones.
pub(crate) struct Tunnel {
    pub(crate) peer: SpiffeId,
    /// For h2 streams, to which h2 reports only that the connection is closed.
    pub(crate) signals: TunnelSignals,
    max_streams: usize,
    /// Earliest certificate expiry of the two ends. No new streams are opened after it.
    valid_until: Option<SystemTime>,
    pub(crate) engine: EngineHandle,
    pub(crate) abort: Notify,
    state: Mutex<PoolState>,
}

/// Engine-specific handle, used to detect reads from the peer and to abort.
pub(crate) enum EngineHandle {
    Native(TunnelHandle),
    H2(ReadCounter),
}

impl EngineHandle {
    pub(crate) fn read_count(&self) -> u64 {
        match self {
            Self::Native(handle) => handle.read_count(),
            Self::H2(reads) => reads.count(),
        }
    }
}

/// Engine-specific handle that opens streams.
#[derive(Clone)]
pub(crate) enum StreamOpener {
    Native(TunnelHandle),
    H2(SendRequest<Bytes>),
}

struct PoolState {
    /// `None` once the tunnel is retired. The engine closes the connection after the last stream ends.
    opener: Option<StreamOpener>,
    streams: usize,
    /// Whether a stream was ever opened, or the tunnel was opened as a spare.
    leased: bool,
    /// Whether the tunnel was ever nearly full.
    ever_filled: bool,
    /// Whether it has been nearly full since it was last less than half full.
    filling: bool,
    /// Whether the pool already had a tunnel for the same key.
    additional: bool,
    /// When a stream was last opened or closed.
    last_used: Instant,
}

/// A stream slot in a tunnel, released on drop.
pub(crate) struct StreamSlot(Arc<Tunnel>);

impl Drop for StreamSlot {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.streams -= 1;
        state.last_used = Instant::now();
    }
}

/// A permit to open one stream.
pub(crate) struct StreamLease {
    pub(crate) tunnel: Arc<Tunnel>,
    pub(crate) reused: bool,
    /// With this stream at most 25 % of the slots are free. Set once each time the tunnel fills up.
    pub(crate) nearly_full: bool,
    pub(crate) opener: StreamOpener,
    pub(crate) slot: StreamSlot,
}

/// The result of requesting a stream slot from a tunnel.
pub(crate) enum Checkout {
    Ready(StreamLease),
    Full,
    /// Broken, going away, or retired.
    Dead,
}

impl Tunnel {
    pub(crate) fn new(
        peer: SpiffeId,
        valid_until: Option<SystemTime>,
        engine: EngineHandle,
        opener: StreamOpener,
        config: &Config,
    ) -> Arc<Self> {
        Arc::new(Self {
            peer,
            signals: TunnelSignals::default(),
            max_streams: config.pool_max_streams as usize,
            valid_until,
            engine,
            abort: Notify::new(),
            state: Mutex::new(PoolState {
                opener: Some(opener),
                streams: 0,
                leased: false,
                ever_filled: false,
                filling: false,
                additional: false,
                last_used: Instant::now(),
            }),
        })
    }

    pub(crate) fn checkout(self: &Arc<Self>) -> Checkout {
        if self
            .valid_until
            .is_some_and(|expiry| expiry <= SystemTime::now())
        {
            self.retire();
            return Checkout::Dead;
        }
        let state = &mut *self.state.lock();
        let Some(opener) = &mut state.opener else {
            return Checkout::Dead;
        };
        let max_streams = match opener {
            StreamOpener::Native(handle) => handle.is_open().then(|| handle.peer_max_streams()),
            StreamOpener::H2(send) => {
                // Never pending, because this handle has not sent a request.
                let ready = send.poll_ready(&mut Context::from_waker(Waker::noop()));
                (!matches!(ready, Poll::Ready(Err(_)))).then(|| send.current_max_send_streams())
            }
        };
        let Some(max_streams) = max_streams else {
            state.opener = None;
            return Checkout::Dead;
        };
        let max_streams = self.max_streams.min(max_streams);
        if state.streams >= max_streams {
            return Checkout::Full;
        }
        let opener = opener.clone();
        let reused = std::mem::replace(&mut state.leased, true);
        state.streams += 1;
        state.last_used = Instant::now();
        let nearly_full = (1..=max_streams / 4).contains(&(max_streams - state.streams));
        state.ever_filled |= nearly_full;
        state.filling &= state.streams >= max_streams / 2;
        Checkout::Ready(StreamLease {
            nearly_full: nearly_full && !std::mem::replace(&mut state.filling, true),
            tunnel: Arc::clone(self),
            reused,
            opener,
            slot: StreamSlot(Arc::clone(self)),
        })
    }

    /// Takes a slot for a stream that is already open.
    pub(crate) fn adopt_stream(self: &Arc<Self>) -> StreamSlot {
        self.state.lock().streams += 1;
        StreamSlot(Arc::clone(self))
    }

    /// Marks a spare tunnel as reused: like any pooled tunnel, it may be dead when its first stream is opened.
    pub(crate) fn mark_spare(&self) {
        self.state.lock().leased = true;
    }

    /// Records that the pool already has a tunnel for the same key.
    pub(crate) fn set_additional(&self) {
        self.state.lock().additional = true;
    }

    /// Stops opening streams. The tunnel closes after the last one ends.
    pub(crate) fn retire(&self) {
        let opener = self.state.lock().opener.take();
        if let Some(StreamOpener::Native(handle)) = opener {
            handle.retire();
        }
    }

    /// Terminates the tunnel and all its streams.
    pub(crate) fn abort(&self) {
        self.retire();
        match &self.engine {
            EngineHandle::Native(handle) => handle.abort(),
            EngineHandle::H2(_) => self.abort.notify_one(),
        }
    }

    pub(crate) fn streams(&self) -> usize {
        self.state.lock().streams
    }

    /// When the network last limited it. The h2 engine does not know.
    pub(crate) fn congested_at(&self) -> Option<std::time::Instant> {
        match &self.engine {
            EngineHandle::Native(handle) => handle.congested_at(),
            EngineHandle::H2(_) => None,
        }
    }

    /// Eviction order: idle tunnels first, then the least recently used.
    pub(crate) fn eviction_key(&self) -> (bool, Instant) {
        let state = self.state.lock();
        (state.streams > 0, state.last_used)
    }

    /// When to next check the idle timeout. A result at or before `now` means that the tunnel has timed out.
    fn idle_deadline(&self, idle_timeout: Duration, now: Instant) -> Instant {
        let state = self.state.lock();
        let since = if state.streams == 0 {
            state.last_used
        } else {
            now
        };
        let deadline = since + idle_timeout;
        match (state.additional, state.ever_filled) {
            (false, _) => deadline,
            (true, true) => deadline.min(since + BURST_IDLE_TIMEOUT),
            // The last additional tunnel stays, unless a burst fills it too.
            (true, false) => deadline.min(now + BURST_IDLE_TIMEOUT),
        }
    }
}

/// Idle timeout of a tunnel without streams.
pub(crate) struct IdleTimer {
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
}

impl IdleTimer {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            timer: Box::pin(sleep(timeout.min(BURST_IDLE_TIMEOUT))),
        }
    }

    pub(crate) fn poll_expired(&mut self, cx: &mut Context<'_>, tunnel: &Tunnel) -> Poll<()> {
        while self.timer.as_mut().poll(cx).is_ready() {
            let now = Instant::now();
            let deadline = tunnel.idle_deadline(self.timeout, now);
            self.timer
                .as_mut()
                .reset(deadline.max(now + Duration::from_millis(1)));
            if deadline <= now {
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }
}
