// SPDX-License-Identifier: Apache-2.0
//! The driver of a native tunnel: the one task that does its I/O, in iterations of read, deliver and write.
//!
//! ```text
//!   iteration: timers ─► read up to 1 MiB ─► open, frames ─► deliver to sockets ─► seal ─► write ─► wake senders
//! ```
//!
//! An iteration ends early if the peer sends many small frames, because CPU time, not bytes, delays other tasks.
//!
//! The driver writes the data of a relayed stream directly to the application's socket, without waking the stream's
//! task. Only what the socket does not accept is copied and left to that task. A slow application never blocks the
//! driver.

mod handover;

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use capture::tcp_info::TcpInfo;
use http::Request;
use identity::PeerValidity;
use socket2::SockRef;
use tokio::io::ReadBuf;
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};

pub(crate) use self::handover::{Transport, check_state};
use super::flow_control::WindowLimits;
use super::frame::Violation;
use super::handshake::TlsConnection;
use super::record::{Opener, RecordError, Sealer};
use super::recv_buffer::{OpenedRecord, RecvBuffer};
use super::secrets::Secrets;
use super::send_buffer::{SEND_LIMIT, SendBuffer};
use super::session::{Session, SessionEvent, SessionLimits, Slot};
use super::shared::{StreamEvent, TunnelCore, TunnelHandle, wake};
use crate::chunks::MAX_IO_SLICES;
use crate::config::{self, Config};
use crate::error::{TunnelError, TunnelFault};
use crate::keepalive::PingTimer;
use crate::meter::Direction;
use crate::poll_budget::{POLL_BUDGET_BYTES, yield_task};
use crate::role::Role;

/// Records and frames processed before the driver yields. The byte budget covers far fewer DATA frames of typical size,
/// but 100,000 frames of the minimum size.
const POLL_BUDGET_FRAMES: u64 = 1024;

/// If one read has this much for streams without a socket, they get references to the receive buffer in place of copies.
const MIN_SHARED_BYTES: usize = 48 * 1024;

/// How long a graceful close waits for the peer to receive the final bytes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The same timeout after a protocol error or a revocation of the peer's certificate.
const ERROR_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// How a graceful close treats the underlying transport.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CloseMode {
    /// A client closes it at once. For a tunnel on its own socket.
    Immediate,
    /// Wait for the peer to close first. For an inner tunnel, where resetting the outer stream could overtake the final
    /// bytes.
    WaitForPeer,
}

pub(crate) struct Driver<T> {
    io: T,
    role: Role,
    handle: TunnelHandle,
    input: RecvBuffer,
    events: Vec<SessionEvent>,
    requests: VecDeque<(Slot, Box<Request<()>>)>,
    /// The last iteration left work unfinished, so the driver must be polled again.
    needs_repoll: bool,
    /// The last iteration deferred its write.
    write_deferred: bool,
    liveness: PingTimer,
    validity: PeerValidity,
    close_mode: CloseMode,
    close_state: CloseState,
}

/// Progress of closing the tunnel.
enum CloseState {
    Open,
    /// The final frames are queued, after which the write side is shut down. Further input may be read and discarded,
    /// so that a reset does not drop those frames.
    Closing {
        error: Option<TunnelError>,
        deadline: Pin<Box<Sleep>>,
        wait_for_peer: bool,
    },
    Closed,
}

/// An event that the driver returns to its caller.
pub(crate) enum DriverEvent {
    Stream(Slot, Box<Request<()>>),
    /// The tunnel is to be suspended and has settled, so the caller must call [`Driver::suspend`].
    Settled,
    Ended(Result<(), TunnelError>),
}

impl<T: Transport> Driver<T> {
    pub(crate) fn new(
        role: Role,
        tls: TlsConnection<T>,
        close_mode: CloseMode,
        config: &Config,
    ) -> (Self, TunnelHandle) {
        let TlsConnection {
            io,
            validity,
            secrets,
            leftover,
            ..
        } = tls;
        let Secrets { client, server } = secrets;
        let (seal, open) = match role {
            Role::Client => (client, server),
            Role::Server => (server, client),
        };
        let mut out = SendBuffer::new(Sealer::new(seal), config.records_per_key);
        let now = Instant::now();
        let session = Session::new(role, limits(role, config), &mut out, now);
        let handle = TunnelHandle::new(session, out);
        let input = RecvBuffer::new(Opener::new(open), &leftover, role == Role::Client);
        let mut driver = Self::from_parts(io, role, handle.clone(), input, validity, config);
        driver.close_mode = close_mode;
        (driver, handle)
    }

