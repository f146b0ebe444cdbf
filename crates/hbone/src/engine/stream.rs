// SPDX-License-Identifier: Apache-2.0
//! A stream of the native engine, either relayed to a socket or used as `AsyncRead` and `AsyncWrite`.
//!
//! During a relay the tunnel's driver writes received data directly to the socket. The stream's task wakes only when
//! the application sends data or a write to it has blocked.

use std::future::poll_fn;
use std::io::{self, IoSlice, IoSliceMut, Read as _};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use capture::in_transit::Marker;
use http::{Request, Response};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};

use super::session::{RecvState, SendState, Slot};
use super::shared::{DirectSink, StreamEvent, TunnelCore, TunnelHandle, register};
use crate::chunks::MAX_IO_SLICES;
use crate::error::TunnelError;
use crate::meter::{Direction, Meter};
use crate::poll_budget::{POLL_BUDGET_BYTES, yield_task};
use crate::relay::{
    COMPLETE_GRACE, RESET_GRACE, RelayEnd, RelayFault, RelayOutcome, RelayProgress, Side,
    SideError, flushed_while_moving, outcome, unsent,
};
use crate::role::Role;
use crate::wire;

/// Range of the adaptive read size for an application socket.
const READ_SIZE_RANGE: std::ops::RangeInclusive<u32> = 16 * 1024..=256 * 1024;

/// An open stream. Dropping it before both directions have ended resets it, or responds 503 if no response was sent.
pub(crate) struct NativeStream {
    handle: TunnelHandle,
    slot: Slot,
    role: Role,
}

impl NativeStream {
    pub(crate) fn new(handle: TunnelHandle, slot: Slot, role: Role) -> Self {
        Self { handle, slot, role }
    }

    /// Sends a request over a tunnel.
    pub(crate) fn request(
        handle: &TunnelHandle,
        request: &Request<()>,
    ) -> Result<Self, TunnelError> {
        let slot = handle.request(request)?;
        Ok(Self::new(handle.clone(), slot, Role::Client))
    }

    /// Waits for the response to the request.
    pub(crate) async fn response(&mut self) -> Result<Response<()>, TunnelError> {
        poll_fn(|cx| {
            let core = &mut *self.handle.lock();
            let data = &mut core.session.entry(self.slot).data;
            if let Some(StreamEvent::Response(response)) = data.event.take().map(|event| *event) {
                return Poll::Ready(Ok(*response));
            }
            register(&mut data.receiver, cx);
            match core.stream_error(self.slot) {
                Some(error) => Poll::Ready(Err(error)),
                None => Poll::Pending,
            }
        })
        .await
    }

    /// Sends the response to the request.
    pub(crate) fn respond(&mut self, response: &Response<()>) -> Result<(), TunnelError> {
        let core = &mut *self.handle.lock();
        if let Some(error) = core.stream_error(self.slot) {
            return Err(error);
        }
        core.session.respond(self.slot, response, &mut core.out);
        core.wake_driver();
        Ok(())
    }

    /// Ready once the peer resets the stream or the tunnel fails. It shares the read waker, so call it from the task
    /// that reads the stream.
    pub(crate) fn poll_error(&mut self, cx: &mut Context<'_>) -> Poll<TunnelError> {
        let core = &mut *self.handle.lock();
        register(&mut core.session.entry(self.slot).data.receiver, cx);
        match core.stream_error(self.slot) {
            Some(error) => Poll::Ready(error),
            None => Poll::Pending,
        }
    }

    /// How long the data from the peer is still forwarded after it has reset the stream.
    pub(crate) fn reset_grace(&self) -> Duration {
        reset_grace(&mut self.handle.lock(), self.slot)
    }

    /// Resets the stream.
    pub(crate) fn reset(&mut self) {
        let core = &mut *self.handle.lock();
        core.session
            .reset(self.slot, self.role.reset_reason().into(), &mut core.out);
        core.has_reset = true;
        core.wake_driver();
    }
}

fn reset_grace(core: &mut TunnelCore, slot: Slot) -> Duration {
    match core.session.entry(slot).receiving() {
        RecvState::Ended => COMPLETE_GRACE,
        RecvState::AwaitingResponse | RecvState::Open => RESET_GRACE,
    }
}

impl Drop for NativeStream {
    fn drop(&mut self) {
        let core = &mut *self.handle.lock();
        if self.role == Role::Server && core.needs_response(self.slot) {
            let unavailable = wire::rejected(http::StatusCode::SERVICE_UNAVAILABLE);
            core.session.respond(self.slot, &unavailable, &mut core.out);
        }
        core.release(self.slot, self.role.reset_reason().into());
    }
}

