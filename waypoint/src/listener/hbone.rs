// SPDX-License-Identifier: Apache-2.0
//! The HBONE listener (port 15008). Each stream of a tunnel is one connection: its destination is resolved, it is
//! authorized at L4, and then it is served.
//!
//! The peer's identity comes from the tunnel's mTLS handshake; nothing inside the tunnel can change it. Only
//! destinations bound to this waypoint are served. Others get an error status, with the reason in the log, metrics and
//! config dump.
//!
//! An east-west gateway uses the same listener with another [`StreamService`].

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hbone::wire::{Authority, Baggage, ConnectRequest, MalformedRequest};
use hbone::{
    Handler, Incoming, Meter, PeekedBytes, RelayOutcome, ServeError, Server, StopToken, Stream,
    TunnelFault, relay_streams,
};
use http::StatusCode;
use identity::tls;
use l7_proxy::destination::Destination;
use l7_proxy::downstream::{Downstream, DownstreamPeer, PropagatedMetadata, Transport};
use l7_proxy::endpoints::Reach;
use l7_proxy::failure::{Failure, Flag};
use l7_proxy::policy::ConnectionVerdict;
use l7_proxy::proxy::Proxy;
use l7_proxy::state::{XdsState, own_workload};
use l7_proxy::telemetry::{ConnectionInfo, Rejected};
use l7_proxy::{connection, policy};
use mesh::guard::Checks;
use ops::workers::WorkerId;
use proxy_core::telemetry::{WorkloadLabels, baggage};
use spiffe::SpiffeId;
use tokio::net::TcpStream;
use tracing::{Instrument as _, debug, debug_span, info};

use crate::worker;

/// How long a connection waits for missing xDS configuration before it is rejected.
const CONFIG_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the streams of a listener's tunnels.
pub(crate) trait StreamService: Send + Sync + 'static {
    const CLIENTS: Clients;

    fn serve_stream(
        &self,
        proxy: &Arc<Proxy>,
        peer: DownstreamPeer,
        incoming: Box<Incoming>,
    ) -> impl Future<Output = ()> + Send;
}

/// Where the clients of a listener are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Clients {
    AnyNetwork,
    OtherNetworks,
}

/// Serves an accepted socket as a waypoint, until its tunnel closes.
pub async fn serve(proxy: Arc<Proxy>, socket: TcpStream, peer: SocketAddr) {
    serve_with(proxy, Waypoint, socket, peer).await;
}

/// Hands an accepted socket to a worker, and waits until its tunnel closes.
pub(crate) async fn serve_with(
    proxy: Arc<Proxy>,
    service: impl StreamService,
    socket: TcpStream,
    peer: SocketAddr,
) {
    let shared = Arc::clone(&proxy);
    let serve = move |worker, socket, peer| serve_tunnel(shared, service, worker, socket, peer);
    worker::serve(&proxy.workers, socket, peer, serve).await;
}

/// Runs the mTLS handshake and serves the tunnel until it closes.
async fn serve_tunnel(
    proxy: Arc<Proxy>,
    service: impl StreamService,
    worker: WorkerId,
    socket: TcpStream,
    peer: SocketAddr,
) {
    let identity = &proxy.local.identity;
    let certificate = match proxy.certificates.certificate(identity).await {
        Ok(certificate) => certificate,
        Err(error) => {
            let failure = Failure::Certificate(error.to_string().into());
            return proxy.recorder.record_tunnel_failure(peer, &failure);
        }
    };
    let server = Server::new(proxy.hbone.clone());
    let drain = proxy.draining.watch();
    let handler = Arc::new(StreamHandler {
        proxy: Arc::clone(&proxy),
        worker,
        peer_addr: peer,
        service,
    });
    if let Err(error) = server.serve(socket, certificate, handler, drain).await {
        record_serve_error(&proxy, peer, error);
    }
}

/// Logs and counts a failed handshake or tunnel.
pub(super) fn record_serve_error(proxy: &Proxy, peer: SocketAddr, error: ServeError) {
    let handshake_failure = handshake_reason(&error);
    if error.is_untrusted_root() {
        proxy.recorder.count_untrusted_root("inbound");
    }
    let failure = match error {
        ServeError::Certificate(reason) => Failure::Certificate(reason),
        ServeError::Handshake(error) if tls::is_revoked(&error) => {
            Failure::Revoked("client's certificate is revoked".into())
        }
        // Each of its streams has logged its own failure.
        ServeError::Revoked(reason) => return info!(%peer, %reason, "tunnel ended"),
        ServeError::Tunnel(error) if error.fault() == TunnelFault::Protocol => {
            Failure::ClientProtocol(error)
        }
        ServeError::Tunnel(error) => return debug!(%peer, %error, "tunnel failed"),
        ServeError::Handshake(_) | ServeError::HandshakeTimeout(_) | ServeError::PeerIdentity => {
            Failure::ClientHandshake(error.to_string().into())
        }
    };
    proxy.recorder.record_tunnel_failure(peer, &failure);
    if let Some(reason) = handshake_failure {
        proxy.recorder.count_handshake_failure(reason);
    }
}

