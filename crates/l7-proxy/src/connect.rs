// SPDX-License-Identifier: Apache-2.0
//! Connects to endpoints: HBONE to mesh endpoints, Linkerd's mutual TLS to sidecars and plain TCP to others, with a
//! PROXY protocol header and TLS origination if configured.

use std::net::SocketAddr;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use admin_api::cause::Code;
use hbone::wire::{Authority, ConnectRequest, Forwarded, PORT};
use hbone::{GatewayTarget, OpenError};
use http::HeaderMap;
use l7_rules::attributes::TlsSession;
use l7_rules::detect::HttpVersion;
use l7_rules::traffic::affinity::HashInput;
use l7_rules::traffic::circuit_breaker::BreakerResource;
use l7_rules::traffic::retry::AttemptOutcome;
use l7_rules::traffic::tls::TlsSettings;
use l7_rules::traffic::{ConnectionSettings, LbPolicy, ProxyProtocol};
use linkerd_bridge::Payload;
use linkerd_bridge::header::SessionProtocol;
use mesh::guard::Checks;
use mesh::policy::CallerNeed;
use mesh::{Endpoint, Service};
use proxy_core::config::AdminPorts;
use proxy_core::fallback_dial::FallbackDial;
use proxy_core::proxy_protocol::ProxyHeader;
use proxy_core::telemetry::{WorkloadLabels, baggage};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::destination::Destination;
use crate::dial_guard::ForbiddenAddress;
use crate::dialer::{DirectDialer, dial, tunnel_key};
use crate::downstream::{DownstreamConnection, DownstreamPeer};
use crate::endpoints::{
    BreakerPermit, ClientTarget, DestinationState, EndpointGuard, EndpointLocation, PickInput,
    PickedEndpoint, ResolvedEndpoint, UpstreamTransport, client_target, declared,
};
use crate::failover;
use crate::failure::{Denial, Failure};
use crate::policy::inbound::InboundCaller;
use crate::policy::request_rules::EndpointRules;
use crate::policy::{endpoint, network};
use crate::proxy::Proxy;
use crate::state::own_workload;
use crate::upstream::tls::TlsClient;
use crate::upstream::{Connected, UpstreamStream};

/// Timeout for a TCP connect or a TLS handshake. HBONE tunnels have their own timeouts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of endpoints tried for one connection. A cluster that was not tried yet is tried beyond it.
const MAX_ATTEMPTS: usize = 3;

/// A connection to an endpoint.
pub(crate) struct UpstreamConnection {
    pub stream: UpstreamStream,
    pub endpoint: ResolvedEndpoint,
    /// The peer that answered behind a network gateway.
    pub behind_gateway: Option<Arc<WorkloadLabels>>,
    /// The service that the endpoint was picked for.
    pub service: Option<Arc<Service>>,
    pub service_port: u16,
    pub guard: EndpointGuard,
    /// Counts the connection toward its destination's circuit breaker limit.
    pub permit: BreakerPermit,
}

/// Connects to an endpoint of the destination. After a connect failure, when no data was sent yet, tries another.
/// `target` applies to destinations whose endpoint the client chooses.
pub(crate) fn connect(
    downstream: &DownstreamConnection,
    destination: &Destination,
    target: ClientTarget<'_>,
) -> impl Future<Output = Result<UpstreamConnection, Failure>> {
    let DownstreamConnection { proxy, peer, .. } = downstream;
    connect_for(
        proxy,
        peer,
        downstream.connection_checks(),
        destination,
        target,
        None,
    )
}

