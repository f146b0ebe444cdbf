// SPDX-License-Identifier: Apache-2.0
//! Tunnel state shared by the driver and the streams, including round-robin scheduling of the send buffer.
//!
//! All of them run on one worker, so the lock is never contended. It is needed because futures may move between threads
//! while they are not being polled.

use std::collections::VecDeque;
use std::io::{self, IoSliceMut};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use http::{Request, Response};
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpStream;

use super::path::PathMonitor;
use super::send_buffer::SendBuffer;
use super::session::{RecvState, ResetCause, SendState, Session, Slot};
use crate::chunks::Chunks;
use crate::error::{TunnelError, TunnelFault};
use crate::meter::Meter;
use crate::suspended::{Attachment, SuspendReply};

/// Bytes that a stream may queue at once: the minimum with many competing streams, the maximum with none.
const SEND_QUANTUM: std::ops::RangeInclusive<usize> = 16 * 1024..=256 * 1024;

/// Bytes that all waiting streams queue together in one round-robin cycle, within the limits of [`SEND_QUANTUM`].
const ROUND_BYTES: usize = 2 * 1024 * 1024;

/// On a congested tunnel, a stream that has last sent less than this may send as much ahead of the waiting ones.
const SMALL_SEND: usize = 4 * 1024;

/// Cloneable handle to a tunnel's shared state.
#[derive(Clone)]
pub(crate) struct TunnelHandle(Arc<Mutex<TunnelCore>>);

pub(crate) struct TunnelCore {
    pub(super) session: Session<StreamData>,
    pub(super) out: SendBuffer,
    /// Set once the tunnel is closed or has failed.
    pub(super) fault: Option<TunnelError>,
    /// No new streams are opened, and the tunnel closes after the last one.
    pub(super) retired: bool,
    pub(super) aborted: bool,
    /// An END_STREAM was queued since the last write.
    pub(super) end_stream_queued: bool,
    /// A stream was reset locally, so the peer may still be sending when the tunnel closes.
    pub(super) has_reset: bool,
    /// Set while the tunnel is to be suspended as soon as it has settled.
    pub(super) suspend: Option<SuspendReply>,
    driver: Option<Waker>,
    /// Streams with data to send that wait for send buffer capacity, in FIFO order.
    waiting: VecDeque<Slot>,
    /// Number of the current driver iteration.
    iteration: u32,
    /// Length of `waiting` at the start of this iteration.
    contenders: usize,
    /// Number of reads that returned data.
    pub(super) read_count: u64,
    pub(super) path: PathMonitor,
}

/// Per-stream state stored in the session.
#[derive(Default)]
pub(crate) struct StreamData {
    /// Bytes not yet delivered to the application. Boxed, because most streams never buffer any.
    pub(super) buffered: Option<Box<Chunks>>,
    /// The socket to which received bytes are written directly.
    pub(super) sink: Option<DirectSink>,
    /// Boxed, because it is rarely set but takes up space for the stream's lifetime.
    pub(super) event: Option<Box<StreamEvent>>,
    pub(super) receiver: Option<Waker>,
    pub(super) sender: Option<Waker>,
    /// A relay is running, and has no state that the stream and its socket do not also have.
    pub(super) suspendable: bool,
    queue_state: QueueState,
    /// The driver iteration in which the stream last queued data.
    sent_in: u32,
    /// It then queued at least [`SMALL_SEND`].
    is_bulk: bool,
}

/// A notification other than data, from the driver to a stream's owner.
pub(super) enum StreamEvent {
    Response(Box<Response<()>>),
    /// Never overwrites a response, because the sink is set only after the response was taken.
    SinkError(io::Error),
    /// The tunnel was suspended. The socket must not be used any more.
    Suspended(Attachment),
}

/// A stream's state in the queue for send capacity.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum QueueState {
    #[default]
    NotQueued,
    Waiting,
    /// Woken to send. If other streams use up the capacity first, it returns to the front of the queue.
    Scheduled,
}

/// An application socket that the driver writes to directly, without waking the stream's task.
pub(super) struct DirectSink {
    pub(super) socket: Arc<TcpStream>,
    pub(super) meter: Arc<Meter>,
}

impl StreamData {
    /// The bytes buffered for the application, if any.
    pub(super) fn pending(&self) -> Option<&Chunks> {
        self.buffered
            .as_deref()
            .filter(|buffered| !buffered.is_empty())
    }

    pub(super) fn wake(&mut self) {
        wake(&mut self.receiver);
        wake(&mut self.sender);
    }
}

pub(super) fn wake(stored: &mut Option<Waker>) {
    if let Some(waker) = stored.take() {
        waker.wake();
    }
}

