// SPDX-License-Identifier: Apache-2.0
//! HBONE server: mutual TLS, HTTP/2, and one handler task per stream.
//!
//! ```text
//!   accept ─► TLS ─► HTTP/2 ─► driver loop: accept streams, write frames
//!                                │ CONNECT               │ drain
//!                                ▼                       ▼
//!                          handler's own task      GOAWAY, then wait for the streams
//! ```

mod h2_engine;
mod native;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use http::StatusCode;
use identity::{BoxFuture, RevocationChecker, WorkloadCertificate, tls};
use spiffe::SpiffeId;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::config::{Config, Engine};
use crate::engine::driver::{CloseMode, Driver};
use crate::engine::handshake as native_handshake;
use crate::engine::stream::NativeStream;
use crate::error::{ServeError, TunnelError};
use crate::h2_stream::{H2Stream, SendHalf};
use crate::handover::{ResumedStream, TunnelEnd, TunnelRegistry};
use crate::role::Role;
use crate::signals::TunnelSignals;
use crate::stream::{EngineStream, Stream};
use crate::suspended::{ResumeError, SuspendedTunnel};
use crate::wire::{self, Baggage, ConnectRequest, MalformedRequest, Payload};

/// Handles the CONNECT requests of a server.
pub trait Handler: Send + Sync + 'static {
    /// Whether it takes requests for [`Payload::Udp`]. If not, they count as malformed.
    const ACCEPTS_UDP: bool = false;

    /// Responds to one stream and, if it accepts, relays it to its end. The future runs in its own task, which is
    /// aborted when the tunnel is terminated.
    fn connect(self: Arc<Self>, incoming: Incoming) -> impl Future<Output = ()> + Send + 'static;

    /// Called when the handshake has completed, before any stream.
    fn established(&self, _peer: &SpiffeId) {}

    /// Called for a malformed request, after the 400 response.
    fn malformed(&self, peer: &SpiffeId, error: MalformedRequest) {
        tracing::debug!(%peer, %error, "malformed request");
    }
}

/// Serves a resumed tunnel until it closes.
type Serving = BoxFuture<'static, Result<(), ServeError>>;

/// Serves tunnels.
#[derive(Debug, Clone)]
pub struct Server {
    config: Arc<Config>,
    registry: TunnelRegistry,
}

impl Server {
    /// Creates a server with these limits and timeouts.
    pub fn new(config: Config) -> Self {
        Self::with_registry(config, TunnelRegistry::default())
    }

    /// Like [`Self::new`], with the registry through which its tunnels can be suspended.
    pub fn with_registry(config: Config, registry: TunnelRegistry) -> Self {
        let config = Arc::new(config);
        Self { config, registry }
    }

    /// Continues a suspended server tunnel on the current runtime. Returns its streams, and a future that serves it as
    /// [`Self::serve`] does. Only new streams go to `handler`.
    ///
    /// # Errors
    /// The tunnel and its connections were reset.
    pub fn resume<H: Handler>(
        &self,
        suspended: SuspendedTunnel,
        revocation: Option<&RevocationChecker>,
        handler: Arc<H>,
        drain: watch::Receiver<bool>,
    ) -> Result<(Vec<ResumedStream>, Serving), ResumeError> {
        let (identity, TunnelEnd::Server(address)) = suspended.state.ends()? else {
            return Err(ResumeError::Invalid("role"));
        };
        let (driver, streams) = Driver::resume(Role::Server, suspended, revocation, &self.config)?;
        let streams = streams.into_iter().map(|(stream, socket)| ResumedStream {
            stream: Stream {
                inner: EngineStream::Native(stream),
                _slot: None,
            },
            socket,
        });
        let serving = self.serve_native(driver, Peer { identity, address }, handler, drain);
        Ok((streams.collect(), Box::pin(serving)))
    }

    fn serve_native<H: Handler>(
        &self,
        driver: Driver<TcpStream>,
        peer: Peer,
        handler: Arc<H>,
        drain: watch::Receiver<bool>,
    ) -> impl Future<Output = Result<(), ServeError>> + use<H> {
        let drain = drain_signal(drain, driver.valid_until());
        let (identity, end) = (peer.identity.clone(), TunnelEnd::Server(peer.address));
        let registration = (self.registry).register(driver.handle().clone(), identity, end, false);
        native::serve(driver, registration, peer, handler, drain)
    }