/// Like [`connect`], after these checks. TLS origination negotiates `version`.
pub(crate) async fn connect_for(
    proxy: &Proxy,
    downstream: &DownstreamPeer,
    checks: Option<Arc<Checks>>,
    destination: &Destination,
    target: ClientTarget<'_>,
    version: Option<HttpVersion>,
) -> Result<UpstreamConnection, Failure> {
    let policy = destination.policy();
    let dest_state = proxy.endpoints.destination_state(destination);
    let permit = dest_state.acquire(BreakerResource::Connection, &policy.limits)?;
    let pick = |tried: &[Endpoint]| {
        pick(
            proxy,
            downstream,
            Pick {
                destination,
                dest_state: &dest_state,
                target,
                tried,
            },
        )
    };
    let mut tried: Vec<Endpoint> = Vec::new();
    let mut picked = pick(&tried)?;
    let mut tried_domains = Vec::new();
    loop {
        let guard = proxy.endpoints.start_attempt(&dest_state, &picked);
        let (endpoint, domain) = (picked.endpoint(), picked.domain.clone());
        let attempt = async {
            let mut resolved = resolve(proxy, downstream, destination, picked).await?;
            authorize(proxy, downstream, checks.as_ref(), &mut resolved)?;
            let options = (&policy.connections, version);
            let connecting = connect_endpoint(proxy, downstream, destination, options, &resolved);
            let connected = match domain {
                None => connecting.await,
                Some(_) => {
                    let has_alternative =
                        || pick(&[&tried, slice::from_ref(&endpoint)].concat()).is_ok();
                    let connecting = Box::pin(connecting);
                    failover::connect_or_give_up(resolved.address, connecting, has_alternative)
                        .await
                }
            };
            Ok::<_, Failure>((connected?, resolved))
        };
        let failure = match attempt.await {
            Ok((connected, resolved)) => {
                // It ends a series of connect failures. After an HTTP error, only a response is a success.
                if guard.is_failing() {
                    failover::record_connect(
                        proxy,
                        destination,
                        &guard,
                        AttemptOutcome::Status(200),
                    );
                }
                guard.record_success();
                if let Some(domain) = &domain {
                    proxy.endpoints.record_reachable(domain);
                }
                return Ok(UpstreamConnection {
                    stream: connected.stream,
                    endpoint: resolved,
                    behind_gateway: connected.behind_gateway,
                    service: destination.service().cloned(),
                    service_port: destination.port_number(),
                    guard,
                    permit,
                });
            }
            Err(failure) if !failure.is_connect_failure() => return Err(failure),
            Err(failure) => failure,
        };
        failover::record_failure(proxy, destination, &guard, domain.as_ref(), &failure);
        tried.push(endpoint);
        tried_domains.push(domain);
        // The connect failure is more informative than "no endpoint left".
        picked = match pick(&tried) {
            Ok(next) if tried.len() < MAX_ATTEMPTS => next,
            Ok(next) if failover::is_untried_domain(&next, &tried_domains) => next,
            _ => return Err(failure),
        };
        proxy.recorder.count_connect_retry();
    }
}

/// What the endpoint of a connection is picked from.
#[derive(Clone, Copy)]
pub(crate) struct Pick<'a> {
    pub destination: &'a Destination,
    pub dest_state: &'a DestinationState,
    pub target: ClientTarget<'a>,
    pub tried: &'a [Endpoint],
}

pub(crate) fn pick(
    proxy: &Proxy,
    downstream: &DownstreamPeer,
    from: Pick<'_>,
) -> Result<PickedEndpoint, Failure> {
    let policy = from.destination.policy();
    // For TCP, the source IP is the only possible hash key.
    let key = match &policy.balancing {
        LbPolicy::Hash(source) => source.key(HashInput {
            headers: &HeaderMap::new(),
            query: None,
            client: downstream.balancing_address(),
        }),
        _ => None,
    };

    let input = PickInput {
        destination: from.destination,
        policy,
        dest_state: from.dest_state,
        key,
        pin: None,
        tried: from.tried,
        caller: downstream.identity.as_ref(),
        client: Some(downstream.balancing_address()),
        requested: from.target,
        reach: downstream.reach,
    };
    failover::pick(proxy, downstream.worker, &proxy.state.read(), input)
}

