// SPDX-License-Identifier: Apache-2.0
//! Tunnel server on the fallback h2 engine.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::{Connection, SendResponse};
use http::{Request, StatusCode};
use identity::{BoxFuture, PeerRole, PeerValidity, WorkloadCertificate, tls};
use parking_lot::Mutex;
use spiffe::SpiffeId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::server::TlsStream;

use super::{
    Handler, Incoming, Peer, ResponseHandle, Server, drain_signal, log_panic, parse_request,
};
use crate::client::TLS_BUFFER_LIMIT;
use crate::config::{self, Config};
use crate::error::{ServeError, TunnelError, TunnelFault};
use crate::h2_stream::{RecvHalf, RecvStatus};
use crate::io::TunnelIo;
use crate::keepalive::H2Keepalive;
use crate::signals::TunnelSignals;
use crate::wire;

/// How long to wait for the final GOAWAY to be written after a revocation.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

impl Server {
    pub(super) async fn serve_h2<H: Handler>(
        &self,
        accepted: AcceptedSocket,
        handler: Arc<H>,
        drain: watch::Receiver<bool>,
    ) -> Result<(), ServeError> {
        let address = accepted.address;
        let handshake = Box::pin(self.handshake(accepted));
        let (identity, opened) = self.with_handshake_timeout(handshake).await?;
        handler.established(&identity);
        let peer = Peer { identity, address };
        self.run_h2(opened, peer, handler, drain).await
    }

    async fn handshake(
        &self,
        accepted: AcceptedSocket,
    ) -> Result<(SpiffeId, H2Connection<TlsStream<TcpStream>>), ServeError> {
        let tls = TlsAcceptor::from(accepted.config);
        let tls_stream = tls.accept(accepted.tcp).await;
        let mut tls_stream = tls_stream.map_err(ServeError::Handshake)?;
        let (_, session) = tls_stream.get_mut();
        session.set_buffer_limit(Some(TLS_BUFFER_LIMIT));
        let peer = tls::authenticated_peer(session).map_err(|error| match error {
            tls::TlsError::NoPeerIdentity => ServeError::PeerIdentity,
            error => ServeError::Handshake(io::Error::other(error)),
        })?;
        let validity = tls::register_peer(session, &accepted.certificate, PeerRole::Client);
        Ok((peer, self.open_h2(tls_stream, validity).await?))
    }

    /// Performs the HTTP/2 handshake over any byte stream.
    pub(crate) async fn open_h2<T>(
        &self,
        tls_stream: T,
        validity: PeerValidity,
    ) -> Result<H2Connection<T>, ServeError>
    where
        T: AsyncRead + AsyncWrite + Unpin,
    {
        let io = TunnelIo::new(tls_stream);
        let connection = builder(&self.config)
            .handshake(io.clone())
            .await
            .map_err(|error| ServeError::Handshake(TunnelError::from(error).into_io()))?;
        Ok(H2Connection {
            connection,
            io,
            validity,
        })
    }

    /// Serves an established connection until it closes.
    pub(crate) async fn run_h2<T, H>(
        &self,
        opened: H2Connection<T>,
        peer: Peer,
        handler: Arc<H>,
        drain: watch::Receiver<bool>,
    ) -> Result<(), ServeError>
    where
        T: AsyncRead + AsyncWrite + Unpin,
        H: Handler,
    {
        let H2Connection {
            mut connection,
            io,
            validity,
        } = opened;
        let keepalive = H2Keepalive::new(connection.ping_pong(), io.reads(), &self.config);
        io.enable_coalescing();
        let signals = TunnelSignals::default();
        let mut tunnel = ServerTunnel {
            connection,
            io,
            keepalive,
            drain: drain_signal(drain, validity.valid_until()),
            validity,
            signals: signals.clone(),
            tasks: JoinSet::new(),
        };
        let outcome = loop {
            match poll_fn(|cx| tunnel.poll_next(cx)).await {
                TunnelEvent::Stream(request, respond) => {
                    let (peer, signals, handler) = (peer.clone(), signals.clone(), handler.clone());
                    let serving = serve_stream(peer, *request, respond, signals, handler);
                    tunnel.tasks.spawn(serving);
                }
                TunnelEvent::Drain => tunnel.connection.graceful_shutdown(),
                TunnelEvent::Revoked(reason) => {
                    signals.set_revoked(Arc::clone(&reason));
                    tunnel.connection.abrupt_shutdown(h2::Reason::NO_ERROR);
                    // Do not wait for a peer that has stopped reading.
                    let _ = timeout(GOAWAY_TIMEOUT, poll_fn(|cx| tunnel.poll_closed(cx))).await;
                    break Err(TunnelError::new(TunnelFault::Revoked, reason));
                }
                // Without open streams, an abrupt close by the client is not an error.
                TunnelEvent::Ended(Err(error))
                    if tunnel.tasks.is_empty() && error.fault() == TunnelFault::Connection =>
                {
                    break Ok(());
                }
                TunnelEvent::Ended(result) => break result,
            }
        };
        // Fails the streams that are still open.
        drop(tunnel.connection);
        while let Some(ended) = tunnel.tasks.join_next().await {
            log_panic(ended);
        }
        outcome.map_err(ServeError::from)
    }
}

/// A connection whose handshakes are done.
pub(crate) struct H2Connection<T> {
    connection: Connection<TunnelIo<T>, Bytes>,
    io: TunnelIo<T>,
    validity: PeerValidity,
}

/// A connection before its handshakes, with the TLS configuration and certificate of its destination workload.
pub(super) struct AcceptedSocket {
    pub(super) tcp: TcpStream,
    pub(super) config: Arc<ServerConfig>,
    pub(super) certificate: Arc<WorkloadCertificate>,
    pub(super) address: Option<SocketAddr>,
}