/// Stores the current task's waker.
pub(super) fn register(stored: &mut Option<Waker>, cx: &Context<'_>) {
    match stored {
        Some(waker) => waker.clone_from(cx.waker()),
        None => *stored = Some(cx.waker().clone()),
    }
}

impl TunnelHandle {
    pub(super) fn new(session: Session<StreamData>, out: SendBuffer) -> Self {
        Self(Arc::new(Mutex::new(TunnelCore {
            session,
            out,
            fault: None,
            retired: false,
            aborted: false,
            end_stream_queued: false,
            has_reset: false,
            suspend: None,
            driver: None,
            waiting: VecDeque::new(),
            iteration: 1,
            contenders: 0,
            read_count: 0,
            path: PathMonitor::new(Instant::now()),
        })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, TunnelCore> {
        self.0.lock()
    }

    /// Whether the tunnel can open new streams, ignoring the concurrency limit.
    pub(crate) fn is_open(&self) -> bool {
        let core = self.lock();
        core.fault.is_none() && !core.retired && core.session.may_open()
    }

    /// The peer's SETTINGS_MAX_CONCURRENT_STREAMS.
    pub(crate) fn peer_max_streams(&self) -> usize {
        self.lock().session.peer_max_streams()
    }

    /// Stops opening streams. The tunnel closes after the last one ends.
    pub(crate) fn retire(&self) {
        let mut core = self.lock();
        core.retired = true;
        core.wake_driver();
    }

    /// Terminates the tunnel and all its streams.
    pub(crate) fn abort(&self) {
        let mut core = self.lock();
        core.aborted = true;
        core.wake_driver();
    }

    /// Starts a graceful shutdown with GOAWAY. The tunnel closes after the last stream ends.
    pub(crate) fn drain(&self) {
        let core = &mut *self.lock();
        core.session.drain(&mut core.out);
        core.wake_driver();
    }

    /// Asks the driver to suspend the tunnel. `reply` is dropped if the tunnel closes first.
    pub(crate) fn request_suspend(&self, reply: SuspendReply) {
        let mut core = self.lock();
        if core.fault.is_none() {
            core.suspend = Some(reply);
            core.wake_driver();
        }
    }

    /// Withdraws the request to suspend. Returns false if it is too late.
    pub(crate) fn cancel_suspend(&self) -> bool {
        let mut core = self.lock();
        core.wake_driver();
        core.suspend.take().is_some()
    }

    /// Changes whenever data is received from the peer.
    pub(crate) fn read_count(&self) -> u64 {
        self.lock().read_count
    }

    /// When the network last limited the tunnel.
    pub(crate) fn congested_at(&self) -> Option<Instant> {
        self.lock().path.congested_at
    }

    /// Sends a request.
    pub(super) fn request(&self, request: &Request<()>) -> Result<Slot, TunnelError> {
        let core = &mut *self.lock();
        if let Some(fault) = &core.fault {
            return Err(fault.clone());
        }
        if !core.session.may_open() {
            return Err(TunnelError::new(
                TunnelFault::GoAway { code: 0 },
                "the peer accepts no new streams",
            ));
        }
        let now = Instant::now();
        let slot = core
            .session
            .open(request, StreamData::default(), &mut core.out, now);
        core.wake_driver();
        Ok(slot)
    }
}

impl TunnelCore {
    pub(super) fn register_driver(&mut self, cx: &Context<'_>) {
        register(&mut self.driver, cx);
    }

    pub(super) fn wake_driver(&mut self) {
        // Keep the waker: the driver is woken often and its task never changes.
        if let Some(driver) = &self.driver {
            driver.wake_by_ref();
        }
    }

    /// The error that has ended a stream, if any.
    pub(super) fn stream_error(&mut self, slot: Slot) -> Option<TunnelError> {
        if let Some(cause) = self.session.entry(slot).reset_cause() {
            return Some(match cause {
                ResetCause::Local => TunnelError::closed(),
                ResetCause::Peer { code } => TunnelError::reset(code.into()),
                ResetCause::StreamError { code } => TunnelError::reset(code.into()),
                ResetCause::GoAway { code } => TunnelError::new(
                    TunnelFault::GoAway { code },
                    "the peer sent GOAWAY and did not process the stream",
                ),
            });
        }
        // A stream that is closed in both directions is unaffected by a tunnel failure.
        if self.session.entry(slot).is_closed() {
            return None;
        }
        self.fault.clone()
    }

    /// Whether the peer sent END_STREAM and then RST_STREAM(NO_ERROR) (RFC 9113 §8.1). Such a reset truncates nothing.
    pub(super) fn peer_closed_cleanly(&mut self, slot: Slot) -> bool {
        let entry = self.session.entry(slot);
        entry.receiving() == RecvState::Ended
            && entry.reset_cause() == Some(ResetCause::Peer { code: 0 })
    }

    /// Returns how many bytes a stream may send now. If pending, the task is woken when there may be capacity.
    pub(super) fn poll_capacity(&mut self, slot: Slot, cx: &Context<'_>) -> Poll<usize> {
        let window = self.session.send_capacity(slot);
        let capacity = self.out.capacity().min(window).min(self.quantum());
        let data = &mut self.session.entry(slot).data;
        let is_next = match data.queue_state {
            QueueState::Scheduled => true,
            QueueState::Waiting => false,
            QueueState::NotQueued => {
                self.waiting.is_empty() && (self.contenders <= 1 || data.sent_in != self.iteration)
            }
        };
        if capacity > 0 && is_next {
            data.queue_state = QueueState::NotQueued;
            return Poll::Ready(capacity);
        }

        let ahead = self.out.reserve_capacity().min(window).min(SMALL_SEND);
        if ahead > 0 && !data.is_bulk && data.queue_state == QueueState::NotQueued {
            return Poll::Ready(ahead);
        }
        register(&mut data.sender, cx);
        if window > 0 {
            match std::mem::replace(&mut data.queue_state, QueueState::Waiting) {
                QueueState::NotQueued => self.waiting.push_back(slot),
                QueueState::Scheduled => self.waiting.push_front(slot),
                QueueState::Waiting => {}
            }
        }
        Poll::Pending
    }

    fn quantum(&self) -> usize {
        let share = (ROUND_BYTES / self.contenders.max(1)).min(self.out.limit() / 2);
        share.clamp(*SEND_QUANTUM.start(), *SEND_QUANTUM.end())
    }

    /// Queues up to `max` bytes from `read` and wakes the driver to send them.
    pub(super) fn send(
        &mut self,
        slot: Slot,
        max: usize,
        read: impl FnOnce(&mut [IoSliceMut<'_>]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let count = self.session.send(slot, max, &mut self.out, read)?;
        if count > 0 {
            let data = &mut self.session.entry(slot).data;
            (data.sent_in, data.is_bulk) = (self.iteration, count >= SMALL_SEND);
            self.wake_driver();
        }
        Ok(count)
    }

    pub(super) fn finish(&mut self, slot: Slot) {
        self.session.finish(slot, &mut self.out);
        self.end_stream_queued = true;
        self.wake_driver();
    }

    /// Records that the application has consumed `count` buffered bytes.
    pub(super) fn consume(&mut self, slot: Slot, count: usize) {
        let data = &mut self.session.entry(slot).data;
        let buffered = data.buffered.as_mut().map_or(0, |buffered| {
            buffered.advance(count);
            buffered.len()
        });
        if buffered == 0 && data.sink.is_some() {
            data.buffered = None;
        }
        self.session
            .consume(slot, count, buffered, &mut self.out, Instant::now());
        if self.out.queued() > 0 {
            self.wake_driver();
        }
    }

    /// Ends a driver iteration after its write, and wakes the streams that wait for capacity in FIFO order.
    pub(super) fn end_iteration(&mut self) {
        self.iteration = self.iteration.wrapping_add(1);
        self.contenders = self.waiting.len();
        // Grant only whole quanta: a stream that always got the remainder would fall behind.
        let scheduled = (self.out.capacity() / self.quantum()).min(self.contenders);
        for slot in self.waiting.drain(..scheduled) {
            let data = &mut self.session.entry(slot).data;
            data.queue_state = QueueState::Scheduled;
            wake(&mut data.sender);
        }
        // The woken streams may have nothing to send, and then only the driver can schedule the next ones.
        if scheduled > 0 && !self.waiting.is_empty() {
            self.wake_driver();
        }
    }

    /// Releases a stream, and resets it with `code` if it is still open.
    pub(super) fn release(&mut self, slot: Slot, code: u32) {
        self.session.reset(slot, code, &mut self.out);
        if self.session.entry(slot).data.queue_state == QueueState::Waiting {
            self.waiting.retain(|waiting| *waiting != slot);
        }
        self.session.release(slot);
        self.wake_driver();
    }

    /// Marks the tunnel as failed and wakes all its streams.
    pub(super) fn fail(&mut self, error: TunnelError) {
        self.fault.get_or_insert(error);
        self.suspend = None;
        for (_, data) in self.session.stream_data() {
            data.wake();
        }
    }

    /// Whether this side has yet to respond to the stream's request.
    pub(super) fn needs_response(&mut self, slot: Slot) -> bool {
        let entry = self.session.entry(slot);
        entry.reset_cause().is_none() && entry.sending() == SendState::AwaitingResponse
    }
}
