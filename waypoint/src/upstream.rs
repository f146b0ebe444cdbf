// SPDX-License-Identifier: Apache-2.0
//! Upstream connections: HBONE to mesh endpoints and plain TCP to others, with TLS origination if configured.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hbone::wire::{Authority, ConnectRequest, PORT};
use hbone::{BoxFuture, Dial, GatewayTarget, PoolKey, Stream};
use http::HeaderMap;
use mesh::Endpoint;
use spiffe::SpiffeId;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;

use crate::destination::Destination;
use crate::endpoints::{
    BreakerPermit, ClientTarget, EndpointGuard, EndpointLocation, PickInput, PickedEndpoint,
    ResolvedEndpoint, UpstreamTransport, client_target,
};
use crate::failure::Failure;
use crate::listener::DownstreamPeer;
use crate::resilience::affinity::HashInput;
use crate::resilience::circuit_breaker::BreakerResource;
use crate::resilience::traffic::{ConnectionSettings, LbPolicy};
use crate::tls::TlsSettings;
use crate::waypoint::Waypoint;

/// Timeout for a TCP connect or a TLS handshake. HBONE tunnels have their own timeouts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of endpoints tried for one connection.
const MAX_ATTEMPTS: usize = 3;

/// The HTTP version of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum UpstreamVersion {
    Http1,
    Http2,
}

/// A connection to an endpoint.
pub struct UpstreamConnection {
    pub stream: UpstreamStream,
    pub endpoint: ResolvedEndpoint,
    pub guard: EndpointGuard,
    /// Counts the connection toward its destination's circuit breaker limit.
    pub permit: BreakerPermit,
}

/// The byte stream to an endpoint.
pub enum UpstreamStream {
    Tunnel(Stream),
    Plain(TcpStream),
    /// TLS that the waypoint originated.
    Tls(Box<TlsStream<Self>>),
}

/// Connects to an endpoint of the destination. After a connect failure, when no data was sent yet, tries another.
pub async fn connect(
    waypoint: &Waypoint,
    downstream: &DownstreamPeer,
    destination: &Destination,
) -> Result<UpstreamConnection, Failure> {
    connect_with_target(waypoint, downstream, destination, ClientTarget::default()).await
}

/// Like [`connect`], for destinations where the client may choose the endpoint.
pub async fn connect_with_target(
    waypoint: &Waypoint,
    downstream: &DownstreamPeer,
    destination: &Destination,
    target: ClientTarget<'_>,
) -> Result<UpstreamConnection, Failure> {
    let policy = destination.policy();
    let dest_state = waypoint.endpoints.destination_state(destination);
    let permit = dest_state.acquire(BreakerResource::Connection, &policy.limits)?;
    // For TCP, the source IP is the only possible hash key.
    let key = match &policy.balancing {
        LbPolicy::Hash(source) => source.key(HashInput {
            headers: &HeaderMap::new(),
            query: None,
            client: downstream.addr.ip(),
        }),
        _ => None,
    };
    let mut tried: Vec<Endpoint> = Vec::new();
    let mut last_failure = None;
    loop {
        let picked = {
            let state = waypoint.state.read();
            let input = PickInput {
                destination,
                policy,
                dest_state: &dest_state,
                key,
                pin: None,
                tried: &tried,
                caller: Some(&downstream.identity),
                client: Some(downstream.addr.ip()),
                requested: target,
            };
            let endpoints = &waypoint.endpoints;
            endpoints.pick(&state, &waypoint.local, input, &mut rand::rng())
        };
        let picked = match (picked, last_failure.take()) {
            (Ok(picked), _) => picked,
            // The last connect failure is more informative than "no endpoint left".
            (Err(_), Some(failure)) => return Err(failure),
            (Err(error), None) => return Err(error),
        };
        let endpoint = picked.endpoint();
        let guard = waypoint
            .endpoints
            .start_attempt(&dest_state, endpoint.clone());
        let attempt = async {
            let resolved = resolve(waypoint, destination, picked).await?;
            let settings = &policy.connections;
            let options = (settings, None);
            let stream =
                connect_endpoint(waypoint, downstream, destination, options, &resolved).await?;
            Ok::<_, Failure>((stream, resolved))
        };
        match attempt.await {
            Ok((stream, resolved)) => {
                guard.record_success();
                return Ok(UpstreamConnection {
                    stream,
                    endpoint: resolved,
                    guard,
                    permit,
                });
            }
            Err(failure) if !failure.is_connect_failure() => return Err(failure),
            Err(failure) => {
                guard.record_failure(&failure);
                tried.push(endpoint);
                if tried.len() >= MAX_ATTEMPTS {
                    return Err(failure);
                }
                last_failure = Some(failure);
                waypoint.recorder.count_connect_retry();
            }
        }
    }
}