fn builder(config: &Config) -> h2::server::Builder {
    let mut builder = h2::server::Builder::new();
    builder
        .initial_window_size(config.stream_window)
        .initial_connection_window_size(config.connection_window_for(config.max_streams))
        .enable_connect_protocol()
        .max_frame_size(config.max_frame)
        .max_header_list_size(config::MAX_REQUEST_HEADER_LIST)
        .max_concurrent_streams(config.max_streams)
        .max_send_buffer_size(config.send_buffer)
        .max_pending_accept_reset_streams(config::MAX_PENDING_RESETS)
        .max_concurrent_reset_streams(config::MAX_TRACKED_RESETS)
        .max_local_error_reset_streams(Some(config::MAX_ERROR_RESETS))
        .data_frame_budget(config::DATA_FRAME_BUDGET);
    builder
}

/// A served connection and the tasks of its streams.
struct ServerTunnel<T> {
    connection: Connection<TunnelIo<T>, Bytes>,
    io: TunnelIo<T>,
    keepalive: H2Keepalive,
    /// Replaced by a pending future once it has resolved.
    drain: BoxFuture<'static, ()>,
    validity: PeerValidity,
    signals: TunnelSignals,
    tasks: JoinSet<()>,
}

enum TunnelEvent {
    Stream(Box<Request<RecvStream>>, SendResponse<Bytes>),
    Drain,
    Revoked(Arc<str>),
    Ended(Result<(), TunnelError>),
}

impl<T: AsyncRead + AsyncWrite + Unpin> ServerTunnel<T> {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<TunnelEvent> {
        if let Poll::Ready(reason) = self.validity.poll_revoked(cx) {
            return Poll::Ready(TunnelEvent::Revoked(reason));
        }
        if let Poll::Ready(error) = self.keepalive.poll(cx) {
            return Poll::Ready(TunnelEvent::Ended(Err(error)));
        }
        if self.drain.as_mut().poll(cx).is_ready() {
            self.drain = Box::pin(std::future::pending());
            return Poll::Ready(TunnelEvent::Drain);
        }
        while let Poll::Ready(Some(ended)) = self.tasks.poll_join_next(cx) {
            log_panic(ended);
        }
        let accepted = self.connection.poll_accept(cx);
        // Flush what h2 wrote in this poll. If the socket is blocked, its readiness wakes this task again.
        let drained = self.io.poll_drain(cx);
        if drained.is_ready() && accepted.is_pending() {
            self.signals.report_flushed(cx);
        }
        match accepted {
            Poll::Ready(Some(Ok((request, respond)))) => {
                Poll::Ready(TunnelEvent::Stream(Box::new(request), respond))
            }
            Poll::Ready(Some(Err(error))) => Poll::Ready(TunnelEvent::Ended(Err(error.into()))),
            Poll::Ready(None) => Poll::Ready(TunnelEvent::Ended(Ok(()))),
            Poll::Pending => match drained {
                Poll::Ready(Err(error)) => Poll::Ready(TunnelEvent::Ended(Err(error.into()))),
                _ => Poll::Pending,
            },
        }
    }

    /// Ready once h2 has closed the connection and its output is written.
    fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let closed = self.connection.poll_closed(cx);
        let drained = self.io.poll_drain(cx);
        match (closed, drained) {
            (Poll::Pending, Poll::Pending | Poll::Ready(Ok(()))) | (_, Poll::Pending) => {
                Poll::Pending
            }
            _ => Poll::Ready(()),
        }
    }
}

/// The receiving half of a stream that is not accepted yet. The handler takes it on accept; until then the stream's
/// task merges small frames so that they do not pile up.
pub(super) type EarlyData = Arc<Mutex<Option<RecvHalf>>>;

async fn serve_stream<H: Handler>(
    peer: Peer,
    request: Request<RecvStream>,
    respond: SendResponse<Bytes>,
    signals: TunnelSignals,
    handler: Arc<H>,
) {
    let connect = parse_request::<H, _>(&request);
    let early: EarlyData = Arc::new(Mutex::new(Some(RecvHalf::new(request.into_body()))));
    let mut responder = Responder {
        respond,
        responded: false,
    };
    let request = match connect {
        Ok(request) => request,
        Err(error) => {
            responder.reject(StatusCode::BAD_REQUEST);
            handler.malformed(&peer.identity, error);
            return;
        }
    };
    let incoming = Incoming {
        peer: peer.identity,
        peer_address: peer.address,
        request,
        response: ResponseHandle::H2 {
            responder,
            early: Arc::clone(&early),
            signals,
        },
    };
    let mut handled = pin!(handler.connect(incoming));
    let mut waiting = true;
    poll_fn(|cx| {
        let done = handled.as_mut().poll(cx);
        if waiting && done.is_pending() {
            waiting = buffer_early_data(&early, cx);
        }
        done
    })
    .await;
}

/// Buffers the data received so far. Returns whether more may need to be buffered.
fn buffer_early_data(early: &EarlyData, cx: &mut Context<'_>) -> bool {
    early.lock().as_mut().is_some_and(|receive| {
        let more = matches!(receive.fill(cx), Ok(RecvStatus::Open));
        receive.chunks.compact();
        more
    })
}

pub(super) struct Responder {
    pub(super) respond: SendResponse<Bytes>,
    pub(super) responded: bool,
}

impl Responder {
    pub(super) fn reject(&mut self, status: StatusCode) {
        self.responded = true;
        // An error means that the stream or tunnel is already closed.
        let _ = self.respond.send_response(wire::rejected(status), true);
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        if !self.responded {
            self.reject(StatusCode::SERVICE_UNAVAILABLE);
        }
    }
}
