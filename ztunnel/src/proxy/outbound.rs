// SPDX-License-Identifier: Apache-2.0
//! Outbound proxy (port 15001, pod → mesh): route, connect with retries, relay. SOCKS5 connections join this path once
//! their destination is known.
//!
//! A connection that is denied or fails to open is closed with RST, so that the application sees an error and not an
//! empty response. If its SYN is held, it is refused. It fails closed: traffic that requires a tunnel is never sent without one.

mod attempts;
mod client;
mod gateway;
mod hop;
mod probe;
mod retry;
mod same_node;

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{Either, ready};
use hbone::SocketPair;
use mesh::{Endpoint, EndpointHealth, PickContext, Service, Workload};
use ops::workers::WorkerId;
use tokio::net::TcpStream;
use tracing::{Instrument as _, debug_span};

use self::attempts::{ConnectAttempts, ConnectedUpstream};
pub(crate) use self::client::ClientSocket;
use self::hop::{Hop, RejectedRoute};
pub(super) use self::hop::{PodDialer, Upstream};
pub(super) use self::same_node::SameNodeConnection;
use super::connections::TrackedConnection;
use super::context::PodContext;
use super::relay::{Ending, relay_linkerd, relay_sockets, until_stopped};
use crate::dns::hostnames::HostError;
use crate::endpoints::{EndpointGuard, domain_of, endpoint_of};
use crate::failure::Failure;
use crate::route::{self, Route, UnresolvedRoute};
use crate::telemetry::{ConnectionLabels, ConnectionRecord, PeerLabels, Reporter, Security};

/// Maximum number of endpoints that one connection skips because their host name does not resolve.
const MAX_DNS_FALLBACKS: usize = 3;
const NEW_SERVICE_WAIT: Duration = Duration::from_secs(5);

/// Serves a captured connection. `destination` is its original destination.
pub(crate) fn serve(
    pod: Arc<PodContext>,
    worker: WorkerId,
    client: ClientSocket,
    peer: SocketAddr,
    destination: SocketAddr,
) -> impl Future<Output = ()> + Send {
    let relay_pod = Arc::clone(&pod);
    let trace = rand::random();
    let opening = async move {
        let source = match identify(&pod, peer, destination).await {
            Ok(source) => source,
            Err(failure) => {
                pod.record_rejection(Reporter::Source, peer, destination, &failure);
                client.reject(&failure, worker).await;
                return None;
            }
        };
        let ctx = OutboundContext {
            pod: &pod,
            worker,
            peer,
            original: destination,
            source: &source,
            trace,
        };
        ctx.open(client).await
    };
    let span = debug_span!("outbound", id = format_args!("{trace:032x}"));
    // Once the connection is open, its tracker entry delivers an abort like any other stop.
    let opening = relay_pod.until_aborted(opening.instrument(span));
    // Boxed: the setup future is large and short-lived, while the relay may run for days. No async block around both
    // either: it would reserve space for the two at once.
    Box::pin(opening).then(move |open| match open {
        Some(open) => Either::Left(open.relay(relay_pod, None)),
        None => Either::Right(ready(())),
    })
}

/// Routes a connection and relays it until it ends.
pub(crate) async fn route_and_relay(ctx: OutboundContext<'_>, client: ClientSocket) {
    let span = debug_span!("outbound", id = format_args!("{:032x}", ctx.trace));
    let task = async {
        if let Some(open) = Box::pin(ctx.open(client)).await {
            open.relay(Arc::clone(ctx.pod), None).await;
        }
    };
    task.instrument(span).await;
}

/// Identifies the client workload.
async fn identify(
    pod: &PodContext,
    peer: SocketAddr,
    destination: SocketAddr,
) -> Result<Arc<Workload>, Failure> {
    // Checked before any waiting: such a connection comes from this proxy itself.
    if pod.proxy_ports().is_loop(destination, &[peer.ip()]) {
        return Err(Failure::Loop(destination));
    }
    pod.workload_for_outbound(peer.ip(), destination).await
}

