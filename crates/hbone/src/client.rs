// SPDX-License-Identifier: Apache-2.0
//! The opening end of a tunnel as its users see it: places for streams, a request for each, and when it is let go.

pub(crate) mod opening;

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
use crate::engine::link::Link;
use crate::engine::stream::OwnStream;
use crate::error::TunnelError;
use crate::fate::Fate;
use crate::io::Pulse;
use crate::stream::{Inner, LibraryStream, Receive, Stream, Transmit, TunnelEnd};
use crate::wire::{self, Baggage};

pub use identity::BoxFuture;

/// Makes the TCP connection to a peer: from the right namespace, with the right mark and source address.
pub trait Dial: Send + Sync {
    /// Connects, once polled; that may be after whoever asked is gone. The time-out is the caller's.
    fn dial(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<TcpStream>>;
}

/// What is known of the tunnel that carries a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelInfo {
    /// Who the peer has proven to be.
    pub peer: SpiffeId,
    /// Whether the tunnel was there before.
    pub reused: bool,
    /// What the peer says of the destination.
    pub baggage: Option<Baggage>,
}

/// How much plaintext TLS takes at once: one bulk read of an application.
pub(crate) const TLS_BUFFER: usize = 256 * 1024 + 1024;

/// How long a tunnel is kept that a crowd needed beside the first, once the crowd is gone.
const AFTER_A_CROWD: Duration = Duration::from_secs(1);

/// A tunnel as its users see it: where to open streams, and how many are open.
pub(crate) struct Tunnel {
    peer: SpiffeId,
    /// Of the streams of the library, which hear only that the connection is gone.
    fate: Fate,
    most: usize,
    /// From then on what the ends have proven counts no more for what begins.
    valid_until: Option<SystemTime>,
    heard: Heard,
    abort: Notify,
    state: Mutex<State>,
}

/// How a tunnel knows that its peer is alive.
enum Heard {
    Own(Link),
    Library(Pulse),
}

impl Heard {
    fn count(&self) -> u64 {
        match self {
            Self::Own(link) => link.pulse(),
            Self::Library(pulse) => pulse.count(),
        }
    }
}

/// Where streams are opened.
#[derive(Clone)]
enum Opener {
    Own(Link),
    Library(SendRequest<Bytes>),
}

/// What the handshake has shown.
struct Proven {
    peer: SpiffeId,
    valid_until: Option<SystemTime>,
}

struct State {
    /// Gone once no new stream is wanted. The engine closes the connection when the last stream has ended.
    opener: Option<Opener>,
    streams: usize,
    /// Whether a stream was ever opened, or it was made to wait for one.
    leased: bool,
    /// Whether it ever was nearly full.
    filled: bool,
    /// Whether it was since it last was less than half full.
    filling: bool,
    /// Whether its ends had a tunnel already.
    additional: bool,
    /// When the last stream was opened or ended.
    used: Instant,
}

/// A place for one stream in a tunnel; dropping it gives the place back.
pub(crate) struct Slot(Arc<Tunnel>);

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.streams -= 1;
        state.used = Instant::now();
    }
}

/// The permission to open one stream.
pub(crate) struct Lease {
    pub(crate) tunnel: Arc<Tunnel>,
    pub(crate) reused: bool,
    /// With this stream only a quarter of the places is left; told once for each time that it fills.
    pub(crate) fills: bool,
    opener: Opener,
    slot: Slot,
}

/// What a tunnel says when asked for one more stream.
pub(crate) enum Checkout {
    Ready(Lease),
    Full,
    /// Broken, going away, or retired.
    Dead,
}

impl Tunnel {
    fn new(proven: Proven, heard: Heard, opener: Opener, config: &Config) -> Arc<Self> {
        Arc::new(Self {
            peer: proven.peer,
            fate: Fate::default(),
            most: config.pool_max_streams as usize,
            valid_until: proven.valid_until,
            heard,
            abort: Notify::new(),
            state: Mutex::new(State {
                opener: Some(opener),
                streams: 0,
                leased: false,
                filled: false,
                filling: false,
                additional: false,
                used: Instant::now(),
            }),
        })
    }

    pub(crate) fn checkout(self: &Arc<Self>) -> Checkout {
        if self.valid_until.is_some_and(|end| end <= SystemTime::now()) {
            self.retire();
            return Checkout::Dead;
        }
        let state = &mut *self.state.lock();
        let Some(opener) = &mut state.opener else {
            return Checkout::Dead;
        };
        let most = match opener {
            Opener::Own(link) => link.is_open().then(|| link.peer_max_streams()),
            Opener::Library(send) => {
                // Never pending: a handle that has sent nothing waits for nothing.
                let ready = send.poll_ready(&mut Context::from_waker(Waker::noop()));
                (!matches!(ready, Poll::Ready(Err(_)))).then(|| send.current_max_send_streams())
            }
        };
        let Some(most) = most else {
            state.opener = None;
            return Checkout::Dead;
        };
        let most = self.most.min(most);
        if state.streams >= most {
            return Checkout::Full;
        }
        let opener = opener.clone();
        let reused = std::mem::replace(&mut state.leased, true);
        state.streams += 1;
        state.used = Instant::now();
        let nearly_full = (1..=most / 4).contains(&(most - state.streams));
        state.filled |= nearly_full;
        state.filling &= state.streams >= most / 2;
        Checkout::Ready(Lease {
            fills: nearly_full && !std::mem::replace(&mut state.filling, true),
            tunnel: Arc::clone(self),
            reused,
            opener,
            slot: Slot(Arc::clone(self)),
        })
    }

