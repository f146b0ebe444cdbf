// SPDX-License-Identifier: Apache-2.0
//! A stream of the own engine in its user's hands: relayed to a socket, or used as a byte stream.
//!
//! While it is relayed its task sleeps unless the application has something to say or was behind: what comes from the
//! tunnel is written by the tunnel's driver.

use std::future::poll_fn;
use std::io::{self, IoSlice, IoSliceMut, Read as _};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::{Request, Response};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep, timeout};

use super::link::{Core, Link, News, Sink, register};
use super::session::{Receiving, Slot};
use crate::chunks::SLICES;
use crate::client;
use crate::error::TunnelError;
use crate::meter::{Meter, Way};
use crate::relay::{End, Fault, Outcome, Progress, RESET_GRACE, Side, flushed, outcome};
use crate::stream::TunnelEnd;
use crate::turn::{TURN, again};
use crate::wire;

/// What is read at once from an application that says little, and from one that is all bulk.
const READ: std::ops::RangeInclusive<u32> = 16 * 1024..=256 * 1024;

/// How long a socket stays open for the kernel to send the last bytes of a peer that has stopped reading.
const LINGER: Duration = Duration::from_secs(5);

/// An open stream. Dropping it before both ends were reached resets it; before it is answered, it is answered 503.
pub(crate) struct OwnStream {
    link: Link,
    slot: Slot,
    end: TunnelEnd,
}

impl OwnStream {
    pub(crate) fn new(link: Link, slot: Slot, end: TunnelEnd) -> Self {
        Self { link, slot, end }
    }

    /// Sends a request over a tunnel.
    pub(crate) fn request(link: &Link, request: &Request<()>) -> Result<Self, TunnelError> {
        let slot = link.request(request)?;
        Ok(Self::new(link.clone(), slot, TunnelEnd::Client))
    }

    /// Waits for the answer to a request.
    pub(crate) async fn answer(&mut self) -> Result<Response<()>, TunnelError> {
        poll_fn(|cx| {
            let core = &mut *self.link.lock();
            let user = &mut core.session.entry(self.slot).user;
            if let Some(News::Answer(answer)) = user.news.take().map(|news| *news) {
                return Poll::Ready(Ok(*answer));
            }
            register(&mut user.receiver, cx);
            match core.broken(self.slot) {
                Some(error) => Poll::Ready(Err(error)),
                None => Poll::Pending,
            }
        })
        .await
    }

    /// Answers a request.
    pub(crate) fn respond(&mut self, response: &Response<()>) -> Result<(), TunnelError> {
        let core = &mut *self.link.lock();
        if let Some(error) = core.broken(self.slot) {
            return Err(error);
        }
        core.session.respond(self.slot, response, &mut core.out);
        core.wake_driver();
        Ok(())
    }

    /// Waits until the peer gives the stream up, or the tunnel breaks.
    pub(crate) async fn broken(&mut self) -> TunnelError {
        poll_fn(|cx| self.poll_broken(cx)).await
    }

    /// The same, for whoever reads it in the same task.
    pub(crate) fn poll_broken(&mut self, cx: &mut Context<'_>) -> Poll<TunnelError> {
        let core = &mut *self.link.lock();
        register(&mut core.session.entry(self.slot).user.receiver, cx);
        match core.broken(self.slot) {
            Some(error) => Poll::Ready(error),
            None => Poll::Pending,
        }
    }

    /// Cuts the stream.
    pub(crate) fn reset(&mut self) {
        let core = &mut *self.link.lock();
        core.session
            .reset(self.slot, self.end.reset_reason().into(), &mut core.out);
        core.has_reset = true;
        core.wake_driver();
    }
}

impl Drop for OwnStream {
    fn drop(&mut self) {
        let core = &mut *self.link.lock();
        if self.end == TunnelEnd::Server && core.owes_answer(self.slot) {
            let unavailable = wire::refused(http::StatusCode::SERVICE_UNAVAILABLE);
            core.session.respond(self.slot, &unavailable, &mut core.out);
        }
        core.release(self.slot, self.end.reset_reason().into());
    }
}

