// SPDX-License-Identifier: Apache-2.0
//! The upstream side of the proxy: the byte stream to an endpoint, TLS origination and the HTTP connection pool.

pub(crate) mod pool;
pub(crate) mod tls;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hbone::Stream;
use l7_rules::attributes::{TlsSession, UpstreamSocket};
use proxy_core::telemetry::WorkloadLabels;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

/// The byte stream to an endpoint.
pub(crate) enum UpstreamStream {
    Tunnel(Stream),
    Plain(TcpStream),
    /// TLS that the waypoint originated.
    Tls(Box<TlsStream<Self>>),
    Linkerd(Box<linkerd_bridge::Stream>),
}

/// A new connection to an endpoint.
pub(crate) struct Connected {
    pub stream: UpstreamStream,
    /// The peer that answered behind a network gateway.
    pub behind_gateway: Option<Arc<WorkloadLabels>>,
    /// Set if the proxy has originated TLS.
    pub tls: Option<Arc<TlsSession>>,
}

impl Connected {
    /// `None` for a tunnel, of which attributes show only the identities.
    pub(crate) fn socket(&self) -> Option<Arc<UpstreamSocket>> {
        let transport = match &self.stream {
            UpstreamStream::Tls(stream) => stream.get_ref().0,
            UpstreamStream::Plain(_) => &self.stream,
            UpstreamStream::Tunnel(_) | UpstreamStream::Linkerd(_) => return None,
        };
        let local_address = match transport {
            UpstreamStream::Plain(socket) => socket.local_addr().ok(),
            _ => None,
        };
        Some(Arc::new(UpstreamSocket {
            local_address,
            tls: self.tls.clone(),
        }))
    }
}

impl From<UpstreamStream> for Connected {
    fn from(stream: UpstreamStream) -> Self {
        Self {
            stream,
            behind_gateway: None,
            tls: None,
        }
    }
}

impl AsyncRead for UpstreamStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tunnel(stream) => Pin::new(stream).poll_read(cx, buf),
            Self::Plain(socket) => Pin::new(socket).poll_read(cx, buf),
            // Many servers close without `close_notify`. As in Envoy, the protocol inside must detect a truncation.
            Self::Tls(stream) => match Pin::new(stream).poll_read(cx, buf) {
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    Poll::Ready(Ok(()))
                }
                polled => polled,
            },
            Self::Linkerd(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for UpstreamStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tunnel(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Plain(socket) => Pin::new(socket).poll_write(cx, buf),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, buf),
            Self::Linkerd(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tunnel(stream) => Pin::new(stream).poll_flush(cx),
            Self::Plain(socket) => Pin::new(socket).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
            Self::Linkerd(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tunnel(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Plain(socket) => Pin::new(socket).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Linkerd(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