/// The metric label of an error, if the handshake failed.
fn handshake_reason(error: &ServeError) -> Option<&'static str> {
    match error {
        ServeError::Handshake(error) => Some(tls::handshake_reason(error)),
        ServeError::HandshakeTimeout(_) => Some("timeout"),
        ServeError::PeerIdentity => Some("no_identity"),
        ServeError::Certificate(_) | ServeError::Tunnel(_) | ServeError::Revoked(_) => None,
    }
}

/// Handles the streams of one tunnel.
struct StreamHandler<S> {
    service: S,
    proxy: Arc<Proxy>,
    worker: WorkerId,
    peer_addr: SocketAddr,
}

impl<S: StreamService> Handler for StreamHandler<S> {
    // Not an async function, and the request is boxed: otherwise the future would hold three copies of it for its
    // lifetime.
    fn connect(self: Arc<Self>, incoming: Incoming) -> impl Future<Output = ()> + Send + 'static {
        let trace = incoming.request.traceparent.map(|parent| parent.trace());
        let trace = trace.unwrap_or_else(rand::random);
        let span =
            debug_span!("connection", id = format_args!("{trace:032x}"), peer = %incoming.peer);
        self.serve_stream(Box::new(incoming)).instrument(span)
    }

    fn malformed(&self, peer: &SpiffeId, error: MalformedRequest) {
        let conn = ConnectionInfo {
            scheme: "http",
            source: self.peer_addr,
            identity: Some(peer.clone()),
            authority: "".into(),
        };
        self.proxy
            .recorder
            .record_rejection(&conn, &Failure::Malformed(error));
    }
}

/// Serves the streams of a waypoint.
struct Waypoint;

impl StreamService for Waypoint {
    const CLIENTS: Clients = Clients::AnyNetwork;

    #[expect(
        clippy::manual_async_fn,
        reason = "an async function's future would hold its arguments twice"
    )]
    fn serve_stream(
        &self,
        proxy: &Arc<Proxy>,
        mut peer: DownstreamPeer,
        mut incoming: Box<Incoming>,
    ) -> impl Future<Output = ()> + Send {
        async move {
            // Boxed: this future is large and short-lived, while the connection may last for days.
            let admitted = Box::pin(async {
                let detour = DetourRequest::of(&incoming.request);
                tokio::select! {
                    admitted = admit_stream(proxy, &mut peer, detour) => admitted,
                    error = incoming.cancelled() => Err(Failure::client_gone(error)),
                }
            });
            let destination = match admitted.await {
                Ok(destination) => destination,
                Err(failure) => return reject(proxy, &peer, *incoming, &failure),
            };
            // A client on another network learns only from the baggage which workload and cluster it has reached.
            let own_baggage = (peer.reach == Reach::OwnCluster).then(|| {
                let xds = proxy.state.read();
                let pod = own_workload(&xds.mesh, &proxy.local).ok()?;
                Some(Box::new(baggage(pod)))
            });
            let stream = ConnectStream(incoming, own_baggage.flatten());
            let downstream = Downstream {
                peer,
                server_name: None,
                destination,
            };
            connection::serve(Arc::clone(proxy), downstream, stream).await;
        }
    }
}

impl<S: StreamService> StreamHandler<S> {
    async fn serve_stream(self: Arc<Self>, incoming: Box<Incoming>) {
        let proxy = &self.proxy;
        let Some(_permit) = proxy.connection_quota.acquire(incoming.peer.namespace(), 1) else {
            let failure = Failure::ConnectionLimit(proxy.limits.connections);
            return reject(proxy, &self.identify_peer(&incoming), *incoming, &failure);
        };
        let service = &self.service;
        service
            .serve_stream(proxy, self.identify_peer(&incoming), incoming)
            .await;
    }

    fn identify_peer(&self, incoming: &Incoming) -> DownstreamPeer {
        let client = TunnelClient {
            clients: S::CLIENTS,
            worker: self.worker,
            addr: self.peer_addr,
            identity: &incoming.peer,
        };
        client.identify(&self.proxy, &incoming.request)
    }
}

