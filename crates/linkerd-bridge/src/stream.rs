// SPDX-License-Identifier: Apache-2.0
//! An established connection. It can delay the transport header until the protocol is known, and it fails when the peer's
//! certificate is revoked.

use std::io::{self, Write as _};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use identity::PeerValidity;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};
use tokio_rustls::TlsStream;

use crate::header::{Header, SessionProtocol};

/// How long a silent client is waited for before its data counts as opaque. A sidecar waits 10 s for the header.
pub(crate) const DETECT_TIMEOUT: Duration = Duration::from_secs(8);

/// The data stream of a connection. A shutdown sends `close_notify` and FIN, and leaves the other direction open.
///
/// Linkerd's proxy closes without `close_notify` whenever it drops a connection, and passes such a close on as a FIN. So
/// it is an EOF here too. The exception is a server that closes before any data, which is how a sidecar refuses.
pub struct Stream {
    tls: TlsStream<TcpStream>,
    validity: PeerValidity,
    revoked: Option<Arc<str>>,
    header: HeaderState,
    /// Whether this is the client, and the server has sent nothing yet.
    awaits_server: bool,
}

enum HeaderState {
    /// The header for this port is sent with the first data, or at the timeout.
    Detecting(u16, Pin<Box<Sleep>>),
    /// It is in the TLS buffer, and there may be no write that would flush it.
    Queued,
    Done,
}

impl Stream {
    pub(crate) fn new(tls: TlsStream<TcpStream>, validity: PeerValidity) -> Box<Self> {
        Box::new(Self {
            awaits_server: matches!(tls, TlsStream::Client(_)),
            tls,
            validity,
            revoked: None,
            header: HeaderState::Done,
        })
    }

    /// Sends the header for `port` once the protocol of the data is known.
    pub(crate) fn detect_protocol(&mut self, port: u16) {
        self.header = HeaderState::Detecting(port, Box::pin(sleep(DETECT_TIMEOUT)));
    }

    /// The underlying socket, for its options.
    pub fn socket(&self) -> &TcpStream {
        self.tls.get_ref().0
    }

    /// Why the peer's certificate is no longer trusted, if a read or write has failed for that reason.
    pub fn revoked(&self) -> Option<&Arc<str>> {
        self.revoked.as_ref()
    }

    fn check_peer(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if let Poll::Ready(reason) = self.validity.poll_revoked(cx) {
            self.revoked = Some(reason);
        }
        match &self.revoked {
            Some(reason) => Err(io::Error::other(&**reason)),
            None => Ok(()),
        }
    }

    /// Queues a delayed header. `data` is the first data of the client.
    fn queue_header(&mut self, data: &[u8]) -> io::Result<()> {
        if let (HeaderState::Detecting(port, _), TlsStream::Client(tls)) =
            (&self.header, &mut self.tls)
        {
            let header = Header {
                protocol: SessionProtocol::detect(data),
                ..Header::for_port(*port)
            };
            tls.get_mut().1.writer().write_all(&header.encode())?;
            self.header = HeaderState::Queued;
        }
        Ok(())
    }

    /// Sends a delayed header after the timeout, so that a server that speaks first is reached.
    fn drive_header(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if let HeaderState::Detecting(_, timeout) = &mut self.header
            && timeout.as_mut().poll(cx).is_ready()
        {
            self.queue_header(&[])?;
        }
        if matches!(self.header, HeaderState::Queued)
            && Pin::new(&mut self.tls).poll_flush(cx)?.is_ready()
        {
            self.header = HeaderState::Done;
        }
        Ok(())
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_peer(cx)?;
        self.drive_header(cx)?;
        Poll::Ready(match ready!(Pin::new(&mut self.tls).poll_read(cx, buf)) {
            Ok(()) => {
                self.awaits_server = false;
                Ok(())
            }
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            Err(_) if self.awaits_server => Err(io::Error::new(
                io::ErrorKind::ConnectionReset,
                "the Linkerd sidecar closed the connection without a response",
            )),
            Err(_) => Ok(()),
        })
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_peer(cx)?;
        self.queue_header(data)?;
        Pin::new(&mut self.tls).poll_write(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.queue_header(&[])?;
        Pin::new(&mut self.tls).poll_shutdown(cx)
    }
}
