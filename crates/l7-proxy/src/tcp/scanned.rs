// SPDX-License-Identifier: Apache-2.0
//! TCP relay that must not carry HTTP: on a port whose requests need a token or an authorizer, or on one without a declared
//! protocol, when it starts before the client's first line is complete or follows a cross-namespace route. If that line
//! becomes an HTTP request, the connection is reset before the endpoint has all of it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use hbone::{Meter, PeekedBytes, StopToken};
use l7_rules::detect::first_line::{FirstLine, FirstLineScanner};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::tls_relay;
use crate::downstream::Transport;
use crate::failure::Failure;
use crate::upstream::UpstreamStream;

pub(super) const DENIAL: &str = "an HTTP request began on a connection that is relayed as TCP; declare the port's protocol as HTTP";

/// Relays until both directions have ended or `stop` fires. Any error resets both sides.
pub(super) async fn relay<T: Transport>(
    client: T::Stream,
    upstream: UpstreamStream,
    peeked: PeekedBytes,
    meter: &Meter,
    stop: &StopToken,
) -> Result<(), Failure> {
    let mut upstream = ScannedUpstream {
        stream: upstream,
        scanner: FirstLineScanner::default(),
        scanned_ahead: 0,
    };
    let Err(failure) = tls_relay::relay::<T>(client, &mut upstream, peeked, meter, stop).await
    else {
        return Ok(());
    };

    match &mut upstream.stream {
        UpstreamStream::Tunnel(stream) => stream.reset(),
        // If this fails, the endpoint sees a close instead of a reset.
        UpstreamStream::Plain(socket) => _ = socket.set_zero_linger(),
        UpstreamStream::Tls(_) | UpstreamStream::Linkerd(_) => {}
    }
    match upstream.scanner.feed(&[]) {
        Some(FirstLine::Request) => Err(Failure::Denied(crate::failure::Denial::other(DENIAL))),
        Some(FirstLine::Other) | None => Err(failure),
    }
}

/// An upstream that ends in both directions instead of taking a request line.
struct ScannedUpstream {
    stream: UpstreamStream,
    scanner: FirstLineScanner,
    /// The bytes that are scanned but not written yet. The relay offers them again.
    scanned_ahead: usize,
}

impl AsyncRead for ScannedUpstream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.scanner.feed(&[]) == Some(FirstLine::Request) {
            return Poll::Ready(Err(io::Error::other(DENIAL)));
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for ScannedUpstream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let new = buf.get(self.scanned_ahead..).unwrap_or_default();
        if self.scanner.feed(new) == Some(FirstLine::Request) {
            return Poll::Ready(Err(io::Error::other(DENIAL)));
        }
        self.scanned_ahead += new.len();

        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, buf))?;
        self.scanned_ahead -= written;
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