/// The state used to route and open one outbound connection.
pub(crate) struct OutboundContext<'a> {
    pub pod: &'a Arc<PodContext>,
    pub worker: WorkerId,
    /// The source address: one of the pod's, or that of a guest inside the pod.
    pub peer: SocketAddr,
    /// The original destination.
    pub original: SocketAddr,
    pub source: &'a Workload,
    /// The trace id that correlates the logs of both ends.
    pub trace: u128,
}

impl OutboundContext<'_> {
    /// The source address reported to other proxies. Always an address of the workload, because they may authorize by
    /// it.
    fn reported_source(&self) -> Option<SocketAddr> {
        let addresses = &self.source.addresses;
        if addresses.contains(&self.peer.ip()) {
            return Some(self.peer);
        }
        let ip = addresses
            .iter()
            .min_by_key(|ip| ip.is_ipv4() != self.peer.is_ipv4())?;
        Some(SocketAddr::new(*ip, self.peer.port()))
    }

    /// Connects upstream. Returns `None` if the connection was rejected or failed, which has been recorded.
    async fn open(&self, client: ClientSocket) -> Option<OpenConnection> {
        if let Err(failure) = self.fetch_on_demand(self.original).await {
            let pod = self.pod;
            pod.record_rejection(Reporter::Source, self.peer, self.original, &failure);
            client.reject(&failure, self.worker).await;
            return None;
        }
        let hop = match self.next_hop(&[]).await {
            Err(rejected) if rejected.is_unannounced() => {
                Box::pin(self.await_service(rejected)).await
            }
            decided => decided,
        };
        match hop {
            Ok(hop) => self.open_via(client, hop).await,
            Err(rejected) => {
                let failure = self.record_rejection(rejected);
                client.reject(&failure, self.worker).await;
                None
            }
        }
    }

    /// A client can learn a new Service's address from DNS just before this proxy hears of that Service.
    async fn await_service(&self, rejected: RejectedRoute) -> Result<Hop, RejectedRoute> {
        let mut changes = self.pod.shared.mesh.changes();
        let announced = async {
            loop {
                match self.next_hop(&[]).await {
                    Err(again) if again.is_unannounced() && changes.changed().await.is_ok() => {}
                    decided => return decided,
                }
            }
        };
        let decided = tokio::time::timeout(NEW_SERVICE_WAIT, announced).await;
        decided.unwrap_or(Err(rejected))
    }

    async fn open_via(&self, client: ClientSocket, hop: Hop) -> Option<OpenConnection> {
        let pod = self.pod;
        if hop.is_loop(&client) {
            let failure = Failure::Loop(hop.to);
            pod.record_rejection(Reporter::Source, self.peer, hop.to, &failure);
            client.reject(&failure, self.worker).await;
            return None;
        }
        let tracked = pod.connections.track(self.worker, None, hop.view(self));
        let attempts = ConnectAttempts::new(self, &client);
        let (record, connected) = attempts.connect(hop, &tracked).await;
        let ConnectedUpstream { upstream, guard } = match connected {
            Ok(connected) => connected,
            Err(failure) => {
                let rejection = client.rejection(&failure, self.worker);
                record.close(Err(failure));
                rejection.await;
                return None;
            }
        };
        match client.accept(self.worker).await {
            Ok(client) => Some(OpenConnection {
                client,
                upstream,
                original: self.original,
                record,
                tracked,
                guard,
            }),
            Err(error) => {
                record.close(Err(Failure::Relay(error.to_string())));
                None
            }
        }
    }

    /// Fetches the resources for a destination if on-demand xDS is enabled.
    async fn fetch_on_demand(&self, destination: SocketAddr) -> Result<(), Failure> {
        let shared = &self.pod.shared;
        let Some(on_demand) = &shared.on_demand else {
            return Ok(());
        };
        let required = |store: &mesh::Store| {
            let health = shared.endpoints.health();
            let input = route::RouteInput {
                destination,
                ..self.route_input(&health, &[])
            };
            route::required_keys::outbound(store, &input)
        };
        Ok(Box::pin(on_demand.fetch(&shared.mesh, required)).await?)
    }

    /// Picks the next hop, using the same-node shortcut if it is allowed and possible.
    async fn next_hop(&self, tried: &[Endpoint]) -> Result<Hop, RejectedRoute> {
        let route = self.route(tried).await;
        let route = self.reroute_declared(route, tried).await?;
        let shortcut = same_node::shortcut(self, &route);
        let domain = domain_of(&route, self.source);
        let flow = self.egress_flow(&route);
        let mut hop = Hop::from_route(route)?;
        hop.flow = flow;
        hop.domain = domain;
        Ok(match shortcut {
            Some(shortcut) => hop.with_shortcut(shortcut),
            None => hop,
        })
    }

    fn egress_flow(&self, route: &Route) -> Option<Box<network_policy::Flow>> {
        self.source.network_policy.as_ref()?;
        let egress = route::egress::Egress {
            store: &self.pod.shared.mesh.read(),
            network: &self.pod.shared.settings.network,
            source: self
                .source
                .policy_endpoint(self.reported_source().unwrap_or(self.peer).ip()),
            original: self.original,
        };
        egress.flow(route).map(Box::new)
    }

    /// Looks up the owner of a declared endpoint's address and reroutes to it. The owner may be known only now, after
    /// DNS resolution or an on-demand xDS lookup.
    async fn reroute_declared(
        &self,
        route: Route,
        tried: &[Endpoint],
    ) -> Result<Route, RejectedRoute> {
        let Some(endpoint) = route::declared_address(&route) else {
            return Ok(route);
        };
        self.fetch_on_demand(endpoint)
            .await
            .map_err(|failure| RejectedRoute {
                reason: route::RouteError::UnknownOwner {
                    endpoint,
                    cause: failure.to_string(),
                },
                service: None,
            })?;
        let shared = &self.pod.shared;
        let store = shared.mesh.read();
        let health = shared.endpoints.health();
        let input = self.route_input(&health, tried);
        Ok(route::reroute_declared(
            &store,
            &input,
            route,
            &mut rand::rng(),
        ))
    }

    /// Routes the connection, skipping endpoints that were tried or whose host name does not resolve.
    async fn route(&self, tried: &[Endpoint]) -> Route {
        let mut tried = Cow::Borrowed(tried);
        let mut dns_failure = None;
        loop {
            let unresolved = match (self.route_once(&tried), dns_failure.take()) {
                (Route::Unresolved(unresolved), _) => unresolved,
                // The last DNS error is more informative than "no endpoint left".
                (Route::Rejected { .. }, Some(rejected)) => return rejected,
                (route, _) => return route,
            };
            let endpoint = endpoint_of(unresolved.route());
            match self.resolve(&unresolved).await {
                Ok(ip) => return unresolved.with_ip(ip),
                Err(error) => match endpoint.filter(|endpoint| !tried.contains(endpoint)) {
                    Some(untried) if tried.len() < MAX_DNS_FALLBACKS => {
                        tried.to_mut().push(untried);
                        dns_failure = Some(unresolved.reject(error));
                    }
                    _ => return unresolved.reject(error),
                },
            }
        }
    }

    async fn resolve(&self, unresolved: &UnresolvedRoute) -> Result<IpAddr, HostError> {
        let resolver = &self.pod.shared.host_resolver;
        let (host, original) = (unresolved.host(), unresolved.original());
        let sockets = self.pod.dns_sockets();
        // Rarely needed, and large.
        Box::pin(resolver.resolve(sockets, self.source, host, original)).await
    }

    fn route_once(&self, tried: &[Endpoint]) -> Route {
        let shared = &self.pod.shared;
        // Always lock in this order, because writers wait for both locks.
        let store = shared.mesh.read();
        let health = shared.endpoints.health();
        let input = self.route_input(&health, tried);
        let route = route::route(&store, input, &mut rand::rng());
        let may_probe = !health.domains.is_empty();
        drop((store, health));
        if may_probe {
            probe::start_if_due(self);
        }
        route
    }

    fn route_input<'s>(
        &'s self,
        health: &'s EndpointHealth,
        tried: &'s [Endpoint],
    ) -> route::RouteInput<'s> {
        route::RouteInput {
            source: self.source,
            source_ip: self.peer.ip(),
            destination: self.original,
            network: &self.pod.shared.settings.network,
            proxy_ports: self.pod.proxy_ports(),
            pick_context: PickContext {
                health,
                tried,
                now: Instant::now(),
            },
        }
    }

    fn record_rejection(&self, RejectedRoute { reason, service }: RejectedRoute) -> Failure {
        let failure = Failure::from(reason);
        let (destination, service) = (PeerLabels::default(), service.as_deref());
        let labels = labels(self.source, destination, service, Security::Unknown);
        let recorder = &self.pod.shared.recorder;
        recorder.record_rejection(&labels, self.peer, self.original, &failure);
        failure
    }
}