    /// It waits for its first stream, and like any that is kept may be dead when that comes.
    pub(crate) fn stand_by(&self) {
        self.state.lock().leased = true;
    }

    /// Its ends have a tunnel already.
    pub(crate) fn set_additional(&self) {
        self.state.lock().additional = true;
    }

    /// Opens no more streams here; closes once the last one has ended.
    pub(crate) fn retire(&self) {
        let opener = self.state.lock().opener.take();
        if let Some(Opener::Own(link)) = opener {
            link.retire();
        }
    }

    /// Cuts the tunnel and every stream in it.
    pub(crate) fn abort(&self) {
        self.retire();
        match &self.heard {
            Heard::Own(link) => link.abort(),
            Heard::Library(_) => self.abort.notify_one(),
        }
    }

    pub(crate) fn streams(&self) -> usize {
        self.state.lock().streams
    }

    /// Orders tunnels by how little they will be missed: without streams first, then the one unused for longest.
    pub(crate) fn usefulness(&self) -> (bool, Instant) {
        let state = self.state.lock();
        (state.streams > 0, state.used)
    }

    /// When to look again whether it is of use, if it is kept `unused` for so long; not after `now` if it is of none.
    fn release_at(&self, unused: Duration, now: Instant) -> Instant {
        let state = self.state.lock();
        let since = if state.streams == 0 { state.used } else { now };
        let due = since + unused;
        match (state.additional, state.filled) {
            (false, _) => due,
            (true, true) => due.min(since + AFTER_A_CROWD),
            // The last of its kind stays, unless a crowd fills it too.
            (true, false) => due.min(now + AFTER_A_CROWD),
        }
    }
}

/// Why a request got no stream.
pub(crate) enum RequestError {
    Tunnel(TunnelError),
    TimedOut,
    Refused(StatusCode),
}

/// Retires a tunnel that has been silent since a CONNECT, when the caller's own time-out ends the wait.
struct Unanswered<'t> {
    tunnel: &'t Tunnel,
    pulse: u64,
    sent: Instant,
}

impl<'t> Unanswered<'t> {
    /// A shorter silence says nothing about the tunnel: the caller's client has left.
    const SILENCE: Duration = Duration::from_millis(100);

    fn new(tunnel: &'t Tunnel) -> Self {
        Self {
            tunnel,
            pulse: tunnel.heard.count(),
            sent: Instant::now(),
        }
    }
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        if self.tunnel.heard.count() == self.pulse && self.sent.elapsed() >= Self::SILENCE {
            self.tunnel.retire();
        }
    }
}

impl Lease {
    /// Sends the CONNECT and waits for the answer.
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
        let unanswered = Unanswered::new(&tunnel);
        let answer = async {
            match opener {
                Opener::Own(link) => {
                    let mut stream = OwnStream::request(&link, &request)?;
                    // Not kept while waiting: the tunnel may be retired meanwhile.
                    drop(link);
                    let response = stream.answer().await?;
                    Ok((response, Inner::Own(stream)))
                }
                Opener::Library(mut send) => {
                    let (response, transmit) = send.send_request(request, false)?;
                    drop(send);
                    let (head, receive) = response.await?.into_parts();
                    let stream = LibraryStream {
                        transmit: Transmit::new(transmit, TunnelEnd::Client),
                        receive: Receive::new(receive),
                        fate: tunnel.fate.clone(),
                    };
                    Ok((
                        Response::from_parts(head, ()),
                        Inner::Library(Box::new(stream)),
                    ))
                }
            }
        };
        let Ok(answer) = timeout(config.response_timeout, answer).await else {
            tunnel.retire();
            return Err(RequestError::TimedOut);
        };
        drop(unanswered);
        let (response, inner) = answer.map_err(RequestError::Tunnel)?;
        if response.status() != StatusCode::OK {
            return Err(RequestError::Refused(response.status()));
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

/// When a tunnel without streams has been kept for long enough.
struct Release {
    after: Duration,
    timer: Pin<Box<Sleep>>,
}

impl Release {
    fn new(after: Duration) -> Self {
        Self {
            after,
            timer: Box::pin(sleep(after.min(AFTER_A_CROWD))),
        }
    }

    fn poll_due(&mut self, cx: &mut Context<'_>, tunnel: &Tunnel) -> Poll<()> {
        while self.timer.as_mut().poll(cx).is_ready() {
            let now = Instant::now();
            let due = tunnel.release_at(self.after, now);
            self.timer
                .as_mut()
                .reset(due.max(now + Duration::from_millis(1)));
            if due <= now {
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }
}