    fn from_parts(
        io: T,
        role: Role,
        handle: TunnelHandle,
        input: RecvBuffer,
        validity: PeerValidity,
        config: &Config,
    ) -> Self {
        Self {
            io,
            role,
            handle,
            input,
            events: Vec::new(),
            requests: VecDeque::new(),
            needs_repoll: false,
            write_deferred: false,
            liveness: PingTimer::new(0, config),
            validity,
            close_mode: CloseMode::Immediate,
            close_state: CloseState::Open,
        }
    }

    pub(crate) fn handle(&self) -> &TunnelHandle {
        &self.handle
    }

    /// The earliest certificate expiry of the two ends.
    pub(crate) fn valid_until(&self) -> Option<SystemTime> {
        self.validity.valid_until()
    }

    /// Drives the tunnel until there is a new stream or it closes.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<DriverEvent> {
        let handle = self.handle.clone();
        let core = &mut *handle.lock();
        core.register_driver(cx);
        // The caller polls once per request. Those polls must not extend the iteration's budget.
        let may_run = !self.needs_repoll && (self.requests.is_empty() || core.suspend.is_some());
        if matches!(self.close_state, CloseState::Open)
            && may_run
            && let Err(error) = self.run_once(core, cx)
        {
            self.begin_close(core, error);
        }
        if core.suspend.is_some() && self.is_settled(core) {
            return Poll::Ready(DriverEvent::Settled);
        }
        // New requests are held back while the tunnel settles, or a busy one never would.
        while core.suspend.is_none()
            && let Some((slot, request)) = self.requests.pop_front()
        {
            // Skip a stream that was opened and reset in the same iteration.
            if core.session.entry(slot).reset_cause().is_none() {
                return Poll::Ready(DriverEvent::Stream(slot, request));
            }
            core.release(slot, Role::Server.reset_reason().into());
        }
        if std::mem::take(&mut self.needs_repoll) {
            yield_task(cx);
        }
        self.poll_close(core, cx).map(DriverEvent::Ended)
    }

    /// Runs one iteration. `Err` closes the tunnel; `Err(None)` closes it gracefully.
    fn run_once(
        &mut self,
        core: &mut TunnelCore,
        cx: &mut Context<'_>,
    ) -> Result<(), Option<TunnelError>> {
        if core.aborted {
            return Err(Some(TunnelError::aborted()));
        }
        if let Poll::Ready(reason) = self.validity.poll_revoked(cx) {
            return Err(Some(TunnelError::new(TunnelFault::Revoked, reason)));
        }
        let ping = || core.session.ping(&mut core.out);
        if let Poll::Ready(error) = self.liveness.poll(core.read_count, ping, cx) {
            return Err(Some(error));
        }
        core.retired |= self.liveness.is_suspect();
        let read = self.read(core, cx);
        // A client that closes a connection often opens the next at once, and a packet costs more than anything else
        // here. Defer the write for one iteration, so that already ready tasks can add to it. No timer is involved.
        self.write_deferred =
            std::mem::take(&mut core.end_stream_queued) && !self.write_deferred && read.is_ok();
        if self.write_deferred {
            self.needs_repoll = true;
            return Ok(());
        }
        if let Err(error) = self.write(core, cx) {
            return Err(Some(error.into()));
        }
        if core.path.needs_sample() {
            self.sample_path(core);
        }
        core.end_iteration();
        read?;
        let finished = match self.role {
            Role::Client => {
                (core.retired || !core.session.may_open()) && core.session.allocated() == 0
            }
            Role::Server => core.session.drained(),
        };
        if finished { Err(None) } else { Ok(()) }
    }

    /// Keeps the queues of a congested tunnel short, in this process and in the kernel. Every stream waits behind them.
    #[cold]
    fn sample_path(&mut self, core: &mut TunnelCore) {
        let socket = self.io.socket();
        let info = socket.and_then(|socket| TcpInfo::of(socket).ok());
        let queue = core.path.sample(info.unwrap_or_default(), Instant::now());
        if let Some((socket, limit)) = socket.zip(queue.and_then(|queue| core.out.set_limit(queue)))
        {
            // 0 is the system's default. If this fails, the kernel's queue only stays longer.
            let unsent = if limit < SEND_LIMIT { limit / 2 } else { 0 };
            let _ = SockRef::from(socket).set_tcp_notsent_lowat(unsent as u32);
        }
    }

    fn read(
        &mut self,
        core: &mut TunnelCore,
        cx: &mut Context<'_>,
    ) -> Result<(), Option<TunnelError>> {
        let mut budget = POLL_BUDGET_BYTES;
        let mut frames = POLL_BUDGET_FRAMES;
        loop {
            // First process data left over from the handshake or the previous iteration.
            let complete = self.process_input(core, &mut frames)?;
            if self.input.closed_cleanly() {
                return Err(self.on_eof(core));
            }
            if !complete || budget == 0 {
                self.needs_repoll = true;
                return Ok(());
            }
            let mut buffer = ReadBuf::new(self.input.space());
            let capacity = buffer.remaining();
            match Pin::new(&mut self.io).poll_read(cx, &mut buffer) {
                Poll::Pending => {
                    self.input.release_if_empty();
                    return Ok(());
                }
                Poll::Ready(Err(error)) => return Err(Some(error.into())),
                Poll::Ready(Ok(())) => {}
            }
            let count = buffer.filled().len();
            if count == 0 {
                return Err(self.on_eof(core));
            }
            core.read_count += 1;
            core.path.add(count);
            self.input.filled(count, capacity);
            budget = budget.saturating_sub(count);
        }
    }

    /// Handles end of input from the peer, which is an error only if streams are open.
    fn on_eof(&self, core: &mut TunnelCore) -> Option<TunnelError> {
        (core.session.active() > 0).then(|| {
            let message = if self.input.closed_cleanly() {
                "the peer closed the tunnel"
            } else {
                "the peer closed the tunnel without TLS close_notify"
            };
            TunnelError::new(TunnelFault::Connection, message)
        })
    }

    /// Decrypts, parses and delivers the buffered input. Returns false if the `frames` budget ran out first. Data
    /// received before a protocol error is still delivered.
    fn process_input(
        &mut self,
        core: &mut TunnelCore,
        frames: &mut u64,
    ) -> Result<bool, Option<TunnelError>> {
        let result = self.parse_input(core, frames);
        self.deliver(core);
        result.map_err(|error| {
            let fault = match &error {
                ProtocolError::Record(RecordError::PeerAlert(_)) => TunnelFault::Connection,
                ProtocolError::Record(error) => {
                    if let Some(alert) = error.alert() {
                        core.out.alert(2, alert);
                    }
                    TunnelFault::Protocol
                }
                ProtocolError::Session(violation) => {
                    core.session.go_away(violation.code(), &mut core.out);
                    TunnelFault::Protocol
                }
            };
            Some(TunnelError::new(fault, error.to_string()))
        })
    }

    fn parse_input(
        &mut self,
        core: &mut TunnelCore,
        frames: &mut u64,
    ) -> Result<bool, ProtocolError> {
        let mut now = None;
        let limit = core.session.frames() + *frames;
        let mut records = 0;
        while core.session.frames() + records < limit {
            let Some(opened) = self.input.next_record()? else {
                *frames = limit - core.session.frames() - records;
                return Ok(true);
            };
            records += 1;
            match opened {
                OpenedRecord::Data(range) => {
                    let base = range.start;
                    core.session.receive(
                        self.input.plaintext(range),
                        base,
                        *now.get_or_insert_with(Instant::now),
                        &mut core.out,
                        &mut self.events,
                    )?;
                }
                OpenedRecord::UpdateRequested => core.out.schedule_key_update(),
                OpenedRecord::Ignored | OpenedRecord::Closed => {}
            }
        }
        Ok(false)
    }

    /// Dispatches session events, combining consecutive data of one stream into one write.
    fn deliver(&mut self, core: &mut TunnelCore) {
        if self.events.is_empty() {
            return;
        }
        let mut events = std::mem::take(&mut self.events);
        let for_readers = events.iter().map(|event| match *event {
            SessionEvent::Data { slot, length, .. }
                if core.session.entry(slot).data.sink.is_none() =>
            {
                length
            }
            _ => 0,
        });
        let shared = (for_readers.sum::<usize>() >= MIN_SHARED_BYTES)
            .then(|| self.input.share())
            .flatten();
        let plaintext = |range: std::ops::Range<usize>| match &shared {
            Some(buffer) => IoSlice::new(&buffer[range]),
            None => IoSlice::new(self.input.plaintext(range)),
        };

        let mut rest = events.drain(..).peekable();
        while let Some(event) = rest.next() {
            match event {
                SessionEvent::Data { slot, at, length } => {
                    let mut slices = [IoSlice::new(&[]); MAX_IO_SLICES];
                    slices[0] = plaintext(at..at + length);
                    let (mut count, mut total) = (1, length);
                    while count < MAX_IO_SLICES
                        && let Some(SessionEvent::Data { slot: same, .. }) = rest.peek()
                        && *same == slot
                        && let Some(SessionEvent::Data { at, length, .. }) = rest.next()
                    {
                        slices[count] = plaintext(at..at + length);
                        count += 1;
                        total += length;
                    }
                    deliver_data(core, slot, &slices[..count], total, shared.as_ref());
                }
                SessionEvent::Ended { slot } => wake(&mut core.session.entry(slot).data.receiver),
                SessionEvent::Request { slot, request } => self.requests.push_back((slot, request)),
                SessionEvent::Response { slot, response } => {
                    let data = &mut core.session.entry(slot).data;
                    data.event = Some(Box::new(StreamEvent::Response(response)));
                    wake(&mut data.receiver);
                }
                SessionEvent::Reset { slot } => core.session.entry(slot).data.wake(),
                SessionEvent::WindowOpened { slot } => {
                    wake(&mut core.session.entry(slot).data.sender)
                }
                SessionEvent::AllWindowsOpened => {
                    for (_, data) in core.session.stream_data() {
                        wake(&mut data.sender);
                    }
                }
                SessionEvent::GoAway => {}
            }
        }
        drop(rest);
        if events.capacity() > 64 {
            events = Vec::new();
        }
        self.events = events;
    }

    fn write(&mut self, core: &mut TunnelCore, cx: &mut Context<'_>) -> io::Result<()> {
        loop {
            // While the socket is blocked, small frames keep accumulating in the open record.
            if core.out.unsent().is_empty() {
                core.out.seal_pending();
            }
            if core.out.unsent().is_empty() {
                break;
            }
            match Pin::new(&mut self.io).poll_write(cx, core.out.unsent())? {
                Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                Poll::Ready(count) => {
                    core.out.advance(count);
                    core.path.add(count);
                }
                Poll::Pending => return Ok(()),
            }
        }
        let _ = Pin::new(&mut self.io).poll_flush(cx)?;
        Ok(())
    }

    /// Queues the final GOAWAY and close_notify, and fails all open streams.
    fn begin_close(&mut self, core: &mut TunnelCore, error: Option<TunnelError>) {
        let fault = error.as_ref().map(TunnelError::fault);
        if matches!(fault, None | Some(TunnelFault::Revoked)) {
            core.session.go_away(0, &mut core.out);
        }
        core.out.alert(1, 0);
        core.retired = true;
        core.fail(error.clone().unwrap_or_else(TunnelError::closed));
        let protocol = fault == Some(TunnelFault::Protocol);
        let timeout = match fault {
            None => CLOSE_TIMEOUT,
            Some(TunnelFault::Protocol | TunnelFault::Revoked) => ERROR_CLOSE_TIMEOUT,
            Some(_) => Duration::ZERO,
        };
        // Closing a socket that is still receiving sends RST, which could overtake the final bytes. A draining
        // server is done once it has written its last frames, but the client sends WINDOW_UPDATE while it reads them.
        let may_be_reset = self.close_mode == CloseMode::WaitForPeer
            || core.has_reset
            || self.role == Role::Server;
        self.close_state = CloseState::Closing {
            wait_for_peer: protocol || error.is_none() && may_be_reset,
            deadline: Box::pin(sleep(timeout)),
            error,
        };
    }

    fn poll_close(
        &mut self,
        core: &mut TunnelCore,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), TunnelError>> {
        let CloseState::Closing {
            error,
            deadline,
            wait_for_peer,
        } = &mut self.close_state
        else {
            return match self.close_state {
                CloseState::Closed => Poll::Ready(Ok(())),
                _ => Poll::Pending,
            };
        };
        let wait_for_peer = *wait_for_peer;
        let timed_out = deadline.as_mut().poll(cx).is_ready();
        let error = error.clone();
        let closed = match self.write(core, cx) {
            Err(_) => true,
            Ok(()) if core.out.queued() > 0 => false,
            Ok(()) => self.poll_shutdown_io(wait_for_peer, cx).is_ready(),
        };
        if !closed && !timed_out {
            return Poll::Pending;
        }
        self.close_state = CloseState::Closed;
        Poll::Ready(error.map_or(Ok(()), Err))
    }

    /// Shuts down the write side and, if `wait_for_peer` is set, reads until the peer closes its side.
    fn poll_shutdown_io(&mut self, wait_for_peer: bool, cx: &mut Context<'_>) -> Poll<()> {
        if ready!(Pin::new(&mut self.io).poll_shutdown(cx)).is_err() || !wait_for_peer {
            return Poll::Ready(());
        }
        let mut ignored = [0; 1024];
        loop {
            let mut buffer = ReadBuf::new(&mut ignored);
            match ready!(Pin::new(&mut self.io).poll_read(cx, &mut buffer)) {
                Ok(()) if !buffer.filled().is_empty() => {}
                _ => return Poll::Ready(()),
            }
        }
    }
}