/// Denies an opaque connection that no NetworkPolicy allows, or that a rule with HTTP conditions may match.
pub(crate) fn authorize(
    proxy: &Proxy,
    downstream: &DownstreamPeer,
    checks: Option<&Arc<Checks>>,
    endpoint: &mut ResolvedEndpoint,
) -> Result<(), Failure> {
    let xds = proxy.state.read();
    let caller = InboundCaller {
        identity: downstream.identity.as_ref(),
        ip: downstream.addr.ip(),
    };
    network::authorize(&xds, &proxy.local, caller, endpoint)?;

    if checks.is_some_and(|checks| checks.needs_allow_rule) {
        return Err(Failure::Denied(Denial::new(
            Code::NoAllowRule,
            "denied: the endpoint's policies allow this client only some HTTP requests",
        )));
    }
    // The stream is not shared, so it names the client for any later policy too.
    endpoint::report(
        &xds,
        &proxy.local,
        caller,
        checks,
        CallerNeed::Address,
        endpoint,
    );

    let Some(rules) = EndpointRules::find(
        &xds,
        &proxy.local,
        &endpoint.workload,
        endpoint.address.port(),
    ) else {
        return Ok(());
    };
    rules.at(endpoint.address).check_connection(caller)
}

/// Resolves an endpoint's address and checks that it may be used. For a route from another namespace, the client must
/// be authorized for the endpoint.
pub(crate) async fn resolve(
    proxy: &Proxy,
    downstream: &DownstreamPeer,
    destination: &Destination,
    picked: PickedEndpoint,
) -> Result<ResolvedEndpoint, Failure> {
    let is_client_chosen = matches!(
        picked.location,
        EndpointLocation::OriginalDst(_) | EndpointLocation::ClientHost(..)
    );
    let mut resolved = proxy
        .hostnames
        .resolve_endpoint(picked, proxy.local.address)
        .await?;
    let is_captured = proxy.state.read().is_captured_gateway(&proxy.local);
    if is_captured && (is_client_chosen || resolved.workload.is_declared()) {
        let mesh = &proxy.state.read().mesh;
        declared::check_captured(mesh, own_workload(mesh, &proxy.local)?, &resolved)?;
    }
    if is_client_chosen && let Some(service) = destination.service() {
        let mesh = &proxy.state.read().mesh;
        client_target::check_address(mesh, &proxy.local.network, service, resolved.address.ip())?;
    } else if resolved.workload.is_declared()
        && !matches!(
            resolved.transport,
            UpstreamTransport::Gateway(_) | UpstreamTransport::Waypoint(_)
        )
    {
        let mesh = &proxy.state.read().mesh;
        let waypoint_pod = own_workload(mesh, &proxy.local)?;
        resolved = declared::resolve(mesh, waypoint_pod, resolved, &mut rand::rng())?;
    }
    if let Destination::Routed {
        service,
        caller: Some(caller),
        ..
    } = destination
    {
        let checked = caller.check_endpoint(&proxy.state.read(), service, &resolved);
        checked.map_err(Failure::Denied)?;
    }

    if destination.policy().requires_mesh_tls && resolved.transport == UpstreamTransport::Plain {
        return Err(Failure::Unreachable {
            workload: resolved.workload.uid.clone(),
            reason: "its DestinationRule has the mode ISTIO_MUTUAL, and it is not in the mesh",
        });
    }

    // The service's waypoint applies the traffic policy itself.
    if let Some(version) = destination.policy().proxy_protocol
        && !matches!(resolved.transport, UpstreamTransport::Waypoint(_))
    {
        resolved.proxy_header = Some(proxy_header(version, downstream, resolved.address));
    }
    if is_captured {
        let may_dial = destination.service().is_some_and(|service| {
            service.is_kubernetes() || *service.namespace == *proxy.local.namespace
        });
        leave_tunnel_to_ztunnel(&mut resolved, may_dial)?;
    }
    Ok(resolved)
}

/// The ztunnel of a gateway in the mesh opens the tunnel, and would refuse one inside another. It finds a waypoint by the
/// service's address, so `may_dial` says that no entry of the gateway's namespace can have that address too.
fn leave_tunnel_to_ztunnel(resolved: &mut ResolvedEndpoint, may_dial: bool) -> Result<(), Failure> {
    match &resolved.transport {
        UpstreamTransport::Tunnel { .. } => {}
        UpstreamTransport::Waypoint(waypoint) => match waypoint.authority() {
            Authority::Addr(service) if may_dial => resolved.address = service,
            _ => {
                return Err(Failure::Unreachable {
                    workload: resolved.workload.uid.clone(),
                    reason: "a gateway in the mesh reaches a waypoint only through a cluster IP",
                });
            }
        },
        _ => return Ok(()),
    }
    resolved.transport = UpstreamTransport::Plain;
    Ok(())
}

