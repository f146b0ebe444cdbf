// SPDX-License-Identifier: Apache-2.0
//! A UDP flow that the pod's application begins: routed, authorized, and then tunnelled or passed on unchanged.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use capture::contract::INBOUND_HBONE_PORT;
use capture::udp::Envelope;
use hbone::PoolKey;
use hbone::datagrams::{self, FlowError};
use hbone::wire::{ConnectRequest, Forwarded, Payload};
use mesh::balance::server_identities;
use mesh::{Store, Workload};
use network_policy::Protocol;
use proxy_core::telemetry::baggage;
use tokio::net::UdpSocket;

use super::Origin;
use super::flows::{Ends, Entry};
use crate::failure::Failure;
use crate::proxy::connections::{
    CONNECT_UDP, ConnectionView, RequestedDestination, TrackedConnection, UDP,
};
use crate::proxy::context::PodContext;
use crate::proxy::judge::InboundAttributes;
use crate::proxy::network_policies::{CheckedFlow, Inbound, denied};
use crate::proxy::outbound::{PodDialer, labels};
use crate::route::RouteError;
use crate::route::required_keys::RequiredKeys;
use crate::route::udp::{ANY_PORT, UdpInput, UdpRoute};
use crate::telemetry::external_hosts::{Callee, Outcome};
use crate::telemetry::{
    ConnectionInfo, ConnectionLabels, ConnectionRecord, PeerLabels, Reporter, Security,
};

/// Serves a flow whose first datagram has this origin and envelope.
pub(super) async fn serve(pod: Arc<PodContext>, entry: Entry, origin: Origin, first: Envelope) {
    entry
        .is_reversed
        .store(origin == Origin::Reply, Ordering::Relaxed);
    let flow = match entry
        .unless_evicted(Box::pin(OutboundFlow::route(&pod, &entry)))
        .await
    {
        Some(Ok(flow)) => flow,
        Some(Err(failure)) => {
            pod.record_udp_rejection(Reporter::Source, first, &failure);
            return entry.block().await;
        }
        None => return,
    };
    // Its client, such as a gateway, cannot be reached by a tunnel, and expects no plaintext.
    if origin != Origin::Application && flow.route.endpoint.or(flow.route.relay_to).is_none() {
        return entry.block().await;
    }

    flow.record_tunnel();
    let (record, tracked) = flow.open();
    let result = flow.run(first, &record, tracked).await;
    // The client's policies may allow only the flows that it begins.
    if origin == Origin::Reply
        && matches!(
            &result,
            Err(Failure::Tunnel(hbone::OpenError::Rejected {
                status: 401,
                ..
            }))
        )
    {
        entry.prompt_client();
    }

    let has_failed = result.is_err();
    flow.record_tunnel();
    record.close(result);
    if has_failed {
        entry.block().await;
    }
}

struct OutboundFlow<'a> {
    pod: &'a Arc<PodContext>,
    entry: &'a Entry,
    source: Arc<Workload>,
    /// The address that the client dialled, or that of the host behind it.
    destination: SocketAddr,
    route: UdpRoute,
}

impl<'a> OutboundFlow<'a> {
    async fn route(pod: &'a Arc<PodContext>, entry: &'a Entry) -> Result<Self, Failure> {
        let Ends { local, remote } = entry.ends;
        let shared = &pod.shared;
        let source = pod.workload_for_outbound(local.ip(), remote).await?;
        fetch(pod, &source, remote).await?;
        let destination = pod.resolve_udp(&source, remote).await?;
        fetch(pod, &source, destination).await?;

        let route = route(&shared.mesh.read(), &source, entry, destination)?;
        *entry.endpoint.lock() = route.endpoint;
        Ok(Self {
            pod,
            entry,
            source,
            destination,
            route,
        })
    }

    fn record_tunnel(&self) {
        if let Some(endpoint) = self.route.endpoint {
            self.entry.tunnelled().record(self.entry.ends.remote);
            self.entry
                .tunnelled()
                .record(SocketAddr::new(endpoint.ip(), ANY_PORT));
        }
    }

