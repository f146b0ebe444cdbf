// SPDX-License-Identifier: Apache-2.0
//! Sends the HTTP/2 frames of several responses with one system call, in one TLS record.
//!
//! h2 flushes after each large DATA frame. This stream collects them instead, and has its task polled again after the other tasks
//! that are ready. h2 starts each poll with a read, and that sends the frames.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// With this much collected, a write waits until it is sent.
const BATCH_BYTES: usize = 64 << 10;

pub(super) struct Batched<S> {
    inner: S,
    /// An idle connection holds no buffer.
    unsent: BytesMut,
    needs_flush: bool,
}

impl<S: AsyncWrite + Unpin> Batched<S> {
    pub(super) fn new(inner: S) -> Self {
        Self {
            inner,
            unsent: BytesMut::new(),
            needs_flush: false,
        }
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.inner).poll_write(cx, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.unsent.advance(count),
            }
        }
        self.unsent = BytesMut::new();
        ready!(Pin::new(&mut self.inner).poll_flush(cx))?;
        self.needs_flush = false;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Batched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.needs_flush {
            // A client that reads slowly may still send. The task is woken when more can be written.
            let _is_sent = self.poll_send(cx)?;
        }
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Batched<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.unsent.len() >= BATCH_BYTES {
            ready!(self.poll_send(cx))?;
        }
        if self.unsent.is_empty() {
            cx.waker().wake_by_ref();
        }
        self.needs_flush = true;

        let count = slices.iter().map(|slice| slice.len()).sum();
        self.unsent.reserve(count);
        for slice in slices {
            self.unsent.extend_from_slice(slice);
        }
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn a_read_or_a_shutdown_sends_what_was_written() -> io::Result<()> {
        let (mut client, server) = duplex(1024);
        let mut server = Batched::new(server);
        server.write_all(b"a").await?;
        server.flush().await?;
        server.write_all(b"b").await?;
        assert!(client.read_u8().now_or_never().is_none());

        assert!(server.read_u8().now_or_never().is_none());
        assert_eq!(client.read_u16().await?.to_be_bytes(), *b"ab");

        server.write_all(b"c").await?;
        server.shutdown().await?;
        let mut rest = Vec::new();
        client.read_to_end(&mut rest).await?;
        assert_eq!(rest, b"c");
        Ok(())
    }

    #[tokio::test]
    async fn a_client_that_does_not_read_stops_writes_but_not_reads() -> io::Result<()> {
        let (mut client, server) = duplex(1024);
        let mut server = Batched::new(server);
        let write = |_: &usize| server.write_all(&[0; 1024]).now_or_never().is_some();
        let written = (0..1000).take_while(write).count();
        assert!((64..=66).contains(&written), "{written} KiB");

        client.write_u8(7).await?;
        assert_eq!(server.read_u8().await?, 7);
        Ok(())
    }
}
