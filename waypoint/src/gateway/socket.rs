// SPDX-License-Identifier: Apache-2.0
//! A client's socket. It replays the bytes that were inspected, and can be closed from outside, whichever task has it
//! by then.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

/// The size of one read while the first bytes are inspected.
const INSPECT_BYTES: usize = 4 << 10;

/// rustls reads 4 KiB at a time. While such reads come back full, this much is read ahead to save system calls.
const READ_AHEAD_BYTES: usize = 64 << 10;

/// Dropping it makes the socket's reads and writes fail. Its `closed` completes when the socket is dropped.
pub(super) type SocketHandle = oneshot::Sender<()>;

/// Whether a socket has moved bytes since the last check. A flag, so that reads and writes need no clock.
#[derive(Clone, Default)]
pub(super) struct Activity(Arc<AtomicBool>);

impl Activity {
    fn record(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Completes once no byte has moved for `limit`, or at most a quarter longer.
    pub(super) async fn absent_for(&self, limit: Duration) {
        const CHECKS: u32 = 4;
        let mut quiet = 0;
        while quiet < CHECKS {
            tokio::time::sleep(limit / CHECKS).await;
            quiet = match self.0.swap(false, Ordering::Relaxed) {
                true => 0,
                false => quiet + 1,
            };
        }
    }
}

pub(super) struct ClientSocket {
    stream: TcpStream,
    /// Read from the stream and not yet delivered. An idle connection holds no buffer.
    unread: BytesMut,
    reads: Reads,
    /// `None` once the handle was dropped.
    handle: Option<oneshot::Receiver<()>>,
    resets_on_drop: bool,
    activity: Activity,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reads {
    Direct,
    /// Direct, until one fills its buffer.
    Adaptive,
    Ahead,
}

impl ClientSocket {
    pub(super) fn new(stream: TcpStream) -> (Self, SocketHandle) {
        let (handle, receiver) = oneshot::channel();
        let socket = Self {
            stream,
            unread: BytesMut::new(),
            reads: Reads::Direct,
            handle: Some(receiver),
            resets_on_drop: false,
            activity: Activity::default(),
        };
        (socket, handle)
    }

    pub(super) fn activity(&self) -> Activity {
        self.activity.clone()
    }

    /// The bytes that the next reads will return.
    pub(super) fn inspected(&self) -> &[u8] {
        &self.unread
    }

    /// Appends to [`Self::inspected`]. Returns false if the client has closed or reset the connection.
    pub(super) async fn inspect_more(&mut self) -> bool {
        if self.stream.readable().await.is_err() {
            return false;
        }
        self.unread.reserve(INSPECT_BYTES);
        matches!(self.stream.read_buf(&mut self.unread).await, Ok(1..))
    }

    /// Discards inspected bytes.
    pub(super) fn consume(&mut self, count: usize) {
        self.unread.advance(count);
        if self.unread.is_empty() {
            self.unread = BytesMut::new();
        }
    }

    /// For a reader with a small buffer.
    pub(super) fn enable_read_ahead(&mut self) {
        self.reads = Reads::Adaptive;
    }

    /// Dropping the socket before a shutdown sends RST, so that the client does not take a failed relay for a complete one.
    pub(super) fn reset_unless_shut_down(&mut self) {
        self.resets_on_drop = true;
    }

    fn check_handle(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.handle
            .take_if(|handle| Pin::new(handle).poll(cx).is_ready());
        match self.handle {
            Some(_) => Ok(()),
            None => Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "closed by the gateway",
            )),
        }
    }

    fn poll_read_ahead(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.stream.poll_read_ready(cx))?;
        let mut buffer = BytesMut::with_capacity(READ_AHEAD_BYTES);
        let count = ready!(pin!(self.stream.read_buf(&mut buffer)).poll(cx))?;
        if count < INSPECT_BYTES {
            self.reads = Reads::Adaptive;
        }
        self.unread = buffer;
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for ClientSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_handle(cx)?;
        if this.unread.is_empty() {
            if this.reads != Reads::Ahead {
                ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
                this.activity.record();
                if this.reads == Reads::Adaptive && buf.remaining() == 0 {
                    this.reads = Reads::Ahead;
                }
                return Poll::Ready(Ok(()));
            }
            ready!(this.poll_read_ahead(cx))?;
        }
        let count = this.unread.len().min(buf.remaining());
        buf.put_slice(&this.unread[..count]);
        this.consume(count);
        this.activity.record();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_handle(cx)?;
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, buf));
        self.activity.record();
        Poll::Ready(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_handle(cx)?;
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, bufs));
        self.activity.record();
        Poll::Ready(written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_handle(cx)?;
        self.resets_on_drop = false;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl Drop for ClientSocket {
    fn drop(&mut self) {
        if self.resets_on_drop {
            // An error means that the connection is already gone.
            let _ = self.stream.set_zero_linger();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn activity_restarts_the_inactivity_timeout() {
        let (activity, start) = (Activity::default(), Instant::now());
        tokio::join!(activity.absent_for(Duration::from_secs(40)), async {
            for _ in 0..3 {
                sleep(Duration::from_secs(35)).await;
                activity.record();
            }
        });
        assert_eq!(start.elapsed().as_secs(), 150);
    }

    #[tokio::test]
    async fn bytes_in_either_direction_are_activity_and_waiting_is_not() -> io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let mut client = TcpStream::connect(listener.local_addr()?).await?;
        let (mut socket, _handle) = ClientSocket::new(listener.accept().await?.0);
        let activity = socket.activity();
        let was_active = || activity.0.swap(false, Ordering::Relaxed);
        assert!(socket.read_u8().now_or_never().is_none() && !was_active());
        socket.write_u8(1).await?;
        assert!(was_active());
        assert_eq!(socket.write_vectored(&[IoSlice::new(b"x")]).await?, 1);
        assert!(was_active());
        socket.enable_read_ahead();
        client.write_all(b"ab").await?;
        // The first read is direct, and the second reads ahead.
        for expected in *b"ab" {
            assert_eq!(socket.read_u8().await?, expected);
            assert!(was_active());
        }
        Ok(())
    }
}
