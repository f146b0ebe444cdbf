// SPDX-License-Identifier: Apache-2.0
//! One flow of an ingress gateway's UDP listener: authorized like a TCP connection, routed once, and relayed to one endpoint.
//!
//! An endpoint whose UDP the mesh captures gets a CONNECT-UDP stream. Any other gets the datagrams from a socket of the flow's own.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hbone::Meter;
use hbone::datagrams::{self, FlowError, QueueBudget, SendQueue};
use hbone::wire::{ConnectRequest, Forwarded, PORT, Payload};
use l7_rules::gateway::Listener;
use l7_rules::route::{self, RouteError};
use mesh::balance::server_identities;
use mesh::udp::UdpEndpoint;
use mesh::{NoEndpoint, Service, Workload};
use proxy_core::explain::{ENDPOINT_SAMPLES, are_replicas};
use proxy_core::telemetry::{NearSide, WorkloadLabels};
use proxy_core::udp::{Activity, DropReason, count_dropped};
use tokio::net::UdpSocket;
use tokio_util::sync::CancellationToken;

use crate::dialer::{DirectDialer, tunnel_key};
use crate::downstream::DownstreamConnection;
use crate::endpoints::{ResolvedEndpoint, UpstreamTransport};
use crate::failure::Failure;
use crate::gateway::Client;
use crate::labels::{ConnectionSecurity, MetricLabels};
use crate::policy::Payload::NotHttp;
use crate::proxy::Proxy;
use crate::simulation::{Simulation, call_to};
use crate::state::{XdsState, own_workload};
use crate::tcp::{authorize, backend_service, simulate_authorization};
use crate::telemetry::{TcpRecord, TcpRecordParams};

/// What a listener shares with a flow's task.
pub struct Flow {
    queue: SendQueue,
    activity: Activity,
    meter: std::sync::OnceLock<Arc<Meter>>,
    closed: CancellationToken,
}

impl Flow {
    pub fn new(budget: QueueBudget) -> Self {
        Self {
            queue: SendQueue::new(budget),
            activity: Activity::default(),
            meter: std::sync::OnceLock::new(),
            closed: CancellationToken::new(),
        }
    }

    /// Takes a datagram from the client.
    pub fn push(&self, payload: &[u8]) {
        self.activity.touch();
        if !self.queue.push(payload) {
            count_dropped(DropReason::QueueFull, 1);
        } else if let Some(meter) = self.meter.get() {
            meter.add_forwarded(payload.len(), 0);
        }
    }

    /// Lower for a flow that has been idle for longer.
    pub fn rank(&self) -> u64 {
        self.activity.rank()
    }

    /// Makes [`serve`] return.
    pub fn close(&self) {
        self.closed.cancel();
    }
}

/// Serves a flow until it is closed, fails, is idle for too long, or its endpoint is no longer routed to. `reply` sends a datagram
/// to the client.
pub async fn serve(
    proxy: Arc<Proxy>,
    client: Client,
    flow: &Flow,
    idle_timeout: Duration,
    reply: impl Fn(&[u8]) -> io::Result<()>,
) {
    let listener = Arc::clone(&client.listener);
    let relay = async {
        let downstream = client.admit(&proxy).await?;
        let downstream = DownstreamConnection::new(Arc::clone(&proxy), downstream);
        let opened = Upstream::open(&downstream, &listener);
        let (upstream, record) =
            opened.inspect_err(|failure| downstream.record_rejection(failure))?;

        // The first datagrams were queued before there was a meter.
        let meter = flow.meter.get_or_init(|| Arc::clone(record.meter()));
        flow.queue
            .take()
            .payloads()
            .for_each(|payload| flow.push(payload));
        let deliver = |payload: &[u8]| {
            flow.activity.touch();
            meter.add_forwarded(0, payload.len());
            count_dropped(DropReason::SendFailed, reply(payload).is_err().into());
        };

        let is_current = || upstream.is_current(&proxy.state.read(), &proxy, &listener);
        let result = tokio::select! {
            biased;
            reason = downstream.tracked.stop().stopped() => Err(Failure::PolicyChanged(reason)),
            result = upstream.relay(&downstream, &flow.queue, deliver) => result,
            () = flow.closed.cancelled() => Ok(()),
            () = flow.activity.expired(idle_timeout, is_current) => Ok(()),
        };
        record.close(result.clone());
        result
    };

    // A failed flow stays for a moment, so that not each of its datagrams is an attempt with a log line.
    if relay.await.is_err() {
        flow.closed
            .run_until_cancelled(tokio::time::sleep(proxy_core::udp::CHECK_INTERVAL))
            .await;
    }
    count_dropped(DropReason::NoFlow, flow.queue.take().payloads().count());
}