    /// Serves one accepted connection until the client closes it, it fails, it has drained or it is suspended.
    ///
    /// When `drain` becomes true or either end's certificate expires, the server sends GOAWAY and returns once the open
    /// streams have ended. Dropping the future terminates the connection, its streams and their application
    /// connections.
    ///
    /// # Errors
    /// Each variant names the party at fault. All streams and handlers have ended when this returns.
    pub async fn serve<H: Handler>(
        &self,
        tcp: TcpStream,
        certificate: Arc<WorkloadCertificate>,
        handler: Arc<H>,
        drain: watch::Receiver<bool>,
    ) -> Result<(), ServeError> {
        let _ = tcp.set_nodelay(true);
        let peer_address = tcp.peer_addr().ok();
        let config = tls::server_config(&certificate)
            .map_err(|error| ServeError::Certificate(error.to_string().into()))?;
        match self.config.engine {
            Engine::Native => {
                // Boxed: the handshake is large and short-lived, while the rest of this future may live for days.
                let handshake = Box::pin(native_handshake::accept(tcp, &config, &certificate));
                let handshake = async { handshake.await.map_err(native::handshake_error) };
                let tls_stream = self.with_handshake_timeout(handshake).await?;
                handler.established(&tls_stream.peer);
                let peer = Peer {
                    identity: tls_stream.peer.clone(),
                    address: peer_address,
                };
                let (driver, _) =
                    Driver::new(Role::Server, tls_stream, CloseMode::Immediate, &self.config);
                self.serve_native(driver, peer, handler, drain).await
            }
            Engine::H2 => {
                let accepted = h2_engine::AcceptedSocket {
                    tcp,
                    config,
                    certificate,
                    address: peer_address,
                };
                // Boxed: the fallback should not make every tunnel larger.
                Box::pin(self.serve_h2(accepted, handler, drain)).await
            }
        }
    }

    async fn with_handshake_timeout<T>(
        &self,
        handshake: impl Future<Output = Result<T, ServeError>>,
    ) -> Result<T, ServeError> {
        let limit = self.config.handshake_timeout;
        timeout(limit, handshake)
            .await
            .map_err(|_| ServeError::HandshakeTimeout(limit))?
    }
}

/// Resolves when a drain is requested or either end's certificate expires.
fn drain_signal(
    mut drain: watch::Receiver<bool>,
    valid_until: Option<SystemTime>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let requested = async {
            // If the sender is dropped, no drain will ever be requested.
            if drain.wait_for(|requested| *requested).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let expired = async {
            match valid_until.map(|expiry| expiry.duration_since(SystemTime::now())) {
                Some(remaining) => sleep(remaining.unwrap_or_default()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = requested => {}
            () = expired => {}
        }
    })
}

fn parse_request<H: Handler, B>(
    request: &http::Request<B>,
) -> Result<ConnectRequest, MalformedRequest> {
    let request = ConnectRequest::from_http(request)?;
    if request.payload == Payload::Udp && !H::ACCEPTS_UDP {
        return Err(MalformedRequest::Protocol);
    }
    Ok(request)
}

fn log_panic(result: Result<(), tokio::task::JoinError>) {
    if let Err(error) = result
        && error.is_panic()
    {
        tracing::error!(%error, "the handler of a stream panicked; its stream was reset");
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Peer {
    pub(crate) identity: SpiffeId,
    pub(crate) address: Option<SocketAddr>,
}

/// A CONNECT request that awaits its response. Dropping it responds 503.
pub struct Incoming {
    /// The client's authenticated identity.
    pub peer: SpiffeId,
    /// The tunnel's remote address.
    pub peer_address: Option<SocketAddr>,
    pub request: ConnectRequest,
    response: ResponseHandle,
}

/// Engine-specific handle for sending the response.
enum ResponseHandle {
    Native(NativeStream),
    H2 {
        responder: h2_engine::Responder,
        early: h2_engine::EarlyData,
        signals: TunnelSignals,
    },
}

impl Incoming {
    /// Responds 200, optionally with the destination's baggage.
    ///
    /// # Errors
    /// The client has reset the stream, or the tunnel is closed.
    pub fn accept(self, baggage: Option<&Baggage>) -> Result<Stream, TunnelError> {
        let mut accepted = wire::accepted(baggage);
        if self.request.payload == Payload::Udp {
            wire::announce_capsules(accepted.headers_mut());
        }
        let inner = match self.response {
            ResponseHandle::Native(mut stream) => {
                stream.respond(&accepted)?;
                EngineStream::Native(stream)
            }
            ResponseHandle::H2 {
                mut responder,
                early,
                signals,
            } => {
                let receive = early.lock().take().ok_or_else(TunnelError::closed)?;
                responder.responded = true;
                let transmit = responder.respond.send_response(accepted, false)?;
                EngineStream::H2(Box::new(H2Stream {
                    transmit: SendHalf::new(transmit, Role::Server),
                    receive,
                    signals,
                }))
            }
        };
        Ok(Stream { inner, _slot: None })
    }

    /// Responds with `status` and ends the stream. The tunnel stays open.
    pub fn reject(self, status: StatusCode) {
        match self.response {
            ResponseHandle::Native(mut stream) => {
                // An error means that the stream or tunnel is already closed.
                let _closed = stream.respond(&wire::rejected(status));
            }
            ResponseHandle::H2 { mut responder, .. } => responder.reject(status),
        }
    }

    /// Waits until the client resets the stream or the tunnel fails, so that the handler can cancel its connect.
    pub async fn cancelled(&mut self) -> TunnelError {
        poll_fn(|cx| match &mut self.response {
            ResponseHandle::Native(stream) => stream.poll_error(cx),
            ResponseHandle::H2 { responder, .. } => {
                let reset = responder.respond.poll_reset(cx);
                reset.map(|reset| reset.map_or_else(TunnelError::from, TunnelError::reset))
            }
        })
        .await
    }
}

impl std::fmt::Debug for Incoming {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Incoming")
            .field("peer", &self.peer)
            .field("request", &self.request)
            .finish_non_exhaustive()
    }
}
