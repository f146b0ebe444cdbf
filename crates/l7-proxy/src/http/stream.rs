// SPDX-License-Identifier: Apache-2.0
//! The client stream as hyper sees it. It replays the bytes read during protocol detection, inspects HTTP/1.1 input,
//! and tracks when hyper has nothing buffered, so that an idle connection can be parked.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use hyper::body::{Body, SizeHint};
use l7_rules::validate::InvalidRequest;
use l7_rules::validate::framing::{FramingResult, FramingValidator};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use super::escape::Escaper;
use crate::body;
use crate::request::response_body::ResponseBody;

/// Lingering close: for how long, and how many bytes, to keep reading after the last response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
const LINGER_BYTES: u64 = 1 << 20;

/// How long a request continues after its client has closed its side. A client that has disconnected looks the same as
/// one that half-closes and waits for the response.
const HALF_CLOSE_GRACE: Duration = Duration::from_secs(1);

/// State shared by an HTTP/1.1 stream and its hyper service: queued framing results, and whether it is idle.
#[derive(Default)]
pub(super) struct Http1State {
    results: Mutex<VecDeque<FramingResult>>,
    is_detached: AtomicBool,
    /// Whether an incomplete request has been read.
    has_partial_request: AtomicBool,
    /// Whether that is its head.
    has_partial_head: AtomicBool,
    /// Requests whose response body hyper has not dropped yet.
    in_flight: AtomicUsize,
    /// Requests since hyper took over the stream.
    total_requests: AtomicUsize,
    /// Whether there was a write since the last flush.
    is_unflushed: AtomicBool,
}

/// Limit on queued framing results. hyper's buffer holds fewer request heads than this.
const MAX_QUEUED_HEADS: usize = 4096;

impl Http1State {
    fn push(&self, result: FramingResult) {
        let mut results = self.results.lock();
        match results.len() < MAX_QUEUED_HEADS {
            true => results.push_back(result),
            false => self.detach(),
        }
    }

    /// Takes the framing result for the request that hyper has just parsed; an error if none is queued.
    pub(super) fn pop_result(&self) -> FramingResult {
        let result = self.results.lock().pop_front();
        result.unwrap_or(Err(InvalidRequest::AmbiguousStart))
    }

    /// Stops inspecting the input, for example after a protocol upgrade.
    pub(super) fn detach(&self) {
        self.is_detached.store(true, Ordering::Relaxed);
    }

    /// Counts a request as in flight until the guard is dropped with the response body.
    pub(super) fn begin_request(self: &Arc<Self>) -> InFlightRequest {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        self.total_requests.fetch_add(1, Ordering::Relaxed);
        InFlightRequest(Arc::clone(self))
    }

    /// Returns the request count if the connection waits for nothing but the rest of a request head.
    pub(super) fn partial_head_count(&self) -> Option<usize> {
        let is_waiting = self.has_partial_head.load(Ordering::Relaxed)
            && !self.is_detached.load(Ordering::Relaxed)
            && self.in_flight.load(Ordering::Relaxed) == 0;
        is_waiting.then(|| self.total_requests.load(Ordering::Relaxed))
    }

    /// Returns the request count if the connection is idle, so that hyper's state can be dropped without losing data.
    pub(super) fn idle_count(&self) -> Option<usize> {
        let is_set = |flag: &AtomicBool| flag.load(Ordering::Relaxed);
        let is_busy = is_set(&self.has_partial_request)
            || is_set(&self.is_unflushed)
            || is_set(&self.is_detached);
        let is_busy = is_busy || self.in_flight.load(Ordering::Relaxed) > 0;
        let is_busy = is_busy || !self.results.lock().is_empty();
        (!is_busy).then(|| self.total_requests.load(Ordering::Relaxed))
    }
}

/// The guard of an in-flight request.
pub(super) struct InFlightRequest(Arc<Http1State>);

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A response body that keeps its request in flight until it is dropped.
pub(super) struct TrackedBody<G> {
    pub(super) body: ResponseBody,
    pub(super) _in_flight: G,
}