impl<T> Drop for Driver<T> {
    fn drop(&mut self) {
        let mut core = self.handle.lock();
        core.retired = true;
        core.fail(TunnelError::closed());
    }
}

/// A TLS or HTTP/2 error in the peer's input.
#[derive(Debug, thiserror::Error)]
enum ProtocolError {
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Session(#[from] Violation),
}

/// Writes received data to the stream's socket, if it has one, and buffers the remainder. `shared` is the buffer that holds it.
fn deliver_data(
    core: &mut TunnelCore,
    slot: Slot,
    slices: &[IoSlice<'_>],
    total: usize,
    shared: Option<&Bytes>,
) {
    let entry = core.session.entry(slot);
    let data = &mut entry.data;
    let mut written = 0;
    if data.pending().is_none()
        && let Some(sink) = &data.sink
    {
        match write_slices(&sink.socket, slices) {
            Ok(count) => {
                written = count;
                sink.meter.add(Direction::Received, count);
                let socket = SockRef::from(&*sink.socket);
                entry
                    .window
                    .limit_unsent(|unsent| socket.set_tcp_notsent_lowat(unsent).is_ok());
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => {
                data.event = Some(Box::new(StreamEvent::SinkError(error)));
                data.sink = None;
                wake(&mut data.receiver);
                return;
            }
        }
    }
    if written < total {
        let buffered = data.buffered.get_or_insert_default();
        let mut skip = written;
        for slice in slices {
            let skipped = skip.min(slice.len());
            skip -= skipped;
            let rest = &slice[skipped..];
            buffered.push(shared.map_or_else(
                || Bytes::copy_from_slice(rest),
                |buffer| buffer.slice_ref(rest),
            ));
        }
        wake(&mut data.receiver);
        entry.window.on_blocked(Instant::now());
    }
    if written > 0 {
        let buffered = total - written;
        let now = Instant::now();
        core.session
            .consume(slot, written, buffered, &mut core.out, now);
    }
}

fn write_slices(socket: &TcpStream, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    match slices {
        [slice] => socket.try_write(slice),
        _ => socket.try_write_vectored(slices),
    }
}

fn limits(role: Role, config: &Config) -> SessionLimits {
    let (max_streams, header_list) = match role {
        Role::Client => (config.pool_max_streams, config::MAX_RESPONSE_HEADER_LIST),
        Role::Server => (config.max_streams, config::MAX_REQUEST_HEADER_LIST),
    };
    SessionLimits {
        windows: WindowLimits {
            initial: config.initial_window.min(config.stream_window),
            max: config.stream_window,
            tunnel: config.tunnel_window_budget,
            process: config.process_window_budget,
        },
        connection_window: config.connection_window,
        max_frame: config.max_frame,
        max_streams,
        max_header_list: header_list,
    }
}

#[cfg(test)]
mod tests;