impl AsyncRead for OwnStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let core = &mut *self.link.lock();
        let user = &mut core.session.entry(self.slot).user;
        if let Some(held) = user.holds() {
            let mut count = 0;
            let mut pieces = [IoSlice::new(&[]); SLICES];
            let filled = held.slices(&mut pieces);
            for piece in &pieces[..filled] {
                let part = piece.len().min(buffer.remaining());
                buffer.put_slice(&piece[..part]);
                count += part;
            }
            core.taken(self.slot, count);
            return Poll::Ready(Ok(()));
        }
        register(&mut user.receiver, cx);
        if core.session.entry(self.slot).receiving() == Receiving::Ended {
            return Poll::Ready(Ok(()));
        }
        match core.broken(self.slot) {
            Some(error) => Poll::Ready(Err(error.into_io())),
            None => Poll::Pending,
        }
    }
}

impl AsyncWrite for OwnStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let core = &mut *self.link.lock();
        if let Some(error) = core.broken(self.slot) {
            return Poll::Ready(Err(error.into_io()));
        }
        let room = ready!(core.poll_room(self.slot, cx));
        let mut rest = &bytes[..bytes.len().min(room)];
        Poll::Ready(core.send(self.slot, rest.len(), |places| {
            let mut count = 0;
            for place in places {
                let (part, tail) = rest.split_at(place.len().min(rest.len()));
                place[..part.len()].copy_from_slice(part);
                count += part.len();
                rest = tail;
            }
            Ok(count)
        }))
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.link.lock().finish(self.slot);
        Poll::Ready(Ok(()))
    }
}

/// Between a socket and a stream, as [`Stream::carry`](crate::Stream::carry) promises.
pub(crate) struct Relay {
    stream: OwnStream,
    socket: Arc<TcpStream>,
    meter: Arc<Meter>,
    progress: Progress,
    size: u32,
    /// Present while the socket is not being read: an abort must be seen all the same. Of one that lingers, its flush.
    watch: Option<Pin<Box<dyn Future<Output = io::Error> + Send>>>,
    lingers: bool,
    /// A reset is known, and is no longer looked for.
    resetting: bool,
    in_order: bool,
    /// Present once a side was reset.
    draining: Option<Box<Draining>>,
    _place: Option<client::Slot>,
}

/// A reset that waits for the data ahead of it.
struct Draining {
    fault: Fault,
    deadline: Pin<Box<Sleep>>,
}

impl Future for Relay {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        let end = ready!(self.poll_end(cx));
        if matches!(end, End::Finished) {
            self.in_order();
        }
        Poll::Ready(outcome(&self.meter, end))
    }
}

impl Relay {
    pub(crate) fn new(
        stream: OwnStream,
        place: Option<client::Slot>,
        socket: TcpStream,
        meter: &Arc<Meter>,
    ) -> Self {
        // Closing with a linger time of zero sends RST instead of FIN. Set from the beginning, because the kernel closes
        // the sockets of a process that is killed, and a FIN would look like the end of all there was.
        let _ = socket.set_zero_linger();
        let socket = Arc::new(socket);
        {
            let core = &mut *stream.link.lock();
            core.session.entry(stream.slot).user.sink = Some(Sink {
                socket: Arc::clone(&socket),
                meter: Arc::clone(meter),
            });
        }
        Self {
            stream,
            socket,
            meter: Arc::clone(meter),
            progress: Progress::default(),
            size: *READ.start(),
            watch: None,
            lingers: false,
            resetting: false,
            in_order: false,
            draining: None,
            _place: place,
        }
    }