/// The authenticated end of a tunnel.
pub(crate) struct TunnelClient<'a> {
    pub clients: Clients,
    pub worker: WorkerId,
    pub addr: SocketAddr,
    pub identity: &'a SpiffeId,
}

impl TunnelClient<'_> {
    pub(crate) fn identify(&self, proxy: &Proxy, request: &ConnectRequest) -> DownstreamPeer {
        let xds = proxy.state.read();
        let network = &proxy.local.network;
        let sender = xds.mesh.workload_by_ip(network, self.addr.ip());
        let claimed = request.network.as_ref();
        let is_remote = self.clients == Clients::OtherNetworks
            || sender.is_some_and(|sender| sender.relays_for(self.identity))
            || claimed.is_some_and(|claimed| !claimed.eq_ignore_ascii_case(network));
        // On one network, a client that has picked an endpoint of this cluster names the service by its host.
        let is_for_this_cluster = matches!(request.authority, Authority::Host(..))
            && sender.is_some_and(|sender| sender.cluster_id != proxy.local.cluster_id);

        // Prefer the workload found by source IP to the client's unverified baggage. Networks may share addresses.
        let source = match sender {
            Some(workload) if !is_remote && workload.identity == *self.identity => {
                WorkloadLabels::from_workload(workload)
            }
            _ => WorkloadLabels::from_peer(request.baggage.as_ref(), self.identity),
        };
        let forwarded = request.forwarded.as_ref();
        DownstreamPeer {
            scheme: "http",
            worker: self.worker,
            addr: self.addr,
            identity: Some(self.identity.clone()),
            source: source.with_principal(self.identity.clone()),
            authority: request.authority.clone(),
            propagated: PropagatedMetadata {
                baggage: request.baggage.clone(),
                forwarded_for: forwarded.and_then(|forwarded| forwarded.source),
                traceparent: request.traceparent,
                default_host: None,
            },
            reach: if is_remote || is_for_this_cluster {
                Reach::OwnCluster
            } else {
                Reach::AnyCluster
            },
        }
    }
}

/// What a ztunnel says in the stream of a detour.
pub(crate) struct DetourRequest {
    checks: Checks,
    caller: Option<SpiffeId>,
    caller_address: Option<IpAddr>,
}

impl DetourRequest {
    pub(crate) fn of(request: &ConnectRequest) -> Option<Self> {
        let checks = Checks::decode(request.checks.as_ref()?);
        // A waypoint on another network cannot tell whether it calls a pod or a waypoint.
        checks.remote_guards.is_none().then(|| Self {
            checks,
            caller: request.caller.clone(),
            caller_address: request.caller_address,
        })
    }
}

/// As [`admit`]. For a detour, `peer` becomes the real caller.
pub(crate) async fn admit_stream(
    proxy: &Proxy,
    peer: &mut DownstreamPeer,
    detour: Option<DetourRequest>,
) -> Result<Destination, Failure> {
    let (Some(detour), Some(identity)) = (detour, &peer.identity) else {
        return admit(proxy, peer).await;
    };
    let sender = (identity, peer.addr.ip());
    let resolve = |xds: &XdsState| {
        Destination::of_detour(xds, &proxy.local, sender, &peer.authority, &detour.checks)
    };
    let destination = proxy.state.wait_for(CONFIG_WAIT_TIMEOUT, resolve).await?;

    let address = SocketAddr::new(detour.caller_address.unwrap_or(peer.addr.ip()), 0);
    *peer = reported_caller(
        proxy,
        peer.worker,
        address,
        detour.caller,
        peer.authority.clone(),
    );
    Ok(destination)
}

/// The caller of a pod, as that pod's ztunnel reports it.
pub(super) fn reported_caller(
    proxy: &Proxy,
    worker: WorkerId,
    addr: SocketAddr,
    identity: Option<SpiffeId>,
    authority: Authority,
) -> DownstreamPeer {
    let xds = proxy.state.read();
    let workload = xds.mesh.workload_by_ip(&proxy.local.network, addr.ip());
    let source = match (workload, &identity) {
        (Some(workload), None) => WorkloadLabels::from_workload(workload),
        (None, None) => WorkloadLabels::default(),
        (Some(workload), Some(identity)) if workload.identity == *identity => {
            WorkloadLabels::from_workload(workload).with_principal(identity.clone())
        }
        (_, Some(identity)) => {
            WorkloadLabels::from_peer(None, identity).with_principal(identity.clone())
        }
    };
    DownstreamPeer {
        scheme: "http",
        worker,
        addr,
        source,
        identity,
        authority,
        propagated: PropagatedMetadata::default(),
        reach: Reach::AnyCluster,
    }
}