/// Resolves an endpoint's address and checks that it may be used. For a route from another namespace, the client must
/// be authorized for the endpoint.
pub async fn resolve(
    waypoint: &Waypoint,
    destination: &Destination,
    picked: PickedEndpoint,
) -> Result<ResolvedEndpoint, Failure> {
    let is_client_chosen = matches!(
        picked.location,
        EndpointLocation::OriginalDst(_) | EndpointLocation::ClientHost(..)
    );
    let mut resolved = waypoint
        .hostnames
        .resolve_endpoint(picked, waypoint.local.address)
        .await?;
    if is_client_chosen && let Some(service) = destination.service() {
        let mesh = &waypoint.state.read().mesh;
        client_target::check_address(
            mesh,
            &waypoint.local.network,
            service,
            resolved.address.ip(),
        )?;
    } else if resolved.workload.is_declared()
        && !matches!(resolved.transport, UpstreamTransport::Gateway(_))
    {
        let mesh = &waypoint.state.read().mesh;
        let waypoint_pod = crate::destination::own_workload(mesh, &waypoint.local)?;
        resolved =
            crate::endpoints::declared::resolve(mesh, waypoint_pod, resolved, &mut rand::rng())?;
    }
    if let Destination::Routed {
        service,
        caller: Some(caller),
        ..
    } = destination
    {
        let checked = caller.check_endpoint(&waypoint.state.read(), service, &resolved);
        checked.map_err(Failure::Denied)?;
    }
    Ok(resolved)
}

/// Makes one connect attempt. `version` is the HTTP version, or `None` for opaque TCP.
pub async fn connect_endpoint(
    waypoint: &Waypoint,
    downstream: &DownstreamPeer,
    destination: &Destination,
    (settings, version): (&ConnectionSettings, Option<UpstreamVersion>),
    resolved: &ResolvedEndpoint,
) -> Result<UpstreamStream, Failure> {
    let connecting = async {
        let stream = open_transport(waypoint, downstream, destination, resolved).await?;
        match &resolved.tls {
            None => Ok(stream),
            // Boxed because the future is large and rarely needed.
            Some(tls) => {
                Box::pin(originate_tls(
                    waypoint,
                    tls,
                    version,
                    (stream, resolved.address),
                ))
                .await
            }
        }
    };
    match settings.connect_timeout {
        // Each step has its own timeout.
        None => connecting.await,
        Some(_) => with_connect_timeout(settings, resolved.address, connecting).await?,
    }
}

/// The configured connect timeout, or the default.
pub fn connect_timeout(settings: &ConnectionSettings) -> Duration {
    settings.connect_timeout.unwrap_or(CONNECT_TIMEOUT)
}

/// Awaits a future within the connect timeout.
///
/// # Errors
/// The timeout expired.
pub async fn with_connect_timeout<T>(
    settings: &ConnectionSettings,
    to: SocketAddr,
    future: impl Future<Output = T>,
) -> Result<T, Failure> {
    let limit = connect_timeout(settings);
    let result = timeout(limit, future).await;
    result.map_err(|_| Failure::ConnectTimeout { to, limit })
}