    fn open(&self) -> (ConnectionRecord, TrackedConnection) {
        let Self { pod, route, .. } = self;
        let Ends { local, remote } = self.entry.ends;
        let (next_hop, security, protocol) = match route.endpoint {
            Some(endpoint) => (
                SocketAddr::new(endpoint.ip(), INBOUND_HBONE_PORT),
                Security::MutualTls,
                CONNECT_UDP,
            ),
            None => (route.relay_to.unwrap_or(remote), Security::Unknown, UDP),
        };
        let peer = route
            .workload
            .as_deref()
            .map(PeerLabels::with_identity_of)
            .unwrap_or_default();
        let info = ConnectionInfo {
            labels: ConnectionLabels {
                protocol: Protocol::Udp,
                ..labels(&self.source, peer, route.service.as_deref(), security)
            },
            source: local,
            destination: next_hop,
            authority: route.endpoint.map(Into::into),
        };
        let view = ConnectionView {
            src: local,
            original_dst: Some(RequestedDestination::Address(remote)),
            actual_dst: next_hop,
            protocol,
            verdict: None,
            direct_to: None,
        };
        if route.workload.is_none() && route.service.is_none() {
            let name = pod.names.of(remote.ip()).into_iter().next();
            let destination = mesh::egress::Outside {
                host: name.unwrap_or_else(|| remote.ip().to_string()),
                port: remote.port(),
                listed_by: Vec::new(),
                listed_by_other_name: Vec::new(),
            };
            let callee = Callee::new(&self.source, &destination, Protocol::Udp);
            let hosts = &pod.shared.recorder.external_hosts;
            hosts.record(callee, Outcome::default());
        }
        (
            pod.shared.recorder.open(pod.home, info),
            pod.connections
                .track(pod.home, self.reversed_client(), view),
        )
    }

    /// The stream of a reversed flow also carries the client's datagrams to this pod, so the pod's policies apply to them.
    fn reversed_client(&self) -> Option<InboundAttributes> {
        let Self { entry, route, .. } = self;
        let peer = route.endpoint.and(route.workload.as_deref());
        entry.is_reversed.load(Ordering::Relaxed).then(|| {
            let identity = peer.map(|workload| workload.identity.clone());
            InboundAttributes::new(
                entry.ends.remote.ip(),
                identity,
                entry.ends.local,
                Protocol::Udp,
            )
        })
    }

    async fn authorize(&self, tracked: &TrackedConnection) -> Result<(), Failure> {
        let Self {
            pod,
            entry,
            source,
            destination,
            route,
        } = self;
        if let Some(client) = self.reversed_client() {
            let inbound = Inbound {
                peer: client.source_ip,
                identity: client.identity.as_ref(),
                claimed_caller: None,
                destination: client.destination,
                protocol: Protocol::Udp,
            };
            inbound.authorize(pod, source, tracked).await?;
            pod.authorize(&client, tracked).await?;
            return Ok(());
        }

        let store = pod.shared.mesh.read();
        match with_input(source, entry, *destination, |input| {
            input.policy_flow(&store, route)
        }) {
            Some(flow) => CheckedFlow::outbound(flow)
                .admit(&store, tracked)
                .map_err(denied),
            None => Ok(()),
        }
    }

    async fn run(
        &self,
        first: Envelope,
        record: &ConnectionRecord,
        mut tracked: TrackedConnection,
    ) -> Result<(), Failure> {
        let Self { entry, route, .. } = self;
        Box::pin(self.authorize(&tracked)).await?;

        let work = async {
            if let Some(endpoint) = route.relay_to {
                entry.start_metering(record.meter());
                return self
                    .relay(endpoint)
                    .await
                    .map_err(|error| Failure::Relay(error.to_string()));
            }
            let Some((endpoint, workload)) = route.endpoint.zip(route.workload.as_deref()) else {
                return entry.pass(first, record.meter()).await;
            };
            entry.start_metering(record.meter());
            self.tunnel(endpoint, workload).await
        };
        let mut generation = 0;
        // Once the pod has opted out, its datagrams leave in plaintext, which the server refuses beside an open stream.
        let mut was_opted_in = self.source.udp_tunnel;
        let is_current = || {
            let is_opted_in = self
                .pod
                .workload()
                .map_or(was_opted_in, |workload| workload.udp_tunnel);
            let has_opted_out = std::mem::replace(&mut was_opted_in, is_opted_in) && !is_opted_in;
            !has_opted_out && self.is_current(&mut generation)
        };
        entry.supervise(&mut tracked, is_current, work).await
    }