/// Resolves the destination and authorizes the connection at L4. Waits up to [`CONFIG_WAIT_TIMEOUT`] for missing
/// config.
pub(super) async fn admit(proxy: &Proxy, peer: &DownstreamPeer) -> Result<Destination, Failure> {
    admit_to(proxy, peer, |xds| {
        Destination::resolve(xds, &proxy.local, &peer.authority, peer.namespace())
    })
    .await
}

/// As [`admit`], for the destination that `resolve` finds.
pub(super) async fn admit_to(
    proxy: &Proxy,
    peer: &DownstreamPeer,
    resolve: impl Fn(&XdsState) -> Result<Destination, l7_proxy::state::UnservedError>,
) -> Result<Destination, Failure> {
    let local = &proxy.local;
    let attrs = peer.connection_attrs(local.address);
    let try_admit = |xds: &XdsState| {
        let destination = resolve(xds)?;
        if let Err(failure) = check_exposed(xds, &local.network, peer, &destination) {
            return Ok(Err(failure));
        }
        let pod = own_workload(&xds.mesh, local)?;
        let policies = xds.mesh.policies_referenced_by(pod);
        match policy::decide(&policies, &attrs) {
            ConnectionVerdict::Allowed => Ok(Ok(destination)),
            ConnectionVerdict::Denied(reason) => Ok(Err(Failure::Denied(reason))),
            ConnectionVerdict::Missing(reason) => Err(Failure::Denied(reason)),
        }
    };
    proxy.state.wait_for(CONFIG_WAIT_TIMEOUT, try_admit).await?
}

/// An east-west gateway cannot read the tunnel that it relays, so the waypoint checks that it names an exposed service.
fn check_exposed(
    xds: &XdsState,
    network: &str,
    peer: &DownstreamPeer,
    destination: &Destination,
) -> Result<(), Failure> {
    let is_exposed = matches!(peer.authority, Authority::Host(..))
        && destination.service().is_some_and(|service| service.exposed);
    if is_exposed || peer.reach == Reach::AnyCluster {
        return Ok(());
    }
    let sender = xds.mesh.workload_by_ip(network, peer.addr.ip());
    match sender.is_some_and(|sender| sender.east_west_gateway) {
        true => Err(Failure::Routing {
            flag: Flag::NoRoute,
            reason: format!("{} is not exposed to other networks", peer.authority).into(),
        }),
        false => Ok(()),
    }
}

pub(crate) fn reject(proxy: &Proxy, peer: &DownstreamPeer, incoming: Incoming, failure: &Failure) {
    record_rejection(proxy, peer, failure);
    incoming.reject(failure.status());
}

pub(super) fn record_rejection(proxy: &Proxy, peer: &DownstreamPeer, failure: &Failure) {
    let service = {
        let mesh = &proxy.state.read().mesh;
        let namespace = Some(peer.namespace());
        let service = match &peer.authority {
            Authority::Addr(address) => {
                mesh.service_by_vip(&proxy.local.network, address.ip(), namespace)
            }
            Authority::Host(host, _) => mesh.service_by_host(host, namespace),
        };
        service.map(|service| service.as_ref().into())
    };
    let rejected = Rejected {
        conn: &peer.connection_info(),
        source: &peer.source,
        service,
        port: peer.authority.port(),
        protocol: network_policy::Protocol::Tcp,
    };
    proxy.recorder.record_rejected_connection(rejected, failure);
}

/// A CONNECT request that waits for its response, and the baggage of that response.
struct ConnectStream(Box<Incoming>, Option<Box<Baggage>>);

impl Transport for ConnectStream {
    type Stream = Stream;

    fn accept(self) -> Result<Stream, Failure> {
        self.0
            .accept(self.1.as_deref())
            .map_err(Failure::client_gone)
    }

    fn reject(self, status: StatusCode) {
        self.0.reject(status);
    }

    async fn cancelled(&mut self) -> Failure {
        Failure::client_gone(self.0.cancelled().await)
    }

    fn reset(client: &mut Stream) {
        client.reset();
    }

    fn flushed(client: &mut Stream) -> impl Future<Output = ()> + Send {
        client.flushed()
    }

    fn relay_to_tunnel<'a>(
        client: Stream,
        upstream: Stream,
        peeked: PeekedBytes,
        meter: &'a Meter,
        stop: &'a StopToken,
    ) -> impl Future<Output = RelayOutcome> + Send {
        relay_streams(client, upstream, peeked, meter, stop)
    }

    fn relay_to_socket(
        client: Stream,
        upstream: TcpStream,
        meter: &Arc<Meter>,
        stop: &StopToken,
    ) -> impl Future<Output = RelayOutcome> + Send {
        client.relay(upstream, meter, stop)
    }
}
