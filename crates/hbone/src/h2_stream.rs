// SPDX-License-Identifier: Apache-2.0
//! A stream of the h2 engine: its two halves, with flow control, as `AsyncRead` and `AsyncWrite`.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::{RecvStream, SendStream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::chunks::Chunks;
use crate::error::TunnelError;
use crate::role::Role;
use crate::signals::TunnelSignals;

/// Maximum bytes accepted by one `poll_write`.
const MAX_WRITE_SIZE: usize = 256 * 1024;

/// A stream of the h2 library.
pub(crate) struct H2Stream {
    pub(crate) transmit: SendHalf,
    pub(crate) receive: RecvHalf,
    /// Reports flushes and a revocation of the peer's certificate.
    pub(crate) signals: TunnelSignals,
}

/// The sending half.
pub(crate) struct SendHalf {
    stream: SendStream<Bytes>,
    role: Role,
    finished: bool,
}

impl SendHalf {
    pub(crate) fn new(stream: SendStream<Bytes>, role: Role) -> Self {
        Self {
            stream,
            role,
            finished: false,
        }
    }

    /// Returns how many of `wanted` bytes the flow-control windows and the send buffer allow.
    pub(crate) fn poll_capacity(
        &mut self,
        cx: &mut Context<'_>,
        wanted: usize,
    ) -> Poll<Result<usize, TunnelError>> {
        self.stream.reserve_capacity(wanted);
        loop {
            match self.stream.capacity() {
                0 => {}
                capacity => return Poll::Ready(Ok(capacity.min(wanted))),
            }
            match ready!(self.stream.poll_capacity(cx)) {
                Some(Ok(_)) => {}
                Some(Err(error)) => return Poll::Ready(Err(error.into())),
                None => return Poll::Ready(Err(self.close_reason(cx))),
            }
        }
    }

    /// Sends bytes within the capacity that [`poll_capacity`](Self::poll_capacity) returned.
    pub(crate) fn send(&mut self, bytes: Bytes, cx: &mut Context<'_>) -> Result<(), TunnelError> {
        self.stream
            .send_data(bytes, false)
            .map_err(|_| self.close_reason(cx))
    }

    /// Sends END_STREAM.
    pub(crate) fn finish(&mut self, cx: &mut Context<'_>) -> Result<(), TunnelError> {
        self.finished = true;
        self.stream
            .send_data(Bytes::new(), true)
            .map_err(|_| self.close_reason(cx))
    }

    /// Sends RST_STREAM. Data that is still queued is dropped.
    pub(crate) fn reset(&mut self) {
        self.stream.send_reset(self.role.reset_reason());
    }

    /// Waits for the peer to reset the stream, or for the tunnel to fail.
    pub(crate) fn poll_error(&mut self, cx: &mut Context<'_>) -> Poll<TunnelError> {
        self.stream.poll_reset(cx).map(|result| match result {
            Ok(reason) => TunnelError::reset(reason),
            Err(error) => error.into(),
        })
    }

    /// Finds the cause of a failed send: h2 reports only "not open" after a reset or a tunnel failure.
    fn close_reason(&mut self, cx: &mut Context<'_>) -> TunnelError {
        match self.poll_error(cx) {
            Poll::Ready(error) => error,
            Poll::Pending => TunnelError::closed(),
        }
    }
}

/// The receiving half and its buffered data.
pub(crate) struct RecvHalf {
    stream: RecvStream,
    pub(crate) chunks: Chunks,
    ended: bool,
}

/// Whether a receiving half may yield more data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecvStatus {
    /// More may arrive; the task will be woken.
    Open,
    /// END_STREAM was received, so only the buffered data remains.
    Ended,
}

impl RecvHalf {
    pub(crate) fn new(stream: RecvStream) -> Self {
        Self {
            stream,
            chunks: Chunks::default(),
            ended: false,
        }
    }

    /// Moves all received data from h2 into `chunks`. No credit is granted, so the stream window bounds the buffer.
    pub(crate) fn fill(&mut self, cx: &mut Context<'_>) -> Result<RecvStatus, TunnelError> {
        while !self.ended {
            match self.stream.poll_data(cx) {
                Poll::Ready(Some(Ok(bytes))) => self.chunks.push(bytes),
                Poll::Ready(Some(Err(error))) => return Err(error.into()),
                Poll::Ready(None) => self.ended = true,
                Poll::Pending => return Ok(RecvStatus::Open),
            }
        }
        Ok(RecvStatus::Ended)
    }

    /// Discards `count` buffered bytes that the application has consumed, and grants the peer that much credit.
    pub(crate) fn consume(&mut self, count: usize) {
        self.chunks.advance(count);
        // An error means that the stream is already closed and needs no credit.
        let _ = self.stream.flow_control().release_capacity(count);
    }
}

impl AsyncRead for H2Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let receive = &mut self.get_mut().receive;
        let status = receive.fill(cx);
        if !receive.chunks.is_empty() {
            while buf.remaining() > 0 && !receive.chunks.is_empty() {
                let front = receive.chunks.front();
                let count = front.len().min(buf.remaining());
                buf.put_slice(&front[..count]);
                receive.consume(count);
            }
            return Poll::Ready(Ok(()));
        }
        match status {
            Ok(RecvStatus::Ended) => Poll::Ready(Ok(())),
            Ok(RecvStatus::Open) => Poll::Pending,
            Err(error) => Poll::Ready(Err(error.into_io())),
        }
    }
}

impl AsyncWrite for H2Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        if buf.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let transmit = &mut self.get_mut().transmit;
        let capacity = ready!(transmit.poll_capacity(cx, buf.len().min(MAX_WRITE_SIZE)))
            .map_err(TunnelError::into_io)?;
        transmit
            .send(Bytes::copy_from_slice(&buf[..capacity]), cx)
            .map_err(TunnelError::into_io)?;
        Poll::Ready(Ok(capacity))
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let transmit = &mut self.get_mut().transmit;
        if transmit.finished {
            return Poll::Ready(Ok(()));
        }
        Poll::Ready(transmit.finish(cx).map_err(TunnelError::into_io))
    }
}
