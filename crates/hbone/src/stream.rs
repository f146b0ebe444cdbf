// SPDX-License-Identifier: Apache-2.0
//! One stream of a tunnel: a bidirectional byte stream with half-close and reset.
//!
//! Most streams are passed to a [relay](crate::Stream::relay). An L7 proxy or an inner tunnel uses the stream as
//! `AsyncRead` and `AsyncWrite` instead.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::either::Either;

use crate::engine::stream::{NativeRelay, NativeStream};
use crate::error::TunnelError;
use crate::h2_stream::H2Stream;
use crate::meter::Meter;
use crate::relay::{self, RelayEnd, RelayOutcome};
use crate::stop::StopToken;
use crate::tunnel::StreamSlot;

/// An open stream. Dropping it before both directions have ended resets it.
pub struct Stream {
    pub(crate) inner: EngineStream,
    /// Releases the stream's slot in its tunnel on drop.
    pub(crate) _slot: Option<StreamSlot>,
}

/// The engine-specific stream.
pub(crate) enum EngineStream {
    Native(NativeStream),
    H2(Box<H2Stream>),
}

impl Stream {
    /// Copies between the stream and a socket until both directions have ended or one side is reset. FIN and RST are
    /// mirrored. Unless the relay finishes cleanly, both sides are reset when the future is dropped.
    ///
    /// Writes are already batched, so the caller should have set TCP_NODELAY on the socket.
    pub fn relay_to(
        self,
        socket: TcpStream,
        meter: &Arc<Meter>,
    ) -> impl Future<Output = RelayOutcome> + Send + Unpin + use<> {
        let Self { inner, _slot } = self;
        match inner {
            EngineStream::Native(stream) => {
                let relay = NativeRelay::new(stream, socket, meter);
                Either::Left(RelayWithSlot { relay, _slot })
            }
            // Boxed: the fallback should not make every connection larger.
            EngineStream::H2(stream) => {
                let relay = relay::relay_h2_stream(*stream, socket, meter);
                Either::Right(Box::pin(relay.inspect(move |_| drop(_slot))))
            }
        }
    }

    /// Like [`Self::relay_to`], but also ends when `stop` fires.
    pub fn relay(
        self,
        socket: TcpStream,
        meter: &Arc<Meter>,
        stop: &StopToken,
    ) -> impl Future<Output = RelayOutcome> + Send + use<> {
        let relaying = self.relay_to(socket, meter);
        let (meter, stop) = (Arc::clone(meter), stop.clone());
        async move {
            tokio::select! {
                biased;
                reason = stop.stopped() => relay::outcome(&meter, RelayEnd::Stopped { reason }),
                outcome = relaying => outcome,
            }
        }
    }

    /// Ready when the peer has reset the stream or the tunnel has failed, even after EOF.
    pub(crate) fn poll_error(&mut self, cx: &mut Context<'_>) -> Poll<TunnelError> {
        match &mut self.inner {
            EngineStream::Native(stream) => stream.poll_error(cx),
            EngineStream::H2(stream) => stream.transmit.poll_error(cx),
        }
    }

    /// How long the data from the peer is still forwarded after it has reset the stream.
    pub(crate) fn reset_grace(&self) -> std::time::Duration {
        match &self.inner {
            EngineStream::Native(stream) => stream.reset_grace(),
            // h2 does not tell whether END_STREAM is among its buffered frames.
            EngineStream::H2(_) => relay::RESET_GRACE,
        }
    }

    /// Waits until [`reset`](Self::reset) would discard nothing that was written. The caller bounds the wait.
    pub async fn flushed(&mut self) {
        // The native engine queues a reset after the stream's data.
        if let EngineStream::H2(stream) = &self.inner {
            stream.signals.flushed().await;
        }
    }

    /// Resets the stream: the application at the other end sees its connection reset.
    pub fn reset(&mut self) {
        match &mut self.inner {
            EngineStream::Native(stream) => stream.reset(),
            EngineStream::H2(stream) => stream.transmit.reset(),
        }
    }
}

/// A native relay that holds its stream's slot until it is dropped.
struct RelayWithSlot {
    relay: NativeRelay,
    _slot: Option<StreamSlot>,
}

impl Future for RelayWithSlot {
    type Output = RelayOutcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<RelayOutcome> {
        Pin::new(&mut self.relay).poll(cx)
    }
}

impl std::fmt::Debug for Stream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let engine = match self.inner {
            EngineStream::Native(_) => "native",
            EngineStream::H2(_) => "h2",
        };
        f.debug_struct("Stream")
            .field("engine", &engine)
            .finish_non_exhaustive()
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut self.get_mut().inner {
            EngineStream::Native(stream) => Pin::new(stream).poll_read(cx, buf),
            EngineStream::H2(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.get_mut().inner {
            EngineStream::Native(stream) => Pin::new(stream).poll_write(cx, buf),
            EngineStream::H2(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().inner {
            EngineStream::Native(stream) => Pin::new(stream).poll_flush(cx),
            EngineStream::H2(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().inner {
            EngineStream::Native(stream) => Pin::new(stream).poll_shutdown(cx),
            EngineStream::H2(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
