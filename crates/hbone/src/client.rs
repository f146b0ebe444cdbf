// SPDX-License-Identifier: Apache-2.0
//! Client side of a tunnel: stream slots, CONNECT requests and the idle timeout.

pub(crate) mod connect;

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use h2::client::SendRequest;
use http::{Request, Response, StatusCode};
use parking_lot::Mutex;
use spiffe::SpiffeId;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::config::Config;
use crate::engine::shared::TunnelHandle;
use crate::engine::stream::NativeStream;
use crate::error::TunnelError;
use crate::io::ReadCounter;
use crate::signals::TunnelSignals;
use crate::stream::{EngineStream, H2Stream, RecvHalf, SendHalf, Stream, TunnelEnd};
use crate::wire::{self, Baggage};

pub use identity::BoxFuture;

/// Opens the TCP connection to a peer, with the right network namespace, socket mark and source address.
pub trait Dial: Send + Sync {
    /// Connects when polled. The future may outlive the caller, which also applies the timeout.
    fn dial(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<TcpStream>>;
}

/// Information about the tunnel that a stream belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelInfo {
    /// The peer's authenticated identity.
    pub peer: SpiffeId,
    /// Whether the stream reused a pooled tunnel.
    pub reused: bool,
    /// The destination's baggage, from the CONNECT response.
    pub baggage: Option<Baggage>,
}

/// rustls plaintext buffer limit, sized for one bulk read from an application.
pub(crate) const TLS_BUFFER_LIMIT: usize = 256 * 1024 + 1024;

/// Idle timeout of an additional tunnel that a burst of connections has filled.
const BURST_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Client handle to a tunnel. Opens streams and counts the open ones.
pub(crate) struct Tunnel {
    peer: SpiffeId,
    /// For h2 streams, to which h2 reports only that the connection is closed.
    signals: TunnelSignals,
    max_streams: usize,
    /// Earliest certificate expiry of the two ends. No new streams are opened after it.
    valid_until: Option<SystemTime>,
    engine: EngineHandle,
    abort: Notify,
    state: Mutex<PoolState>,
}

/// Engine-specific handle, used to detect reads from the peer and to abort.
enum EngineHandle {
    Native(TunnelHandle),
    H2(ReadCounter),
}

impl EngineHandle {
    fn read_count(&self) -> u64 {
        match self {
            Self::Native(handle) => handle.read_count(),
            Self::H2(reads) => reads.count(),
        }
    }
}

/// Engine-specific handle that opens streams.
#[derive(Clone)]
enum StreamOpener {
    Native(TunnelHandle),
    H2(SendRequest<Bytes>),
}

/// Result of the TLS handshake.
struct VerifiedPeer {
    peer: SpiffeId,
    valid_until: Option<SystemTime>,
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
    opener: StreamOpener,
    slot: StreamSlot,
}

/// The result of requesting a stream slot from a tunnel.
pub(crate) enum Checkout {
    Ready(StreamLease),
    Full,
    /// Broken, going away, or retired.
    Dead,
}

impl Tunnel {
    fn new(
        verified: VerifiedPeer,
        engine: EngineHandle,
        opener: StreamOpener,
        config: &Config,
    ) -> Arc<Self> {
        Arc::new(Self {
            peer: verified.peer,
            signals: TunnelSignals::default(),
            max_streams: config.pool_max_streams as usize,
            valid_until: verified.valid_until,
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

/// Why a CONNECT request failed.
pub(crate) enum RequestError {
    Tunnel(TunnelError),
    TimedOut,
    Rejected(StatusCode),
}

/// Drop guard that retires the tunnel if the caller cancels a CONNECT and nothing was received since it was sent.
struct PendingConnect<'t> {
    tunnel: &'t Tunnel,
    read_count: u64,
    sent_at: Instant,
}

impl<'t> PendingConnect<'t> {
    /// A shorter silence only means that the caller's client disconnected, not that the tunnel is dead.
    const MIN_SILENCE: Duration = Duration::from_millis(100);

    fn new(tunnel: &'t Tunnel) -> Self {
        Self {
            tunnel,
            read_count: tunnel.engine.read_count(),
            sent_at: Instant::now(),
        }
    }
}

impl Drop for PendingConnect<'_> {
    fn drop(&mut self) {
        if self.tunnel.engine.read_count() == self.read_count
            && self.sent_at.elapsed() >= Self::MIN_SILENCE
        {
            self.tunnel.retire();
        }
    }
}

impl StreamLease {
    /// Sends the CONNECT and waits for the response.
    pub(crate) async fn request(
        self,
        request: Request<()>,
        config: &Config,
    ) -> Result<(Stream, TunnelInfo), RequestError> {
        let Self {
            tunnel,
            reused,
            opener,
            slot,
            ..
        } = self;
        let pending = PendingConnect::new(&tunnel);
        let result = async {
            match opener {
                StreamOpener::Native(handle) => {
                    let mut stream = NativeStream::request(&handle, &request)?;
                    // Drop the handle before waiting: the tunnel may be retired meanwhile.
                    drop(handle);
                    let response = stream.response().await?;
                    Ok((response, EngineStream::Native(stream)))
                }
                StreamOpener::H2(mut send) => {
                    let (response, transmit) = send.send_request(request, false)?;
                    drop(send);
                    let (head, receive) = response.await?.into_parts();
                    let stream = H2Stream {
                        transmit: SendHalf::new(transmit, TunnelEnd::Client),
                        receive: RecvHalf::new(receive),
                        signals: tunnel.signals.clone(),
                    };
                    Ok((
                        Response::from_parts(head, ()),
                        EngineStream::H2(Box::new(stream)),
                    ))
                }
            }
        };
        let Ok(result) = timeout(config.response_timeout, result).await else {
            tunnel.retire();
            return Err(RequestError::TimedOut);
        };
        drop(pending);
        let (response, inner) = result.map_err(RequestError::Tunnel)?;
        if response.status() != StatusCode::OK {
            return Err(RequestError::Rejected(response.status()));
        }
        let info = TunnelInfo {
            peer: tunnel.peer.clone(),
            reused,
            baggage: wire::response_baggage(&response),
        };
        let stream = Stream {
            inner,
            _slot: Some(slot),
        };
        Ok((stream, info))
    }
}

/// Idle timeout of a tunnel without streams.
struct IdleTimer {
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
}

impl IdleTimer {
    fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            timer: Box::pin(sleep(timeout.min(BURST_IDLE_TIMEOUT))),
        }
    }

    fn poll_expired(&mut self, cx: &mut Context<'_>, tunnel: &Tunnel) -> Poll<()> {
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