async fn originate_tls(
    waypoint: &Waypoint,
    tls: &TlsSettings,
    version: Option<UpstreamVersion>,
    (stream, to): (UpstreamStream, SocketAddr),
) -> Result<UpstreamStream, Failure> {
    let namespace = &waypoint.local.namespace;
    let handshake = tls.handshake(&waypoint.tls, namespace, version, (stream, to));
    let result = timeout(CONNECT_TIMEOUT, handshake).await;
    let result = result.map_err(|_| Failure::ConnectTimeout {
        to,
        limit: CONNECT_TIMEOUT,
    })?;
    Ok(UpstreamStream::Tls(Box::new(result?)))
}

async fn open_transport(
    waypoint: &Waypoint,
    downstream: &DownstreamPeer,
    destination: &Destination,
    resolved: &ResolvedEndpoint,
) -> Result<UpstreamStream, Failure> {
    let to = resolved.address;
    let checked = waypoint
        .dial_guard
        .check(to.ip(), &waypoint.local, &waypoint.state.read().mesh);
    checked.map_err(|reason| Failure::ForbiddenAddress { to, reason })?;
    match &resolved.transport {
        UpstreamTransport::Plain => match timeout(CONNECT_TIMEOUT, dial(to)).await {
            Ok(Ok(socket)) => Ok(UpstreamStream::Plain(socket)),
            Ok(Err(error)) => Err(Failure::Connect {
                to,
                error: Arc::new(error),
            }),
            Err(_) => Err(Failure::ConnectTimeout {
                to,
                limit: CONNECT_TIMEOUT,
            }),
        },
        UpstreamTransport::Tunnel { expected, caller } => {
            let address = SocketAddr::new(to.ip(), PORT);
            let key = tunnel_key(waypoint, expected, address);
            let request = ConnectRequest {
                caller: caller.clone(),
                ..connect_request(downstream, destination, Authority::from(to))
            };
            let pool = waypoint.worker(downstream.worker).tunnels();
            let opened = pool.open(&key, &DirectDialer, request).await;
            let (stream, _peer) = opened.map_err(Failure::Tunnel)?;
            Ok(UpstreamStream::Tunnel(stream))
        }
        UpstreamTransport::Gateway(gateway) => {
            let key = tunnel_key(waypoint, &gateway.expected, to);
            let authority = Authority::Host(gateway.host.to_ascii_lowercase(), gateway.port);
            let to_gateway = connect_request(downstream, destination, authority);
            let target = GatewayTarget {
                expected: Arc::clone(&gateway.inner_expected),
                inner_request: ConnectRequest {
                    network: Some(waypoint.local.network.to_string()),
                    ..to_gateway.clone()
                },
                outer_request: to_gateway,
            };
            let pool = waypoint.worker(downstream.worker).tunnels();
            let opened = Box::pin(pool.open_via_gateway(&key, &DirectDialer, target)).await;
            let (stream, _peer) = opened.map_err(Failure::Tunnel)?;
            Ok(UpstreamStream::Tunnel(stream))
        }
    }
}

fn tunnel_key(waypoint: &Waypoint, expected: &Arc<[SpiffeId]>, address: SocketAddr) -> PoolKey {
    PoolKey {
        source: waypoint.local.identity.clone(),
        destination: Arc::clone(expected),
        address,
        source_ip: waypoint.local.address,
    }
}

fn connect_request(
    downstream: &DownstreamPeer,
    destination: &Destination,
    authority: Authority,
) -> ConnectRequest {
    ConnectRequest {
        baggage: downstream.request.baggage.clone(),
        forwarded: downstream.forwarded(destination),
        traceparent: downstream.request.traceparent,
        ..ConnectRequest::new(authority)
    }
}

struct DirectDialer;

impl Dial for DirectDialer {
    fn dial(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<TcpStream>> {
        Box::pin(dial(to))
    }
}

async fn dial(to: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpStream::connect(to).await?;
    socket.set_nodelay(true)?;
    Ok(socket)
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
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, buf),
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
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tunnel(stream) => Pin::new(stream).poll_flush(cx),
            Self::Plain(socket) => Pin::new(socket).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tunnel(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Plain(socket) => Pin::new(socket).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
