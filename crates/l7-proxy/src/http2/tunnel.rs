// SPDX-License-Identifier: Apache-2.0
//! The byte stream of an accepted extended CONNECT (RFC 8441).

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::Reason;
use hyper::body::Body as _;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Mutex, oneshot};

use super::send::DataSender;
use crate::body::Http2Body;

pub(crate) struct Tunnel {
    body: Http2Body,
    unread: Bytes,
    sender: DataSender,
}

/// An extension of a CONNECT or of its response. It yields the tunnel once the response has accepted it.
#[derive(Clone)]
pub(crate) struct OnTunnel(Arc<Mutex<oneshot::Receiver<Tunnel>>>);

/// The other end of an [`OnTunnel`].
pub(super) struct PendingTunnel {
    body: Http2Body,
    waiter: oneshot::Sender<Tunnel>,
}

impl OnTunnel {
    pub(crate) async fn accepted(self) -> io::Result<Tunnel> {
        let mut receiver = self.0.lock().await;
        (&mut *receiver)
            .await
            .map_err(|_| io::ErrorKind::ConnectionReset.into())
    }
}

impl PendingTunnel {
    pub(super) fn new(stream: h2::RecvStream, extensions: &mut http::Extensions) -> Self {
        let (waiter, receiver) = oneshot::channel();
        extensions.insert(OnTunnel(Arc::new(Mutex::new(receiver))));
        Self {
            body: Http2Body::new(stream, None),
            waiter,
        }
    }

    pub(super) fn accept(self, sender: DataSender) {
        // If nothing waits for it, dropping it resets the stream.
        let _ = self.waiter.send(Tunnel {
            body: self.body,
            unread: Bytes::new(),
            sender,
        });
    }
}

impl AsyncRead for Tunnel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            self.unread = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => frame.into_data().unwrap_or_default(),
                // Browsers close a WebSocket in this way.
                Some(Err(error))
                    if matches!(error.reason(), Some(Reason::NO_ERROR | Reason::CANCEL)) =>
                {
                    Bytes::new()
                }
                Some(Err(error)) => return Poll::Ready(Err(io::Error::other(error))),
                None => Bytes::new(),
            };
        }
        let count = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let sent = ready!(self.sender.poll_ready(cx))
            .and_then(|()| self.sender.send(Bytes::copy_from_slice(buf)));
        Poll::Ready(sent.map(|()| buf.len()).map_err(io::Error::other))
    }

    /// The connection's task writes the frames.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // It fails only if the stream is closed already.
        let _ = self.sender.send_last(Bytes::new());
        Poll::Ready(Ok(()))
    }
}