    /// Whether the flow would still go the same way. No datagram tells that an endpoint has left, or has begun to take tunnels.
    fn is_current(&self, checked_generation: &mut u64) -> bool {
        let shared = &self.pod.shared;
        if let Some(on_demand) = &shared.on_demand
            && !on_demand.prefetch(&shared.mesh, |store| {
                required_keys(store, &self.source, self.destination)
            })
        {
            return true;
        }

        // Routing a relayed flow also keeps the deleted pod in the client's history.
        let store = shared.mesh.read();
        let is_unchanged =
            std::mem::replace(checked_generation, store.generation()) == store.generation();
        is_unchanged && self.route.relay_to.is_none()
            || route(&store, &self.source, self.entry, self.destination).is_ok_and(|route| {
                route.endpoint == self.route.endpoint && route.relay_to == self.route.relay_to
            })
    }

    /// Sends plaintext from a socket of its own, because the client expects the replies from the Service's address.
    async fn relay(&self, endpoint: SocketAddr) -> io::Result<()> {
        let entry = self.entry;
        let socket = UdpSocket::from_std(self.pod.dns_sockets().udp_connect(endpoint)?)?;

        let relay =
            proxy_core::udp::relay(&socket, &entry.queue, |payload| entry.deliver(&[payload]));
        entry
            .finish
            .run_until_cancelled(relay)
            .await
            .map_or(Ok(()), Err)
    }

    async fn tunnel(&self, endpoint: SocketAddr, workload: &Workload) -> Result<(), Failure> {
        let Self {
            pod,
            entry,
            source,
            route,
            ..
        } = self;
        entry.peer.get_or_init(|| workload.identity.clone());
        let key = PoolKey {
            source: source.identity.clone(),
            destination: server_identities(workload, route.service.as_deref()),
            address: SocketAddr::new(endpoint.ip(), INBOUND_HBONE_PORT),
            source_ip: entry.ends.local.ip(),
        };
        let client = entry.source_at(endpoint);
        let open = || async {
            let request = ConnectRequest {
                payload: Payload::Udp,
                baggage: Some(baggage(source)),
                forwarded: Some(Forwarded {
                    source: Some(client),
                    host: route
                        .service
                        .as_ref()
                        .map(|service| service.hostname.to_string()),
                }),
                ..ConnectRequest::new(endpoint.into())
            };
            let (stream, _) = pod
                .pool(pod.home)
                .open(&key, &PodDialer(pod, pod.home), request)
                .await?;
            entry.mark_tunnelled();
            Ok(stream)
        };

        let ended = datagrams::connect(open, &entry.queue, &entry.finish, |payloads| {
            entry.deliver(payloads)
        })
        .await;
        ended.map_err(|error| match error {
            FlowError::Open(error) => Failure::Tunnel(error),
            FlowError::Stream(error) => Failure::Relay(error.to_string()),
        })
    }
}

/// Fetches the resources for a destination if on-demand xDS is enabled.
pub(crate) async fn fetch(
    pod: &PodContext,
    source: &Workload,
    destination: SocketAddr,
) -> Result<(), Failure> {
    let shared = &pod.shared;
    if let Some(on_demand) = &shared.on_demand {
        on_demand
            .fetch(&shared.mesh, |store| {
                required_keys(store, source, destination)
            })
            .await?;
    }
    Ok(())
}

fn route(
    store: &Store,
    source: &Workload,
    entry: &Entry,
    destination: SocketAddr,
) -> Result<UdpRoute, RouteError> {
    let mut route = with_input(source, entry, destination, |input| input.route(store))?;
    // Passed on unchanged, the datagrams would go to an address that leads nowhere.
    if destination != entry.ends.remote && route.endpoint.is_none() {
        route.relay_to.get_or_insert(destination);
    }
    Ok(route)
}

fn with_input<T>(
    source: &Workload,
    entry: &Entry,
    destination: SocketAddr,
    decide: impl FnOnce(UdpInput<'_>) -> T,
) -> T {
    let endpoint = *entry.endpoint.lock();
    decide(UdpInput {
        source,
        client: entry.ends.local,
        destination,
        endpoint,
        was_tunnelled: &|address| entry.tunnelled().is_recent(address),
    })
}

pub(super) fn required_keys(
    store: &Store,
    source: &Workload,
    destination: SocketAddr,
) -> RequiredKeys {
    let mut keys = RequiredKeys::default();
    keys.add_address(store, &source.network, destination.ip());
    keys
}