/// Names the client, and the address that it dialled, or else the endpoint's.
fn proxy_header(
    version: ProxyProtocol,
    downstream: &DownstreamPeer,
    endpoint: SocketAddr,
) -> Arc<[u8]> {
    // The connections of a tunnel share its port. The previous hop is not trusted to name another address.
    let reported = downstream.propagated.forwarded_for;
    let reported =
        reported.filter(|client| client.ip() == downstream.addr.ip() && client.port() != 0);
    let header = ProxyHeader {
        source: reported.unwrap_or(downstream.addr),
        destination: match downstream.authority {
            Authority::Addr(dialled) => dialled,
            Authority::Host(..) => endpoint,
        },
        identity: None,
        service: None,
    };
    match version {
        ProxyProtocol::V1 => header.encode_v1().into(),
        ProxyProtocol::V2 => header.encode().into(),
    }
}

/// Applies the dial guard.
pub(crate) fn check_address(
    proxy: &Proxy,
    destination: &Destination,
    resolved: &ResolvedEndpoint,
) -> Result<(), Failure> {
    let to = resolved.address;
    let checked = proxy
        .dial_guard
        .check(to.ip(), &proxy.local, &proxy.state.read().mesh);
    if let Err(reason) = checked
        && !(reason == ForbiddenAddress::Own && is_own_listener(proxy, destination, resolved))
    {
        return Err(Failure::ForbiddenAddress { to, reason });
    }
    Ok(())
}

/// Makes one connect attempt. `version` is the HTTP version, or `None` for opaque TCP.
pub(crate) async fn connect_endpoint(
    proxy: &Proxy,
    downstream: &DownstreamPeer,
    destination: &Destination,
    (settings, version): (&ConnectionSettings, Option<HttpVersion>),
    resolved: &ResolvedEndpoint,
) -> Result<Connected, Failure> {
    let connecting = async {
        let mut connected =
            open_transport(proxy, downstream, destination, version, resolved).await?;
        if let Some(header) = &resolved.proxy_header {
            let written = write_header(&mut connected.stream, header);
            let to = resolved.address;
            let written = Box::pin(within(CONNECT_TIMEOUT, to, written)).await?;
            written.map_err(|error| Failure::Connect {
                to,
                error: Arc::new(error),
            })?;
        }
        if let Some(tls) = &resolved.tls {
            // Boxed because the future is large and rarely needed.
            let handshake = Box::pin(originate_tls(
                proxy,
                tls,
                version,
                connected.stream,
                resolved,
            ));
            let (stream, session) = handshake.await?;
            connected.stream = stream;
            connected.tls = Some(Arc::new(session));
        }
        Ok(connected)
    };
    match settings.connect_timeout {
        // Each step has its own timeout.
        None => connecting.await,
        Some(limit) => within(limit, resolved.address, connecting).await?,
    }
}

/// The configured connect timeout, or the default.
pub(crate) fn connect_timeout(settings: &ConnectionSettings) -> Duration {
    settings.connect_timeout.unwrap_or(CONNECT_TIMEOUT)
}

/// Awaits a step of connecting to `to`, for at most `limit`.
pub(crate) async fn within<T>(
    limit: Duration,
    to: SocketAddr,
    future: impl Future<Output = T>,
) -> Result<T, Failure> {
    let result = timeout(limit, future).await;
    result.map_err(|_| Failure::ConnectTimeout { to, limit })
}

/// Flushes, because the server may be the one to speak first.
async fn write_header(stream: &mut UpstreamStream, header: &[u8]) -> std::io::Result<()> {
    stream.write_all(header).await?;
    stream.flush().await
}

