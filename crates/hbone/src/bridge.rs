// SPDX-License-Identifier: Apache-2.0
//! Lets a connection with double HBONE move to another process.
//!
//! Only a tunnel on a socket can be suspended, and only if each of its streams is relayed to a socket. So when an inner
//! tunnel is suspended, a pair of Unix sockets is put between it and its outer stream, and both tunnels then move like any
//! other. Until then the inner tunnel uses the stream directly, at no cost.
//!
//! ```text
//!  inner tunnel ── socket ═ socket ── bridge ── outer stream
//! ```

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::Either;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::engine::driver::Transport;
use crate::handover::TunnelRegistry;
use crate::meter::Meter;
use crate::relay::RelayEnd;
use crate::stream::Stream;

/// What an inner tunnel runs over: its outer stream, or the socket that leads to it.
pub(crate) struct InnerTransport {
    io: Either<Stream, TcpStream>,
    registry: TunnelRegistry,
}

impl InnerTransport {
    pub(crate) fn new(outer: Stream, registry: TunnelRegistry) -> Self {
        Self {
            io: Either::Left(outer),
            registry,
        }
    }
}

impl Transport for InnerTransport {
    fn duplicate_socket(&mut self) -> io::Result<OwnedFd> {
        if let Either::Right(socket) = &self.io {
            return socket.as_fd().try_clone_to_owned();
        }
        let (own, other) = UnixStream::pair()?;
        let (own, other) = (as_stream_socket(own)?, as_stream_socket(other)?);
        let duplicate = own.as_fd().try_clone_to_owned()?;
        if let Either::Left(outer) = std::mem::replace(&mut self.io, Either::Right(own)) {
            spawn(outer, other, &self.registry);
        }
        Ok(duplicate)
    }
}

/// Drivers and relays take a [`TcpStream`], but need only a stream socket. A TCP connection over loopback would end with the
/// network namespace of the old pod.
fn as_stream_socket(socket: UnixStream) -> io::Result<TcpStream> {
    socket.set_nonblocking(true)?;
    TcpStream::from_std(OwnedFd::from(socket).into())
}

/// Relays an outer stream to the socket of its inner tunnel, until either ends or the outer tunnel is suspended.
pub(crate) fn spawn(outer: Stream, socket: TcpStream, registry: &TunnelRegistry) {
    let (relay, counted) = (
        outer.relay_to(socket, &Arc::new(Meter::new())),
        registry.count_bridge(),
    );
    tokio::spawn(async move {
        let end = relay.await.end;
        drop(counted);
        if let RelayEnd::Suspended(attachment) = end {
            attachment.set_bridge();
        }
    });
}

impl AsyncRead for InnerTransport {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut self.io {
            Either::Left(stream) => Pin::new(stream).poll_read(cx, buffer),
            Either::Right(socket) => Pin::new(socket).poll_read(cx, buffer),
        }
    }
}

impl InnerTransport {
    fn writer(&mut self) -> Pin<&mut (dyn AsyncWrite + Unpin)> {
        match &mut self.io {
            Either::Left(stream) => Pin::new(stream),
            Either::Right(socket) => Pin::new(socket),
        }
    }
}

impl AsyncWrite for InnerTransport {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_shutdown(cx)
    }
}