/// The decisions on a hypothetical flow.
pub(crate) fn simulate(
    downstream: &DownstreamConnection,
    simulation: &Simulation,
) -> Result<(), Failure> {
    let DownstreamConnection { proxy, peer, .. } = downstream;
    let client = downstream
        .outside()
        .ok_or_else(|| Failure::no_route("a waypoint takes no UDP"))?;
    simulate_authorization(downstream, simulation, NotHttp)?;

    let mut servers: Vec<Arc<Workload>> = Vec::new();
    for port in 0..ENDPOINT_SAMPLES as u16 {
        let upstream = Upstream::route(
            &proxy.state.read(),
            proxy,
            &client.listener,
            SocketAddr::new(peer.addr.ip(), port),
        )?;
        let Upstream {
            workload, address, ..
        } = upstream;
        if servers.iter().any(|known| are_replicas(known, &workload)) {
            continue;
        }
        servers.push(Arc::clone(&workload));

        let mut transport = UpstreamTransport::Plain;
        if upstream.is_tunnelled {
            let expected = server_identities(&workload, Some(&upstream.service));
            transport = UpstreamTransport::Tunnel {
                expected,
                caller: None,
                caller_address: None,
                enforced: None,
                checks: None,
            };
        }
        let endpoint = ResolvedEndpoint {
            workload,
            port: address.port(),
            address,
            transport,
            tls: None,
            proxy_header: None,
        };
        simulation.trace().endpoints.push(Ok(call_to(
            &proxy.local,
            &endpoint,
            simulation.payload.clone(),
        )));
    }
    Ok(())
}

/// Where a flow goes.
struct Upstream {
    backend: route::Destination,
    service: Arc<Service>,
    workload: Arc<Workload>,
    address: SocketAddr,
    is_tunnelled: bool,
    /// With a tunnel it only reserves the flow's source port, by which the endpoint tells the gateway's clients apart.
    socket: UdpSocket,
}

impl Upstream {
    fn open(
        downstream: &DownstreamConnection,
        listener: &Listener,
    ) -> Result<(Self, TcpRecord), Failure> {
        let DownstreamConnection { proxy, peer, .. } = downstream;
        let decision = authorize(downstream, NotHttp)?;
        // A flow cannot count its passes, so a loop would never end.
        if peer.addr.ip() == proxy.local.address || proxy.is_replica(peer.addr.ip()) {
            return Err(Failure::no_route(
                "a route has led back to a UDP listener of this gateway",
            ));
        }
        let upstream = Self::route(&proxy.state.read(), proxy, listener, peer.addr)?;

        let mut destination = WorkloadLabels::from_workload(&upstream.workload);
        let mut security = ConnectionSecurity::None;
        if upstream.is_tunnelled {
            destination = destination.with_principal(upstream.workload.identity.clone());
            security = ConnectionSecurity::MutualTls;
        }
        let params = TcpRecordParams {
            protocol: network_policy::Protocol::Udp,
            conn: peer.connection_info(),
            upstream: upstream.address,
            labels: MetricLabels {
                source: peer.source.clone(),
                destination,
                service: Some((&*upstream.service).into()),
                security,
            },
            near: NearSide::Client,
            telemetry: None,
        };
        let mut record = proxy.recorder.open(peer.worker, params);
        record.decision = decision;
        Ok((upstream, record))
    }

    fn route(
        xds: &XdsState,
        proxy: &Proxy,
        listener: &Listener,
        client: SocketAddr,
    ) -> Result<Self, Failure> {
        let handshake = l7_rules::gateway::Handshake {
            listener,
            server_name: None,
        };
        let listeners = xds.listeners.as_ref().ok_or(RouteError::NoRoute);
        let selected = listeners
            .and_then(|listeners| xds.routes.select(listeners, handshake, &mut rand::rng()));
        let backend = selected.map_err(|reason| {
            Failure::no_route(format_args!("listener {}: {reason}", listener.name))
        })?;
        let service = backend_service(xds, backend)?;

        let own = own_workload(&xds.mesh, &proxy.local)?;
        let endpoints = endpoints(xds, proxy, &service, backend.port);
        let reason = match endpoints.len() {
            0 => NoEndpoint::Empty,
            count => NoEndpoint::NoneReady(count),
        };
        let picked = mesh::udp::pick(endpoints, &service, own, client)
            .ok_or_else(|| Failure::no_endpoint(&service, reason))?;

        let to = picked.address;
        let checked = proxy.dial_guard.check(to.ip(), &proxy.local, &xds.mesh);
        checked.map_err(|reason| Failure::ForbiddenAddress { to, reason })?;
        Ok(Self {
            backend: backend.clone(),
            workload: Arc::clone(picked.workload),
            address: to,
            is_tunnelled: takes_tunnel(xds, proxy, &picked),
            socket: connect(to).map_err(|error| Failure::Connect {
                to,
                error: error.into(),
            })?,
            service,
        })
    }