/// An outbound connection whose upstream is connected.
pub(super) struct OpenConnection {
    pub(super) client: TcpStream,
    pub(super) upstream: Upstream,
    /// The original destination.
    pub(super) original: SocketAddr,
    pub(super) record: ConnectionRecord,
    pub(super) tracked: TrackedConnection,
    pub(super) guard: Option<EndpointGuard>,
}

impl OpenConnection {
    /// Relays until the connection ends. The size of this future is the memory cost of an idle connection.
    /// `unsent` is the [`SocketPair::unsent`] of a resumed connection.
    pub(super) fn relay(
        self,
        pod: Arc<PodContext>,
        unsent: Option<Box<[Bytes; 2]>>,
    ) -> impl Future<Output = ()> + Send {
        let Self {
            client,
            upstream,
            original,
            record,
            tracked,
            guard,
        } = self;
        let meter = record.meter();
        let relay = match upstream {
            Upstream::Tunnel(stream) => {
                Either::Left(until_stopped(stream.relay_to(client, meter), tracked))
            }
            // The variants without a tunnel are boxed, so that they do not enlarge the tunnel's future.
            Upstream::Plain(far) => {
                let (near, meter, mut tracked) = (client, Arc::clone(meter), tracked);
                let relay = async move {
                    let sockets = SocketPair { near, far, unsent };
                    let end = relay_sockets(sockets, &meter, &mut tracked).await;
                    (end.into(), tracked)
                };
                Either::Right(relay.boxed())
            }
            Upstream::Linkerd(far) => {
                let (meter, mut tracked) = (Arc::clone(meter), tracked);
                let relay = async move {
                    let ending = relay_linkerd(client, far, &meter, &mut tracked).await;
                    (ending, tracked)
                };
                Either::Right(relay.boxed())
            }
            Upstream::SameNode(local) => {
                let relay = local.relay(client, unsent, Arc::clone(meter), tracked);
                Either::Right(relay.boxed())
            }
        };
        relay.map(move |(ending, tracked): (Ending, _)| {
            pod.hints.record(original, record.meter());
            ending.finish(record, &tracked, Some(original), guard);
        })
    }
}

pub(super) fn labels(
    source: &Workload,
    destination: PeerLabels,
    service: Option<&Service>,
    security: Security,
) -> ConnectionLabels {
    let principal = security.is_authenticated().then(|| source.identity.clone());
    ConnectionLabels {
        reporter: Reporter::Source,
        source: PeerLabels::from_workload(source).with_principal(principal),
        destination,
        service: service.map(Into::into),
        security,
        protocol: network_policy::Protocol::Tcp,
        is_detour: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size of the future that a handler returns, without calling it.
    fn size_of_future<A, B, C, D, E, F>(_: impl FnOnce(A, B, C, D, E) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn idle_connections_stay_small() {
        // The listener adds 64 bytes. The runtime adds 104 and rounds up to a multiple of 128.
        let size = size_of_future(serve);
        assert!(size <= 216, "from a pod: {size} bytes");
    }
}