async fn originate_tls(
    proxy: &Proxy,
    tls: &TlsSettings,
    version: Option<HttpVersion>,
    stream: UpstreamStream,
    resolved: &ResolvedEndpoint,
) -> Result<(UpstreamStream, TlsSession), Failure> {
    let certificate = match tls.client_cert {
        Some(_) => Ok(None),
        None => proxy.state.read().client_certificate(),
    };
    let client = TlsClient {
        namespace: &proxy.local.namespace,
        certificate: certificate.map_err(|reason| Failure::TlsSettings {
            server: tls.server.to_str().into(),
            reason: reason.into(),
        })?,
    };
    let to = resolved.address;
    let handshake = proxy.tls.handshake(tls, client, version, (stream, to));
    let (stream, session) = within(CONNECT_TIMEOUT, to, handshake).await??;
    Ok((UpstreamStream::Tls(Box::new(stream)), session))
}

/// Whether a Service of the gateway's namespace selects its readiness port, which forwards nothing, or one of its HTTP
/// listeners. Those count a request's re-entries, which ends a loop. After a PROXY header they could not, because it hides the
/// sender.
fn is_own_listener(proxy: &Proxy, destination: &Destination, endpoint: &ResolvedEndpoint) -> bool {
    let port = endpoint.address.port();
    let xds = proxy.state.read();
    let listeners = xds
        .listeners
        .as_ref()
        .filter(|listeners| !listeners.proxy_protocol);
    let listening = listeners.and_then(|listeners| listeners.port(port));
    let is_http = !AdminPorts::DEFAULT.contains(port)
        && listening.is_some_and(|port| port.listeners().all(|listener| listener.is_http()));
    let is_readiness = xds.listeners.is_some() && port == AdminPorts::DEFAULT.readiness;

    (is_http || is_readiness)
        && destination
            .service()
            .is_some_and(|service| *service.namespace == *proxy.local.namespace)
        && own_workload(&xds.mesh, &proxy.local).is_ok_and(|pod| pod.uid == endpoint.workload.uid)
}

