// SPDX-License-Identifier: Apache-2.0
//! The body of a received HTTP/2 message. A task moves its frames out of h2 as they arrive, and joins the small ones, such
//! as the messages of a gRPC stream. The window reopens only for the bytes that the reader takes.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use h2::RecvStream;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use super::PollFrame;

/// Smaller frames are copied, and joined up to this size. Each would keep one of h2's read buffers allocated.
const JOINED_BYTES: usize = 8 << 10;

/// The default is an empty body.
#[derive(Default)]
pub(crate) struct Http2Body {
    buffer: Option<Arc<Mutex<ReceiveBuffer>>>,
    /// What is left of the declared length.
    remaining: Option<u64>,
    /// Not needed if the whole body has arrived with its headers.
    _receiver: Option<AbortOnDropHandle<()>>,
    on_first_read: Option<oneshot::Sender<()>>,
}

struct ReceiveBuffer {
    stream: RecvStream,
    chunks: VecDeque<Bytes>,
    /// Small frames that follow `chunks`.
    joined: Vec<u8>,
    /// The trailers or the error that follow the data.
    last: Option<Result<Frame<Bytes>, h2::Error>>,
    has_ended: bool,
    reader: Option<Waker>,
}

impl Http2Body {
    pub(crate) fn new(stream: RecvStream, length: Option<u64>) -> Self {
        if stream.is_end_stream() {
            return Self::default();
        }

        let mut buffer = ReceiveBuffer {
            stream,
            chunks: VecDeque::new(),
            joined: Vec::new(),
            last: None,
            has_ended: false,
            reader: None,
        };
        let has_ended = buffer
            .poll_fill(&mut Context::from_waker(Waker::noop()))
            .is_ready();
        let buffer = Arc::new(Mutex::new(buffer));
        Self {
            _receiver: (!has_ended).then(|| spawn_receiver(&buffer)),
            buffer: Some(buffer),
            remaining: length,
            on_first_read: None,
        }
    }

    /// Tells when the body is first read.
    pub(crate) fn first_read(&mut self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.on_first_read = Some(sender);
        receiver
    }
}

fn spawn_receiver(buffer: &Arc<Mutex<ReceiveBuffer>>) -> AbortOnDropHandle<()> {
    let buffer = Arc::downgrade(buffer);
    AbortOnDropHandle::new(tokio::spawn(poll_fn(move |cx| {
        let Some(buffer) = buffer.upgrade() else {
            return Poll::Ready(());
        };
        let mut buffer = buffer.lock();
        let filled = buffer.poll_fill(cx);
        if (buffer.has_ended || buffer.has_data())
            && let Some(reader) = buffer.reader.take()
        {
            reader.wake();
        }
        filled
    })))
}

impl ReceiveBuffer {
    /// Takes all that has arrived. Ready once the stream has ended.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.last = loop {
            match ready!(self.stream.poll_data(cx)) {
                Some(Ok(data)) => self.push(data),
                Some(Err(error)) => break Some(Err(error)),
                None => {
                    let trailers = ready!(self.stream.poll_trailers(cx)).transpose();
                    break trailers.map(|trailers| trailers.map(Frame::trailers));
                }
            }
        };
        self.has_ended = true;
        Poll::Ready(())
    }

    fn push(&mut self, data: Bytes) {
        if data.len() >= JOINED_BYTES {
            self.end_chunk();
            return self.chunks.push_back(data);
        }
        self.joined.extend_from_slice(&data);
        if self.joined.len() >= JOINED_BYTES {
            self.joined.shrink_to_fit();
            self.end_chunk();
        }
    }

    fn end_chunk(&mut self) {
        let joined = self.take_joined();
        self.chunks.extend(joined);
    }

    fn take_joined(&mut self) -> Option<Bytes> {
        (!self.joined.is_empty()).then(|| std::mem::take(&mut self.joined).into())
    }

    fn has_data(&self) -> bool {
        !self.chunks.is_empty() || !self.joined.is_empty()
    }

    fn reopen_window(&mut self, bytes: usize) {
        // It fails only if h2 has reclaimed the window of a closed stream.
        let _ = self.stream.flow_control().release_capacity(bytes);
    }
}

impl Drop for ReceiveBuffer {
    /// The unread bytes also count against the connection's window.
    fn drop(&mut self) {
        if self.has_data() {
            let unread: usize = self.chunks.iter().map(Bytes::len).sum();
            self.reopen_window(unread + self.joined.len());
        }
    }
}

impl Body for Http2Body {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PollFrame<h2::Error> {
        let this = self.get_mut();
        let Some(buffer) = &this.buffer else {
            return Poll::Ready(None);
        };
        if let Some(sender) = this.on_first_read.take() {
            // The response may have begun.
            let _ = sender.send(());
        }
        let mut buffer = buffer.lock();
        if let Some(data) = buffer.chunks.pop_front().or_else(|| buffer.take_joined()) {
            buffer.reopen_window(data.len());
            this.remaining = this
                .remaining
                .map(|bytes| bytes.saturating_sub(data.len() as u64));
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        if buffer.has_ended {
            return Poll::Ready(buffer.last.take());
        }
        buffer.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn is_end_stream(&self) -> bool {
        self.buffer.as_ref().is_none_or(|buffer| {
            let buffer = buffer.lock();
            buffer.has_ended && !buffer.has_data() && buffer.last.is_none()
        })
    }

    fn size_hint(&self) -> SizeHint {
        match self.buffer {
            Some(_) => self
                .remaining
                .map_or_else(SizeHint::default, SizeHint::with_exact),
            None => SizeHint::with_exact(0),
        }
    }
}
