// SPDX-License-Identifier: Apache-2.0
//! Bidirectional TCP relay with half-close. Copies until both directions have ended, and mirrors FIN and RST.
//!
//! ```text
//!            reader              sink              END_STREAM / FIN after the last byte
//!   near ──────────────────────────────────► far
//!   near ◄────────────────────────────────── far   RST on one side resets both
//!            write          buffered frames
//! ```
//!
//! The two directions end independently. A side that is not being read is watched for a reset, so that an abort is
//! mirrored without further traffic, after the data that preceded it. Any other termination, including process death,
//! also resets the sockets, so an application never mistakes truncated data for a clean end.

mod drain;
mod from_socket;
mod from_tunnel;
mod reader;
mod sink;
mod sockets;
mod splice;

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use socket2::SockRef;
use tokio::net::TcpStream;

use from_socket::forward;
use from_tunnel::deliver;
use reader::SocketReader;
use sink::TunnelSink;

use crate::error::{TunnelError, TunnelFault};
use crate::h2_stream::H2Stream;
use crate::meter::{Direction, Meter};
use crate::suspended::Attachment;

pub use drain::RESET_GRACE;
pub(crate) use drain::{COMPLETE_GRACE, flushed_while_moving, unsent, while_moving, within_grace};
pub(crate) use reader::RelayBuffer;
pub use sockets::{SocketPair, TcpRelayEnd, relay_socket_pair, relay_tcp};

/// The result of a relay.
#[derive(Debug, Clone)]
pub struct RelayOutcome {
    /// Bytes near → far.
    pub sent: u64,
    /// Bytes far → near.
    pub received: u64,
    /// Why it ended.
    pub end: RelayEnd,
}

/// Why a relay ended.
#[derive(Debug, Clone)]
pub enum RelayEnd {
    /// Both directions were closed cleanly.
    Finished,
    /// One side reset its connection, and the other side was reset too.
    Reset {
        /// The side that reset first.
        by: Side,
    },
    /// One side failed, for example with a TCP timeout or a tunnel error. The other side was reset.
    Failed { side: Side, error: Arc<io::Error> },
    /// [`StopToken::stop`](crate::StopToken::stop) was called; both sides were reset.
    Stopped { reason: Arc<str> },
    /// The tunnel was closed because the peer's certificate is no longer trusted; the near side was reset.
    Revoked {
        /// Why the certificate is no longer trusted.
        reason: Arc<str>,
    },
    /// The tunnel was [suspended](crate::MovableTunnel::suspend), and the connection continues where it is resumed.
    Suspended(Attachment),
}

/// One of the two sides of a relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The socket that the relay was given first.
    Near,
    /// The tunnel's stream, or the second socket.
    Far,
}

impl Side {
    /// The source and the sink of a direction.
    pub(crate) fn ends_of(direction: Direction) -> (Self, Self) {
        match direction {
            Direction::Sent => (Self::Near, Self::Far),
            Direction::Received => (Self::Far, Self::Near),
        }
    }

    /// The direction of the data that this side sends.
    pub(crate) fn direction(self) -> Direction {
        match self {
            Self::Near => Direction::Sent,
            Self::Far => Direction::Received,
        }
    }
}

/// The error that ended one side early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SideError {
    #[error(transparent)]
    Socket(#[from] io::Error),
    #[error(transparent)]
    Stream(#[from] TunnelError),
    #[error("the tunnel was suspended")]
    Suspended(Attachment),
}

/// A side and the error that ended it.
pub(crate) struct RelayFault {
    side: Side,
    error: SideError,
}

impl RelayFault {
    pub(crate) fn new(side: Side, error: impl Into<SideError>) -> Self {
        let error = error.into();
        Self { side, error }
    }

    pub(crate) fn near(error: impl Into<SideError>) -> Self {
        Self::new(Side::Near, error)
    }

    pub(crate) fn far(error: impl Into<SideError>) -> Self {
        Self::new(Side::Far, error)
    }

    /// The side that was reset; none for any other failure.
    pub(crate) fn reset_by(&self) -> Option<Side> {
        let is_reset = match &self.error {
            SideError::Stream(error) => matches!(error.fault(), TunnelFault::Reset { .. }),
            SideError::Socket(error) => is_reset(error),
            SideError::Suspended(_) => false,
        };
        is_reset.then_some(self.side)
    }

    /// Whether EOF on the socket no longer implies a FIN. Linux reports a reset once, and reads return 0 after that. It
    /// reports a reset that followed a FIN as EPIPE.
    fn hides_eof(&self) -> bool {
        matches!(&self.error, SideError::Socket(error) if error.kind() != io::ErrorKind::BrokenPipe)
    }

    pub(crate) fn into_end(self, progress: &RelayProgress) -> RelayEnd {
        let side = self.side;
        match self.error {
            SideError::Stream(error) => match error.fault() {
                // END_STREAM followed by RST_STREAM(NO_ERROR) is how a server cleanly closes both directions at once
                // (RFC 9113 §8.1).
                TunnelFault::Reset { code: 0 } if progress.is_done(Direction::Received) => {
                    RelayEnd::Finished
                }
                TunnelFault::Reset { .. } => RelayEnd::Reset { by: side },
                TunnelFault::Revoked => RelayEnd::Revoked {
                    reason: error.to_string().into(),
                },
                _ => RelayEnd::Failed {
                    side,
                    error: Arc::new(error.into_io()),
                },
            },
            SideError::Suspended(attachment) => RelayEnd::Suspended(attachment),
            SideError::Socket(error) if is_reset(&error) => RelayEnd::Reset { by: side },
            SideError::Socket(error) => RelayEnd::Failed {
                side,
                error: Arc::new(error),
            },
        }
    }
}

fn is_reset(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionReset
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::ConnectionAborted
    )
}