async fn open_transport(
    proxy: &Proxy,
    downstream: &DownstreamPeer,
    destination: &Destination,
    version: Option<HttpVersion>,
    resolved: &ResolvedEndpoint,
) -> Result<Connected, Failure> {
    let to = resolved.address;
    check_address(proxy, destination, resolved)?;

    let pool = &proxy.worker(downstream.worker).tunnels;
    let request_for = |authority| {
        let mut request = connect_request(downstream, destination, authority);
        // Another cluster does not know this proxy's pod, so it needs baggage even if the client sent none.
        let (endpoint, local) = (&resolved.workload, &proxy.local);
        if request.baggage.is_none()
            && (endpoint.cluster_id != local.cluster_id || endpoint.network != local.network)
        {
            let mesh = &proxy.state.read().mesh;
            request.baggage = own_workload(mesh, local).ok().map(|pod| baggage(pod));
        }
        request
    };
    let tunnel_failure = |error: OpenError| {
        if error.is_untrusted_root() {
            proxy.recorder.count_untrusted_root("outbound");
        }
        Failure::Tunnel(error)
    };
    match &resolved.transport {
        UpstreamTransport::Plain => Ok(UpstreamStream::Plain(connect_tcp(to).await?).into()),
        UpstreamTransport::Linkerd(sidecar) => {
            let payload = match version {
                _ if resolved.tls.is_some() || resolved.proxy_header.is_some() => Payload::Opaque,
                Some(_)
                    if sidecar.relays_for(
                        &proxy.local.namespace,
                        &proxy.local.gateway,
                        to.port(),
                    ) =>
                {
                    Payload::Opaque
                }
                Some(HttpVersion::Http1) => Payload::Http(SessionProtocol::Http1),
                Some(HttpVersion::Http2) => Payload::Http(SessionProtocol::Http2),
                None => Payload::Unknown,
            };
            // Boxed because the future is large and rarely needed.
            let connecting = Box::pin(async {
                let source = (&proxy.local.identity, &proxy.certificates as _);
                let client = linkerd_bridge::Client::new(source, (sidecar, to), &proxy.hbone);
                let client = client.await.map_err(tunnel_failure)?;
                let socket = connect_tcp(client.address()).await?;
                client
                    .connect(socket, payload)
                    .await
                    .map_err(tunnel_failure)
            });
            Ok(UpstreamStream::Linkerd(connecting.await?).into())
        }
        UpstreamTransport::Tunnel {
            expected,
            caller,
            caller_address,
            enforced,
            checks,
        } => {
            let address = SocketAddr::new(to.ip(), PORT);
            let key = tunnel_key(&proxy.local, expected, address);
            let request = ConnectRequest {
                caller: caller.clone(),
                caller_address: *caller_address,
                enforced: enforced.map(|digest| digest.0),
                checks: checks.as_ref().map(|checks| checks.encode()),
                ..request_for(Authority::from(to))
            };
            let opened = pool.open(&key, &DirectDialer, request).await;
            let (stream, _peer) = opened.map_err(tunnel_failure)?;
            Ok(UpstreamStream::Tunnel(stream).into())
        }
        UpstreamTransport::Waypoint(waypoint) => {
            let key = tunnel_key(&proxy.local, &waypoint.expected, to);
            let request = request_for(waypoint.authority());
            let opened = pool.open(&key, &DirectDialer, request).await;
            let (stream, _peer) = opened.map_err(tunnel_failure)?;
            Ok(UpstreamStream::Tunnel(stream).into())
        }
        UpstreamTransport::Gateway(gateway) => {
            let key = tunnel_key(&proxy.local, &gateway.expected, to);
            let authority = Authority::Host(gateway.host.to_ascii_lowercase(), gateway.port);
            let to_gateway = request_for(authority);
            let target = GatewayTarget {
                expected: Arc::clone(&gateway.inner_expected),
                inner_request: ConnectRequest {
                    network: Some(proxy.local.network.to_string()),
                    caller: gateway.caller.clone(),
                    checks: gateway.checks.as_ref().map(|checks| checks.encode()),
                    ..to_gateway.clone()
                },
                outer_request: ConnectRequest {
                    gateway: gateway.request.clone().boxed(),
                    ..to_gateway
                },
            };
            let dial = gateway_dial(proxy, &gateway.gateway_host);
            let opened = Box::pin(pool.open_via_gateway(&key, &dial, target)).await;
            let (stream, peer) = opened.map_err(tunnel_failure)?;
            let mut labels = WorkloadLabels::from_peer(peer.baggage.as_ref(), &peer.peer);
            if labels.cluster.is_empty() {
                labels.cluster = Arc::clone(&resolved.workload.cluster_id);
            }
            Ok(Connected {
                stream: UpstreamStream::Tunnel(stream),
                behind_gateway: Some(Arc::new(labels)),
                tls: None,
            })
        }
    }
}

/// Tries each permitted address of a gateway's host name.
fn gateway_dial(proxy: &Proxy, host: &str) -> FallbackDial<'static> {
    let mut addresses = proxy.hostnames.addresses(host);
    let mesh = &proxy.state.read().mesh;
    addresses.retain(|ip| proxy.dial_guard.check(*ip, &proxy.local, mesh).is_ok());
    FallbackDial {
        dial: &DirectDialer,
        addresses,
    }
}

async fn connect_tcp(to: SocketAddr) -> Result<TcpStream, Failure> {
    let connected = within(CONNECT_TIMEOUT, to, dial(to)).await?;
    connected.map_err(|error| Failure::Connect {
        to,
        error: Arc::new(error),
    })
}

fn connect_request(
    downstream: &DownstreamPeer,
    destination: &Destination,
    authority: Authority,
) -> ConnectRequest {
    let (propagated, service) = (&downstream.propagated, destination.service());
    ConnectRequest {
        baggage: propagated.baggage.clone(),
        forwarded: Some(Forwarded {
            source: propagated.forwarded_for.or(Some(downstream.addr)),
            host: service.map(|service| service.hostname.to_string()),
        }),
        traceparent: propagated.traceparent,
        ..ConnectRequest::new(authority)
    }
}