impl AsyncRead for NativeStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let core = &mut *self.handle.lock();
        let data = &mut core.session.entry(self.slot).data;
        if let Some(buffered) = data.pending() {
            let mut count = 0;
            for chunk in buffered.iter() {
                let part = chunk.len().min(buffer.remaining());
                buffer.put_slice(&chunk[..part]);
                count += part;
                if buffer.remaining() == 0 {
                    break;
                }
            }
            core.consume(self.slot, count);
            return Poll::Ready(Ok(()));
        }
        register(&mut data.receiver, cx);
        if core.session.entry(self.slot).receiving() == RecvState::Ended {
            return Poll::Ready(Ok(()));
        }
        match core.stream_error(self.slot) {
            Some(error) => Poll::Ready(Err(error.into_io())),
            None => Poll::Pending,
        }
    }
}

impl AsyncWrite for NativeStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let core = &mut *self.handle.lock();
        if let Some(error) = core.stream_error(self.slot) {
            return Poll::Ready(Err(error.into_io()));
        }
        let capacity = ready!(core.poll_capacity(self.slot, cx));
        let mut rest = &bytes[..bytes.len().min(capacity)];
        Poll::Ready(core.send(self.slot, rest.len(), |slices| {
            let mut count = 0;
            for slice in slices {
                let (part, tail) = rest.split_at(slice.len().min(rest.len()));
                slice[..part.len()].copy_from_slice(part);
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
        self.handle.lock().finish(self.slot);
        Poll::Ready(Ok(()))
    }
}

/// The future behind [`Stream::relay_to`](crate::Stream::relay_to): relays between a socket and a stream.
pub(crate) struct NativeRelay {
    stream: NativeStream,
    socket: Arc<TcpStream>,
    meter: Arc<Meter>,
    progress: RelayProgress,
    read_size: u32,
    /// Detects a reset while the socket is not being read. If `lingers` is set, waits for the socket's flush instead.
    watch: Option<Pin<Box<dyn Future<Output = io::Error> + Send>>>,
    lingers: bool,
    /// Present while the socket is half-closed, and has data that the tunnel could not take.
    marker: Option<Marker>,
    /// A reset was detected, so the relay no longer watches for one.
    resetting: bool,
    clean_close: bool,
    /// Present once a side was reset.
    pending_reset: Option<Box<PendingReset>>,
}

/// A reset that is delayed until the data ahead of it is forwarded.
struct PendingReset {
    fault: RelayFault,
    grace: Duration,
    deadline: Pin<Box<Sleep>>,
    /// [`NativeRelay::position`] when the deadline was set.
    position: u64,
}

impl Future for NativeRelay {
    type Output = RelayOutcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<RelayOutcome> {
        let end = ready!(self.poll_end(cx));
        if matches!(end, RelayEnd::Finished) {
            self.clean_close = true;
            // Restore the normal close, or data that the kernel has not sent yet would be lost.
            let _ = SockRef::from(&*self.socket).set_linger(None);
        }
        Poll::Ready(outcome(&self.meter, end))
    }
}

impl NativeRelay {
    pub(crate) fn new(stream: NativeStream, socket: TcpStream, meter: &Arc<Meter>) -> Self {
        // Closing with a linger time of zero sends RST instead of FIN. Set it up front: the kernel closes the sockets
        // of a killed process, and a FIN would make truncated data look complete.
        let _ = socket.set_zero_linger();
        let socket = Arc::new(socket);
        let progress = RelayProgress::default();
        {
            let core = &mut *stream.handle.lock();
            let entry = core.session.entry(stream.slot);
            // A resumed stream may be half-closed.
            if entry.sending() == SendState::Ended {
                progress.set_done(Direction::Sent);
            }
            entry.data.suspendable = true;
            entry.data.sink = Some(DirectSink {
                socket: Arc::clone(&socket),
                meter: Arc::clone(meter),
            });
            if core.suspend.is_some() {
                core.wake_driver();
            }
        }
        Self {
            stream,
            socket,
            meter: Arc::clone(meter),
            progress,
            read_size: *READ_SIZE_RANGE.start(),
            watch: None,
            lingers: false,
            marker: None,
            resetting: false,
            clean_close: false,
            pending_reset: None,
        }
    }

    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<RelayEnd> {
        let handle = self.stream.handle.clone();
        let core = &mut *handle.lock();
        if let Some(pending_reset) = self.pending_reset.take() {
            return self.poll_drain(pending_reset, core, cx);
        }
        // Poll the receive direction first: the send direction must see its completion in the same poll.
        let fault = match self.poll_receive(core, cx) {
            Poll::Ready(fault) => Poll::Ready(fault),
            Poll::Pending if core.peer_closed_cleanly(self.stream.slot) => self.poll_discard(cx),
            Poll::Pending => self.poll_send(core, cx),
        };
        if self.progress.is_done(Direction::Sent) && self.progress.is_done(Direction::Received) {
            core.session.entry(self.stream.slot).data.suspendable = false;
            return Poll::Ready(RelayEnd::Finished);
        }
        let fault = ready!(fault);
        core.session.entry(self.stream.slot).data.suspendable = false;
        let grace = match fault.reset_by() {
            None => return Poll::Ready(fault.into_end(&self.progress)),
            Some(Side::Near) => RESET_GRACE,
            Some(Side::Far) => reset_grace(core, self.stream.slot),
        };
        self.progress.begin_drain(&fault);
        self.resetting = true;
        let pending_reset = PendingReset {
            position: self.position(),
            deadline: Box::pin(sleep(grace)),
            grace,
            fault,
        };
        self.poll_drain(Box::new(pending_reset), core, cx)
    }

    /// A number that grows while data moves.
    fn position(&self) -> u64 {
        (self.meter.sent() + self.meter.received()).saturating_sub(unsent(&self.socket) as u64)
    }

    /// Forwards the data that a side sent before it was reset.
    #[cold]
    fn poll_drain(
        &mut self,
        mut pending_reset: Box<PendingReset>,
        core: &mut TunnelCore,
        cx: &mut Context<'_>,
    ) -> Poll<RelayEnd> {
        let slot = self.stream.slot;
        let drained = if pending_reset.fault.reset_by() == Some(Side::Near) {
            core.stream_error(slot).is_some()
                || self.poll_send(core, cx).is_ready()
                || self.progress.is_done(Direction::Sent)
        } else {
            self.poll_receive(core, cx).is_ready()
                || core.session.entry(slot).data.pending().is_none()
                    && self.poll_flushed(cx).is_ready()
        };
        if drained || self.poll_stalled(&mut pending_reset, cx).is_ready() {
            return Poll::Ready(pending_reset.fault.into_end(&self.progress));
        }
        self.pending_reset = Some(pending_reset);
        Poll::Pending
    }

    /// Ready once a whole grace period has passed in which no data moved.
    fn poll_stalled(&self, reset: &mut PendingReset, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(reset.deadline.as_mut().poll(cx));
            let position = self.position();
            if std::mem::replace(&mut reset.position, position) == position {
                return Poll::Ready(());
            }
            reset.deadline.set(sleep(reset.grace));
        }
    }

    /// Waits for the kernel to send what was written to the socket.
    fn poll_flushed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !std::mem::replace(&mut self.lingers, true) {
            let socket = Arc::clone(&self.socket);
            self.watch = Some(Box::pin(async move {
                flushed_while_moving(&socket, COMPLETE_GRACE).await;
                io::ErrorKind::BrokenPipe.into()
            }));
        }
        self.poll_reset(cx).map(drop)
    }

    /// Tunnel → socket: writes the data that the driver had to buffer. Ready only on failure.
    fn poll_receive(&mut self, core: &mut TunnelCore, cx: &mut Context<'_>) -> Poll<RelayFault> {
        let slot = self.stream.slot;
        register(&mut core.session.entry(slot).data.receiver, cx);
        let event = core.session.entry(slot).data.event.take();
        match event.map(|event| *event) {
            Some(StreamEvent::SinkError(error)) => return Poll::Ready(RelayFault::near(error)),
            Some(StreamEvent::Suspended(attachment)) => {
                return Poll::Ready(RelayFault::far(SideError::Suspended(attachment)));
            }
            Some(StreamEvent::Response(_)) | None => {}
        }
        while let Some(buffered) = core.session.entry(slot).data.pending() {
            match self.socket.poll_write_ready(cx) {
                Poll::Pending => break,
                Poll::Ready(Err(error)) => return Poll::Ready(RelayFault::near(error)),
                Poll::Ready(Ok(())) => {}
            }
            let mut slices = [IoSlice::new(&[]); MAX_IO_SLICES];
            let count = buffered.slices(&mut slices);
            match self.socket.try_write_vectored(&slices[..count]) {
                Ok(written) => {
                    self.meter.add(Direction::Received, written);
                    core.consume(slot, written);
                    core.session.entry(slot).window.limit_unsent(|bytes| {
                        SockRef::from(&*self.socket)
                            .set_tcp_notsent_lowat(bytes)
                            .is_ok()
                    });
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(RelayFault::near(error)),
            }
        }
        let entry = core.session.entry(slot);
        let (ended, delivered) = (
            entry.receiving() == RecvState::Ended,
            entry.data.pending().is_none(),
        );
        if !self.resetting
            && !core.peer_closed_cleanly(slot)
            && let Some(error) = core.stream_error(slot)
        {
            return Poll::Ready(RelayFault::far(error));
        }
        if ended && delivered && !self.progress.is_done(Direction::Received) {
            match SockRef::from(&*self.socket).shutdown(std::net::Shutdown::Write) {
                // A disconnected socket needs no FIN; the read side reports its error.
                Err(error) if error.kind() != io::ErrorKind::NotConnected => {
                    return Poll::Ready(RelayFault::near(error));
                }
                _ => self.progress.set_done(Direction::Received),
            }
        }
        Poll::Pending
    }

    /// Reads and discards application data after the peer has stopped reading. Data sent to a closed socket would
    /// trigger a reset, which would drop what the kernel has not delivered yet.
    fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<RelayFault> {
        if self.progress.is_done(Direction::Received) && self.poll_flushed(cx).is_ready() {
            self.progress.set_done(Direction::Sent);
        }
        while !self.progress.is_done(Direction::Sent) {
            let readable = ready!(self.socket.poll_read_ready(cx));
            match readable.and_then(|()| self.socket.try_read(&mut [0; 4096])) {
                Ok(0) => self.progress.set_done(Direction::Sent),
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                    return Poll::Ready(RelayFault::near(error));
                }
                _ => {}
            }
        }
        Poll::Pending
    }

    /// Socket → tunnel. Ready only on failure.
    fn poll_send(&mut self, core: &mut TunnelCore, cx: &mut Context<'_>) -> Poll<RelayFault> {
        let slot = self.stream.slot;
        let mut moved = 0;
        while !self.progress.is_done(Direction::Sent) {
            match self.socket.poll_read_ready(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Err(error)) => return Poll::Ready(RelayFault::near(error)),
                Poll::Ready(Ok(())) => {}
            }
            let Poll::Ready(capacity) = core.poll_capacity(slot, cx) else {
                if self.resetting {
                    return Poll::Pending;
                }
                if self.marker.is_none() && self.progress.is_done(Direction::Received) {
                    self.marker = Marker::new(&*self.socket).ok();
                }
                return self.poll_reset(cx);
            };
            self.watch = None;
            let mut emptied = false;
            let read =
                |slices: &mut [IoSliceMut<'_>]| read_some(&self.socket, slices, &mut emptied);
            match core.send(slot, capacity.min(self.read_size as usize), read) {
                Ok(0) => {
                    if let Err(error) = self.progress.check_eof() {
                        return Poll::Ready(RelayFault::near(error));
                    }
                    core.finish(slot);
                    self.progress.set_done(Direction::Sent);
                }
                Ok(count) => {
                    self.meter.add(Direction::Sent, count);
                    moved += count;
                    self.adapt_read_size(count, emptied);
                    if moved >= POLL_BUDGET_BYTES {
                        yield_task(cx);
                        return Poll::Pending;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(RelayFault::near(error)),
            }
        }
        if self.resetting || self.progress.is_done(Direction::Received) {
            return Poll::Pending;
        }
        self.poll_reset(cx)
    }

    /// Adapts the read size after a read of `count` bytes. `emptied` means that it was a short read.
    fn adapt_read_size(&mut self, count: usize, emptied: bool) {
        if !emptied {
            self.read_size = (self.read_size * 2).min(*READ_SIZE_RANGE.end());
        } else if count < self.read_size as usize / 4 {
            self.read_size = (self.read_size / 2).max(*READ_SIZE_RANGE.start());
        }
    }

    /// Waits for the socket to be reset, without reading it.
    fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<RelayFault> {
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
        watch.as_mut().poll(cx).map(RelayFault::near)
    }
}

/// Non-blocking vectored read. A short read means that the socket is empty, so this clears the readiness observed
/// before the read, which saves a system call.
fn read_some(
    socket: &TcpStream,
    slices: &mut [IoSliceMut<'_>],
    emptied: &mut bool,
) -> io::Result<usize> {
    let capacity: usize = slices.iter().map(|slice| slice.len()).sum();
    let mut read_len = None;
    let result = socket.try_io(Interest::READABLE, || {
        let count = (&*SockRef::from(socket)).read_vectored(slices)?;
        read_len = Some(count);
        if (1..capacity).contains(&count) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(count)
    });
    let Some(count) = read_len else {
        return result;
    };
    *emptied = count < capacity;
    Ok(count)
}

impl Drop for NativeRelay {
    fn drop(&mut self) {
        if !self.clean_close {
            self.stream.reset();
        }
    }
}