/// Tracks which directions have ended cleanly.
#[derive(Default)]
pub(crate) struct RelayProgress {
    sent: AtomicBool,
    received: AtomicBool,
    /// See [`RelayFault::hides_eof`].
    eof_hidden: AtomicBool,
}

impl RelayProgress {
    pub(crate) fn is_done(&self, direction: Direction) -> bool {
        self.flag(direction).load(Ordering::Relaxed)
    }

    pub(crate) fn set_done(&self, direction: Direction) {
        self.flag(direction).store(true, Ordering::Relaxed);
    }

    /// How long the data of a side that was reset may stand still.
    fn grace_after(&self, reset_by: Side) -> Duration {
        if self.is_done(reset_by.direction()) {
            COMPLETE_GRACE
        } else {
            RESET_GRACE
        }
    }

    /// Records that a side was reset and that its remaining data is being drained.
    pub(crate) fn begin_drain(&self, fault: &RelayFault) {
        self.eof_hidden.store(fault.hides_eof(), Ordering::Relaxed);
    }

    /// Fails if an EOF may be the result of a reset instead of a FIN.
    pub(crate) fn check_eof(&self) -> io::Result<()> {
        if self.eof_hidden.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        Ok(())
    }

    fn flag(&self, direction: Direction) -> &AtomicBool {
        match direction {
            Direction::Sent => &self.sent,
            Direction::Received => &self.received,
        }
    }
}

/// Relays between a socket and an h2 stream.
///
/// Not an `async fn`, so that dropping the future before its first poll also resets both sides, and so that it keeps no
/// second copy of its arguments.
pub(crate) fn relay_h2_stream(
    stream: H2Stream,
    socket: TcpStream,
    meter: &Arc<Meter>,
) -> impl Future<Output = RelayOutcome> + Send + use<> {
    let meter = Arc::clone(meter);
    let mut near = SocketGuard::new(socket);
    let mut far = StreamGuard::new(stream);
    let progress = RelayProgress::default();
    async move {
        let end = {
            let (read, mut write) = near.socket.split();
            let mut reader = SocketReader::new(read);
            let mut sink = TunnelSink(&mut far.stream.transmit);
            let up = forward(&mut reader, &mut sink, &meter, Direction::Sent, &progress);
            let down = deliver(&mut far.stream.receive, &mut write, &meter, &progress);
            run_both(up, down, &progress, || false).await
        };
        let end = end.expect("broken invariant: this relay is never suspended");
        let end = match (end, far.stream.signals.revoked()) {
            (RelayEnd::Finished, _) => RelayEnd::Finished,
            (_, Some(reason)) => RelayEnd::Revoked { reason },
            (end, None) => end,
        };
        match end {
            RelayEnd::Reset { by: Side::Near } => {
                _ = within_grace(far.stream.signals.flushed()).await
            }
            RelayEnd::Reset { by: Side::Far } => {
                _ = flushed_while_moving(&near.socket, progress.grace_after(Side::Far)).await
            }
            RelayEnd::Finished => {
                // The peer stopped reading. A write to the closed socket would discard what is still unsent.
                if !progress.is_done(Direction::Sent) {
                    flushed_while_moving(&near.socket, COMPLETE_GRACE).await;
                }
                near.set_clean_close();
                far.set_clean_close();
            }
            _ => {}
        }
        outcome(&meter, end)
    }
}