    fn in_order(&mut self) {
        self.in_order = true;
        // Or what the kernel has not sent yet would be lost.
        let _ = SockRef::from(&*self.socket).set_linger(None);
    }

    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<End> {
        let link = self.stream.link.clone();
        let core = &mut *link.lock();
        if let Some(draining) = self.draining.take() {
            return self.poll_drain(draining, core, cx);
        }
        // Down first: when it finishes, up has to know in the same turn.
        let fault = match self.poll_down(core, cx) {
            Poll::Ready(fault) => Poll::Ready(fault),
            Poll::Pending if core.has_said_all(self.stream.slot) => self.poll_unheard(cx),
            Poll::Pending => self.poll_up(core, cx),
        };
        if self.progress.is_done(Way::Sent) && self.progress.is_done(Way::Received) {
            return Poll::Ready(End::Finished);
        }
        let fault = ready!(fault);
        if fault.reset_by().is_none() {
            return Poll::Ready(fault.into_end(&self.progress));
        }
        self.progress.drains(&fault);
        self.resetting = true;
        let deadline = Box::pin(sleep(RESET_GRACE));
        self.poll_drain(Box::new(Draining { fault, deadline }), core, cx)
    }

    /// Forwards what the side that was reset had sent before.
    #[cold]
    fn poll_drain(
        &mut self,
        mut draining: Box<Draining>,
        core: &mut Core,
        cx: &mut Context<'_>,
    ) -> Poll<End> {
        let slot = self.stream.slot;
        let drained = if draining.fault.reset_by() == Some(Side::Near) {
            core.broken(slot).is_some()
                || self.poll_up(core, cx).is_ready()
                || self.progress.is_done(Way::Sent)
        } else {
            self.poll_down(core, cx).is_ready()
                || core.session.entry(slot).user.holds().is_none()
                    && self.poll_flushed(cx).is_ready()
        };
        if drained || draining.deadline.as_mut().poll(cx).is_ready() {
            return Poll::Ready(draining.fault.into_end(&self.progress));
        }
        self.draining = Some(draining);
        Poll::Pending
    }