impl<G: Unpin> Body for TrackedBody<G> {
    type Data = Bytes;
    type Error = body::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> body::PollFrame {
        Pin::new(&mut self.get_mut().body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

pub(super) struct Http1Inspector {
    framing: FramingValidator,
    escaper: Escaper,
    /// Inspected bytes that no longer fitted into the read buffer after escaping.
    escaped: Bytes,
    /// Starts when the client's stream reaches EOF.
    grace: Option<Pin<Box<Sleep>>>,
    state: Arc<Http1State>,
}

impl Http1Inspector {
    pub(super) fn new(state: &Arc<Http1State>, max_head_bytes: usize) -> Self {
        Self {
            framing: FramingValidator::new(max_head_bytes),
            escaper: Escaper::default(),
            escaped: Bytes::new(),
            grace: None,
            state: Arc::clone(state),
        }
    }

    /// Validates the framing of `buf` from `start` on, and escapes the request targets in it.
    fn inspect(&mut self, buf: &mut ReadBuf<'_>, start: usize) {
        if self.state.is_detached.load(Ordering::Relaxed) {
            return;
        }
        let (state, bytes) = (&self.state, &buf.filled()[start..]);
        let mut at = 0;
        while at < bytes.len() {
            let is_head = self.framing.is_in_head();
            if self.framing.is_at_boundary() {
                self.escaper.start_request();
            }
            let consumed = self.framing.step(&bytes[at..], |result| state.push(result));
            if is_head {
                self.escaper.scan(&bytes[at..at + consumed], at);
            }
            at += consumed;
        }
        let is_partial = !self.framing.is_at_boundary();
        state
            .has_partial_request
            .store(is_partial, Ordering::Relaxed);
        let is_in_head = is_partial && self.framing.is_in_head();
        state.has_partial_head.store(is_in_head, Ordering::Relaxed);
        if let Some(escaped) = self.escaper.apply(bytes) {
            self.escaped = escaped;
            buf.set_filled(start);
            move_bytes(&mut self.escaped, buf);
        }
    }

    /// Delays EOF, on which hyper cancels the request, for [`HALF_CLOSE_GRACE`].
    fn poll_eof(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let is_serving = self.state.in_flight.load(Ordering::Relaxed) > 0
            && !self.state.is_detached.load(Ordering::Relaxed);
        if !is_serving || !self.framing.is_at_boundary() {
            return Poll::Ready(());
        }
        let start = || Box::pin(tokio::time::sleep(HALF_CLOSE_GRACE));
        self.grace.get_or_insert_with(start).as_mut().poll(cx)
    }
}

fn move_bytes(from: &mut Bytes, to: &mut ReadBuf<'_>) {
    let count = from.len().min(to.remaining());
    to.put_slice(&from[..count]);
    from.advance(count);
}

/// A stream that first replays bytes that were already read from it.
///
/// If dropped after a shutdown, it does a lingering close: dropping a stream with unread data resets it, and the client
/// might lose the last response. If dropped before, it puts the inner stream into its [`ReturnSlot`].
pub(super) struct RewindStream<S: AsyncRead + Unpin + Send + 'static> {
    prefix: Bytes,
    /// `None` only during drop.
    client: Option<S>,
    is_shut_down: bool,
    /// Set for HTTP/1.1.
    inspector: Option<Http1Inspector>,
    slot: ReturnSlot<S>,
}

/// Receives the unread prefix and the inner stream of a [`RewindStream`] that is dropped without a shutdown.
pub(super) type ReturnSlot<S> = Arc<Mutex<Option<(Bytes, S)>>>;

impl<S: AsyncRead + Unpin + Send + 'static> RewindStream<S> {
    pub(super) fn new(
        prefix: Bytes,
        client: S,
        inspector: Option<Http1Inspector>,
        slot: ReturnSlot<S>,
    ) -> Self {
        Self {
            prefix,
            client: Some(client),
            is_shut_down: false,
            inspector,
            slot,
        }
    }

    fn state(&self) -> Option<&Http1State> {
        self.inspector.as_ref().map(|inspector| &*inspector.state)
    }

    fn client(self: Pin<&mut Self>) -> Pin<&mut S> {
        let client = self.get_mut().client.as_mut();
        Pin::new(client.expect("broken invariant: the stream is present until drop"))
    }
}

impl<S: AsyncRead + Unpin + Send + 'static> Drop for RewindStream<S> {
    fn drop(&mut self) {
        match self.client.take() {
            Some(client) if self.is_shut_down => drop(tokio::spawn(linger(client))),
            Some(client) => *self.slot.lock() = Some((std::mem::take(&mut self.prefix), client)),
            None => {}
        }
    }
}

/// Discards input until EOF, for at most [`LINGER_TIMEOUT`] and [`LINGER_BYTES`].
pub(crate) async fn linger(client: impl AsyncRead + Unpin) {
    let (mut rest, mut sink) = (client.take(LINGER_BYTES), tokio::io::sink());
    let reading = tokio::io::copy(&mut rest, &mut sink);
    // The stream is dropped next, so the result does not matter.
    let _ = tokio::time::timeout(LINGER_TIMEOUT, reading).await;
}

impl<S: AsyncRead + Unpin + Send + 'static> AsyncRead for RewindStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(inspector) = &mut self.inspector
            && !inspector.escaped.is_empty()
        {
            move_bytes(&mut inspector.escaped, buf);
            return Poll::Ready(Ok(()));
        }
        let before = buf.filled().len();
        if self.prefix.is_empty() {
            ready!(self.as_mut().client().poll_read(cx, buf))?;
        } else {
            move_bytes(&mut self.prefix, buf);
        }
        match &mut self.inspector {
            Some(inspector) if buf.filled().len() == before => ready!(inspector.poll_eof(cx)),
            Some(inspector) => inspector.inspect(buf, before),
            None => {}
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> AsyncWrite for RewindStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(state) = self.state() {
            state.is_unflushed.store(true, Ordering::Relaxed);
        }
        self.client().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Some(state) = self.state() {
            state.is_unflushed.store(true, Ordering::Relaxed);
        }
        self.client().poll_write_vectored(cx, slices)
    }

    /// Unless this is true, hyper copies each body into its write buffer.
    fn is_write_vectored(&self) -> bool {
        self.client.as_ref().is_some_and(S::is_write_vectored)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.as_mut().client().poll_flush(cx))?;
        if let Some(state) = self.state() {
            state.is_unflushed.store(false, Ordering::Relaxed);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_shut_down = true;
        self.client().poll_shutdown(cx)
    }
}
