// SPDX-License-Identifier: Apache-2.0
//! I/O adapter between h2 and TLS. Coalesces the writes of one driver poll and counts reads for the keepalive.
//!
//! h2 flushes after every frame of more than a few hundred bytes, which would cost a TLS record and a system call each.
//! Here small writes are buffered, and flushes deferred, until the driver calls [`TunnelIo::poll_drain`] at the end of
//! its poll. No timer is involved, and large writes pass through.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Writes of at least this size are not buffered: the copy would cost more than the record.
const PASS_THROUGH_SIZE: usize = 8 * 1024;

/// The buffer is written out once it fills a TLS record.
const FLUSH_THRESHOLD: usize = 16 * 1024;

/// Maximum buffer capacity that an idle tunnel retains.
const RETAINED_CAPACITY: usize = 2 * 1024;

/// Shared by h2, which reads and writes, and the tunnel's driver, which flushes.
pub(crate) struct TunnelIo<T> {
    inner: Arc<Mutex<Inner<T>>>,
    reads: ReadCounter,
}

/// Counts the reads that returned data. A change shows that the peer is alive.
#[derive(Clone, Default)]
pub(crate) struct ReadCounter(Arc<AtomicU64>);

impl ReadCounter {
    pub(crate) fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

struct Inner<T> {
    io: T,
    buffer: Vec<u8>,
    /// Bytes of `buffer` that are already written.
    written: usize,
    /// Whether flushes are deferred to the driver.
    coalescing: bool,
}

impl<T> Clone for TunnelIo<T> {
    fn clone(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
            reads: self.reads.clone(),
        }
    }
}

impl<T> TunnelIo<T> {
    pub(crate) fn new(io: T) -> Self {
        Self {
            inner: Arc::new(Mutex::new(Inner {
                io,
                buffer: Vec::new(),
                written: 0,
                coalescing: false,
            })),
            reads: ReadCounter::default(),
        }
    }

    /// Enables write coalescing. From now on the driver must call [`Self::poll_drain`].
    pub(crate) fn enable_coalescing(&self) {
        self.inner.lock().coalescing = true;
    }

    pub(crate) fn reads(&self) -> ReadCounter {
        self.reads.clone()
    }
}

impl<T: AsyncWrite + Unpin> TunnelIo<T> {
    /// Writes and flushes the buffered bytes.
    pub(crate) fn poll_drain(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let inner = &mut *self.inner.lock();
        ready!(inner.poll_write_buffer(cx))?;
        Pin::new(&mut inner.io).poll_flush(cx)
    }
}

impl<T: AsyncWrite + Unpin> Inner<T> {
    fn poll_write_buffer(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.written < self.buffer.len() {
            let rest = &self.buffer[self.written..];
            match ready!(Pin::new(&mut self.io).poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.written += written,
            }
        }
        self.written = 0;
        if self.buffer.capacity() > RETAINED_CAPACITY {
            self.buffer = Vec::new();
        } else {
            self.buffer.clear();
        }
        Poll::Ready(Ok(()))
    }

    fn poll_write_parts(
        &mut self,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let total: usize = parts.iter().map(|part| part.len()).sum();
        if !self.coalescing || total >= PASS_THROUGH_SIZE || self.buffer.len() >= FLUSH_THRESHOLD {
            ready!(self.poll_write_buffer(cx))?;
            if !self.coalescing || total >= PASS_THROUGH_SIZE {
                return Pin::new(&mut self.io).poll_write_vectored(cx, parts);
            }
        }
        for part in parts {
            self.buffer.extend_from_slice(part);
        }
        Poll::Ready(Ok(total))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for TunnelIo<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let inner = &mut *self.inner.lock();
        let before = buf.filled().len();
        let result = Pin::new(&mut inner.io).poll_read(cx, buf);
        if buf.filled().len() > before {
            self.reads.increment();
        }
        result
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for TunnelIo<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.inner.lock().poll_write_parts(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.inner.lock().poll_write_parts(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.inner.lock().coalescing {
            return Poll::Ready(Ok(()));
        }
        self.poll_drain(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let inner = &mut *self.inner.lock();
        ready!(inner.poll_write_buffer(cx))?;
        Pin::new(&mut inner.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn small_writes_are_coalesced_until_drained() {
        let (near, mut far) = tokio::io::duplex(1 << 20);
        let mut io = TunnelIo::new(near);
        io.enable_coalescing();
        io.write_all(b"one ").await.unwrap();
        io.flush().await.unwrap();
        io.write_all(b"two").await.unwrap();
        let mut received = [0; 16];
        let early = futures_util::poll!(std::pin::pin!(far.read(&mut received)));
        assert!(early.is_pending(), "nothing is sent before the drain");
        std::future::poll_fn(|cx| io.poll_drain(cx)).await.unwrap();
        assert_eq!(far.read(&mut received).await.unwrap(), 7);
    }

    #[tokio::test]
    async fn order_is_kept_between_small_and_large_writes() {
        let (near, mut far) = tokio::io::duplex(1 << 20);
        let mut io = TunnelIo::new(near);
        io.enable_coalescing();
        let mut expected = Vec::new();
        for (round, size) in [1, 20_000, 7, 9_000, 300, 8 * 1024 - 1]
            .into_iter()
            .cycle()
            .take(60)
            .enumerate()
        {
            let part = vec![round as u8; size];
            io.write_all(&part).await.unwrap();
            expected.extend_from_slice(&part);
        }
        io.shutdown().await.unwrap();
        let mut received = Vec::new();
        far.read_to_end(&mut received).await.unwrap();
        assert!(received == expected);
    }

    #[tokio::test]
    async fn idle_tunnel_retains_no_large_buffer() {
        let (near, _far) = tokio::io::duplex(1 << 20);
        let mut io = TunnelIo::new(near);
        io.enable_coalescing();
        io.write_all(&[1; PASS_THROUGH_SIZE - 1]).await.unwrap();
        std::future::poll_fn(|cx| io.poll_drain(cx)).await.unwrap();
        assert!(io.inner.lock().buffer.capacity() <= RETAINED_CAPACITY);
    }
}