    /// Waits for the kernel to send what was written to the socket.
    fn poll_flushed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !std::mem::replace(&mut self.lingers, true) {
            let socket = Arc::clone(&self.socket);
            self.watch = Some(Box::pin(async move {
                let _ = timeout(LINGER, flushed(&socket)).await;
                io::ErrorKind::BrokenPipe.into()
            }));
        }
        self.poll_watch(cx).map(drop)
    }

    /// Tunnel → socket: what the driver could not write at once. Ready only when something broke.
    fn poll_down(&mut self, core: &mut Core, cx: &mut Context<'_>) -> Poll<Fault> {
        let slot = self.stream.slot;
        register(&mut core.session.entry(slot).user.receiver, cx);
        let news = core.session.entry(slot).user.news.take();
        if let Some(News::SinkBroke(error)) = news.map(|news| *news) {
            return Poll::Ready(Fault::near(error));
        }
        while let Some(held) = core.session.entry(slot).user.holds() {
            match self.socket.poll_write_ready(cx) {
                Poll::Pending => break,
                Poll::Ready(Err(error)) => return Poll::Ready(Fault::near(error)),
                Poll::Ready(Ok(())) => {}
            }
            let mut pieces = [IoSlice::new(&[]); SLICES];
            let count = held.slices(&mut pieces);
            match self.socket.try_write_vectored(&pieces[..count]) {
                Ok(written) => {
                    self.meter.add(Way::Received, written);
                    core.taken(slot, written);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Fault::near(error)),
            }
        }
        let entry = core.session.entry(slot);
        let (ended, delivered) = (
            entry.receiving() == Receiving::Ended,
            entry.user.holds().is_none(),
        );
        if !self.resetting
            && !core.has_said_all(slot)
            && let Some(error) = core.broken(slot)
        {
            return Poll::Ready(Fault::far(error));
        }
        if ended && delivered && !self.progress.is_done(Way::Received) {
            match SockRef::from(&*self.socket).shutdown(std::net::Shutdown::Write) {
                // A socket that is gone already needs no FIN; what broke it is seen where it is read.
                Err(error) if error.kind() != io::ErrorKind::NotConnected => {
                    return Poll::Ready(Fault::near(error));
                }
                _ => self.progress.done(Way::Received),
            }
        }
        Poll::Pending
    }

    /// Drops what the application says to a peer that listens no more. Said to a closed socket, it would be answered by a
    /// reset, and that would take along what the kernel has not delivered yet.
    fn poll_unheard(&mut self, cx: &mut Context<'_>) -> Poll<Fault> {
        if self.progress.is_done(Way::Received) && self.poll_flushed(cx).is_ready() {
            self.progress.done(Way::Sent);
        }
        while !self.progress.is_done(Way::Sent) {
            let readable = ready!(self.socket.poll_read_ready(cx));
            match readable.and_then(|()| self.socket.try_read(&mut [0; 4096])) {
                Ok(0) => self.progress.done(Way::Sent),
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                    return Poll::Ready(Fault::near(error));
                }
                _ => {}
            }
        }
        Poll::Pending
    }

    /// Socket → tunnel. Ready only when something broke.
    fn poll_up(&mut self, core: &mut Core, cx: &mut Context<'_>) -> Poll<Fault> {
        let slot = self.stream.slot;
        let mut moved = 0;
        while !self.progress.is_done(Way::Sent) {
            match self.socket.poll_read_ready(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Err(error)) => return Poll::Ready(Fault::near(error)),
                Poll::Ready(Ok(())) => {}
            }
            let Poll::Ready(room) = core.poll_room(slot, cx) else {
                if self.resetting {
                    return Poll::Pending;
                }
                return self.poll_watch(cx);
            };
            self.watch = None;
            let mut emptied = false;
            let read =
                |places: &mut [IoSliceMut<'_>]| read_some(&self.socket, places, &mut emptied);
            match core.send(slot, room.min(self.size as usize), read) {
                Ok(0) => {
                    if let Err(error) = self.progress.check_eof() {
                        return Poll::Ready(Fault::near(error));
                    }
                    core.finish(slot);
                    self.progress.done(Way::Sent);
                }
                Ok(count) => {
                    self.meter.add(Way::Sent, count);
                    moved += count;
                    self.resize(count, emptied);
                    if moved >= TURN {
                        again(cx);
                        return Poll::Pending;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Fault::near(error)),
            }
        }
        if self.resetting || self.progress.is_done(Way::Received) {
            return Poll::Pending;
        }
        self.poll_watch(cx)
    }

    /// A read gave `count` bytes, and maybe all there were.
    fn resize(&mut self, count: usize, emptied: bool) {
        if !emptied {
            self.size = (self.size * 2).min(*READ.end());
        } else if count < self.size as usize / 4 {
            self.size = (self.size / 2).max(*READ.start());
        }
    }

    /// Waits for the socket to be reset, without reading it.
    fn poll_watch(&mut self, cx: &mut Context<'_>) -> Poll<Fault> {
        let socket = &self.socket;
        let watch = self.watch.get_or_insert_with(|| {
            let socket = Arc::clone(socket);
            Box::pin(async move {
                match socket.ready(Interest::ERROR).await {
                    Ok(_) => (socket.take_error().ok().flatten())
                        .unwrap_or_else(|| io::ErrorKind::ConnectionReset.into()),
                    Err(error) => error,
                }
            })
        });
        watch.as_mut().poll(cx).map(Fault::near)
    }
}

/// Reads what is there. Fewer bytes than there was room for mean that the socket has been emptied: its readiness is
/// taken back, as it was before the read, which spares asking the kernel once more.
fn read_some(
    socket: &TcpStream,
    places: &mut [IoSliceMut<'_>],
    emptied: &mut bool,
) -> io::Result<usize> {
    let offered: usize = places.iter().map(|place| place.len()).sum();
    let mut got = None;
    let result = socket.try_io(Interest::READABLE, || {
        let count = (&*SockRef::from(socket)).read_vectored(places)?;
        got = Some(count);
        if (1..offered).contains(&count) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(count)
    });
    let Some(count) = got else {
        return result;
    };
    *emptied = count < offered;
    Ok(count)
}

impl Drop for Relay {
    fn drop(&mut self) {
        if !self.in_order {
            self.stream.reset();
        }
    }
}
