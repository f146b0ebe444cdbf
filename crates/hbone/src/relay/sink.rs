// SPDX-License-Identifier: Apache-2.0
//! Destinations for bytes read from a socket: an h2 stream or another socket.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::AsyncWrite;
use tokio::net::TcpStream;
use tokio::net::tcp::WriteHalf;

use super::SideError;
use super::reader::RelayBuffer;
use crate::h2_stream::SendHalf;

pub(crate) trait Sink {
    /// Sends some of the buffered bytes and returns how many.
    fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut RelayBuffer,
    ) -> Poll<Result<usize, SideError>>;

    /// Ends the direction, with END_STREAM or FIN.
    fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), SideError>>;

    /// Ready when this side was reset. For use once it is no longer being read.
    fn poll_error(&mut self, cx: &mut Context<'_>) -> Poll<SideError>;

    /// The socket to splice to, or `None` if the bytes need framing.
    fn socket(&self) -> Option<&TcpStream>;
}

pub(crate) struct TunnelSink<'s>(pub(crate) &'s mut SendHalf);

impl Sink for TunnelSink<'_> {
    fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut RelayBuffer,
    ) -> Poll<Result<usize, SideError>> {
        let capacity = ready!(self.0.poll_capacity(cx, buffer.len()))?;
        self.0.send(buffer.take(capacity), cx)?;
        Poll::Ready(Ok(capacity))
    }

    fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), SideError>> {
        Poll::Ready(self.0.finish(cx).map_err(SideError::from))
    }

    fn poll_error(&mut self, cx: &mut Context<'_>) -> Poll<SideError> {
        self.0.poll_error(cx).map(SideError::from)
    }

    fn socket(&self) -> Option<&TcpStream> {
        None
    }
}

pub(crate) struct TcpSink<'s>(pub(crate) WriteHalf<'s>);

impl Sink for TcpSink<'_> {
    fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut RelayBuffer,
    ) -> Poll<Result<usize, SideError>> {
        match ready!(Pin::new(&mut self.0).poll_write(cx, buffer.as_slice()))? {
            0 => Poll::Ready(Err(io::Error::from(io::ErrorKind::WriteZero).into())),
            written => {
                buffer.advance(written);
                Poll::Ready(Ok(written))
            }
        }
    }

    fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), SideError>> {
        poll_fin(&mut self.0, cx).map_err(SideError::from)
    }

    /// The other direction reads this socket, and keeps watching it after EOF.
    fn poll_error(&mut self, _cx: &mut Context<'_>) -> Poll<SideError> {
        Poll::Pending
    }

    fn socket(&self) -> Option<&TcpStream> {
        Some(self.0.as_ref())
    }
}

/// Sends FIN. A disconnected socket needs none; the read side reports its error.
pub(super) fn poll_fin(half: &mut WriteHalf<'_>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
    match ready!(Pin::new(half).poll_shutdown(cx)) {
        Err(error) if error.kind() != io::ErrorKind::NotConnected => Poll::Ready(Err(error)),
        _ => Poll::Ready(Ok(())),
    }
}