pub(crate) fn outcome(meter: &Meter, end: RelayEnd) -> RelayOutcome {
    RelayOutcome {
        sent: meter.sent(),
        received: meter.received(),
        end,
    }
}

/// Drives both directions. Each future resolves only on failure: after a clean end it records that in `progress` and
/// keeps watching for a reset. Returns `None` if `is_suspended` is true at a poll before any failure.
async fn run_both(
    up: impl Future<Output = RelayFault>,
    down: impl Future<Output = RelayFault>,
    progress: &RelayProgress,
    is_suspended: impl Fn() -> bool + Sync,
) -> Option<RelayEnd> {
    let mut up = pin!(up);
    let mut down = pin!(down);
    let first_fault = poll_fn(|cx| {
        if is_suspended() {
            return Poll::Ready(None);
        }
        // Poll `down` first: `up` must see its completion in the same poll.
        let fault = match down.as_mut().poll(cx) {
            Poll::Ready(fault) => Poll::Ready((Direction::Received, fault)),
            Poll::Pending => up.as_mut().poll(cx).map(|fault| (Direction::Sent, fault)),
        };
        if progress.is_done(Direction::Sent) && progress.is_done(Direction::Received) {
            return Poll::Ready(None);
        }
        fault.map(Some)
    });
    let Some((direction, fault)) = first_fault.await else {
        let finished = progress.is_done(Direction::Sent) && progress.is_done(Direction::Received);
        return finished.then_some(RelayEnd::Finished);
    };
    // If a write detected the reset, the opposite direction must still forward the data that arrived before it.
    match (direction, fault.reset_by()) {
        (Direction::Received, Some(Side::Near)) => _ = drain(up, &fault, progress).await,
        (Direction::Sent, Some(Side::Far)) => _ = drain(down, &fault, progress).await,
        _ => {}
    }
    Some(fault.into_end(progress))
}

/// Drives the direction from a side that was reset until it has nothing left.
fn drain(
    mut copy: Pin<&mut impl Future<Output = RelayFault>>,
    fault: &RelayFault,
    progress: &RelayProgress,
) -> impl Future {
    progress.begin_drain(fault);
    within_grace(poll_fn(move |cx| {
        if copy.as_mut().poll(cx).is_ready() || progress.is_done(fault.side.direction()) {
            return Poll::Ready(());
        }
        Poll::Pending
    }))
}

/// A socket that is reset on close, unless the relay finished cleanly.
struct SocketGuard {
    socket: TcpStream,
}

impl SocketGuard {
    fn new(socket: TcpStream) -> Self {
        // Closing with a linger time of zero sends RST instead of FIN. Set it up front: the kernel closes the sockets
        // of a killed process, and a FIN would make truncated data look complete.
        let _ = socket.set_zero_linger();
        Self { socket }
    }

    fn set_clean_close(&mut self) {
        let _ = SockRef::from(&self.socket).set_linger(None);
    }
}

/// A stream that is reset on drop, unless the relay finished cleanly.
struct StreamGuard {
    stream: H2Stream,
    clean_close: bool,
}

impl StreamGuard {
    fn new(stream: H2Stream) -> Self {
        Self {
            stream,
            clean_close: false,
        }
    }

    fn set_clean_close(&mut self) {
        self.clean_close = true;
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        if !self.clean_close {
            self.stream.transmit.reset();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn socket_is_reset_on_close_unless_finished_cleanly() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap());
        let (client, _accepted) = tokio::join!(client, listener.accept());
        let mut guard = SocketGuard::new(client.unwrap());
        let linger = |guard: &SocketGuard| SockRef::from(&guard.socket).linger().unwrap();
        // No destructor runs when the process is killed, so only this option causes the reset.
        assert_eq!(linger(&guard), Some(Duration::ZERO));
        guard.set_clean_close();
        assert_eq!(linger(&guard), None);
    }

    /// The size of the future that a function returns, without calling it.
    fn size_of_future<A, F>(_: impl FnOnce(A) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn relay_futures_stay_small() {
        type Args<'a, S> = (S, TcpStream, &'a Arc<Meter>);
        let stream = size_of_future(|(a, b, c): Args<'_, _>| relay_h2_stream(a, b, c));
        let tcp = size_of_future(|(a, b, c): Args<'_, _>| relay_tcp(a, b, c));
        assert!(
            stream <= 1536,
            "relay between stream and socket: {stream} bytes"
        );
        assert!(tcp <= 1536, "relay between sockets: {tcp} bytes");
    }
}