    /// Whether a new flow could go the same way. No datagram tells that a route or an endpoint has changed.
    fn is_current(&self, xds: &XdsState, proxy: &Proxy, listener: &Listener) -> bool {
        let Ok(service) = backend_service(xds, &self.backend) else {
            return false;
        };
        let is_same = |endpoint: &UdpEndpoint<'_>| {
            endpoint.keeps_flows()
                && endpoint.address == self.address
                && takes_tunnel(xds, proxy, endpoint) == self.is_tunnelled
        };
        xds.routes.leads_to(listener, &self.backend)
            && endpoints(xds, proxy, &service, self.backend.port)
                .iter()
                .any(is_same)
    }

    async fn relay(
        &self,
        downstream: &DownstreamConnection,
        queue: &SendQueue,
        deliver: impl Fn(&[u8]),
    ) -> Result<(), Failure> {
        if self.is_tunnelled {
            return self.tunnel(downstream, queue, deliver).await;
        }

        Err(Failure::upstream_reset(
            proxy_core::udp::relay(&self.socket, queue, deliver).await,
        ))
    }

    async fn tunnel(
        &self,
        downstream: &DownstreamConnection,
        queue: &SendQueue,
        deliver: impl Fn(&[u8]),
    ) -> Result<(), Failure> {
        let proxy = &downstream.proxy;
        let expected = server_identities(&self.workload, Some(&self.service));
        let key = tunnel_key(
            &proxy.local,
            &expected,
            SocketAddr::new(self.address.ip(), PORT),
        );
        let source = self.socket.local_addr().map_err(Failure::upstream_reset)?;
        let open = || async {
            let request = ConnectRequest {
                payload: Payload::Udp,
                forwarded: Some(Forwarded {
                    source: Some(source),
                    host: Some(self.service.hostname.to_string()),
                }),
                ..ConnectRequest::new(self.address.into())
            };
            let pool = &proxy.worker(downstream.peer.worker).tunnels;
            Ok(pool.open(&key, &DirectDialer, request).await?.0)
        };

        let deliver_all = |payloads: &[&[u8]]| payloads.iter().for_each(|payload| deliver(payload));
        let ended = datagrams::connect(open, queue, &CancellationToken::new(), deliver_all).await;
        ended.map_err(|error| match error {
            FlowError::Open(error) => Failure::Tunnel(error),
            FlowError::Stream(error) => Failure::upstream_reset(error),
        })
    }
}

/// A namespace must not reach another's pods or Services with the gateway's identity or address, by listing them as endpoints.
/// A deleted pod is left out too, because it would get plaintext.
fn endpoints<'s>(
    xds: &'s XdsState,
    proxy: &Proxy,
    service: &Service,
    port: u16,
) -> Vec<UdpEndpoint<'s>> {
    let Ok(own) = own_workload(&xds.mesh, &proxy.local) else {
        return Vec::new();
    };
    let mut endpoints = mesh::udp::endpoints(
        &xds.mesh,
        service,
        own,
        SocketAddr::new(proxy.local.address, port),
    );
    endpoints.retain(|endpoint| {
        endpoint.workload.namespace == service.namespace
            && !xds.mesh.is_withdrawn(endpoint.address.ip())
            && xds
                .mesh
                .service_by_vip(&own.network, endpoint.address.ip(), None)
                .is_none()
    });

    // As from a pod, a flow is in plaintext only while no endpoint that takes a tunnel is ready.
    if endpoints
        .iter()
        .any(|endpoint| endpoint.is_eligible && endpoint.workload.udp_tunnel)
    {
        endpoints.retain(|endpoint| endpoint.workload.udp_tunnel);
    }
    endpoints
}

/// If the gateway's own pod is in the mesh, its ztunnel decides.
fn takes_tunnel(xds: &XdsState, proxy: &Proxy, endpoint: &UdpEndpoint<'_>) -> bool {
    endpoint.workload.udp_tunnel && !xds.is_captured_gateway(&proxy.local)
}

fn connect(to: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = if to.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = std::net::UdpSocket::bind((any, 0))?;
    socket.connect(to)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}
