// SPDX-License-Identifier: Apache-2.0
//! The east-west gateway: relays double-HBONE connections from other networks to this cluster's exposed services.
//!
//! ```text
//!  client's proxy ═ tunnel: "cart.shop.svc.cluster.local:80" ═► gateway ── opaque bytes ──► endpoint or waypoint, port 15008
//!        └────────────────── inner tunnel: the gateway sees only TLS records ──────────────────┘
//! ```
//!
//! The outer tunnel authenticates the client to the gateway. The end of the inner tunnel authorizes it.

mod route;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use admin_api::cause::Code;
use admin_api::explain::{Call, Decision, Passed};
use admin_api::ztunnel::HopTarget;
use hbone::Incoming;
use hbone::wire::{GatewayRequest, RequestSource};
use l7_proxy::downstream::DownstreamPeer;
use l7_proxy::failure::{Denial, Failure};
use l7_proxy::labels::{ConnectionSecurity, MetricLabels};
use l7_proxy::policy::tracker::TrackedConnection;
use l7_proxy::policy::{self, ConnectionAttrs, ConnectionVerdict};
use l7_proxy::proxy::Proxy;
use l7_proxy::relay_result;
use l7_proxy::state::own_workload;
use l7_proxy::telemetry::TcpRecordParams;
use mesh::{Endpoint, EndpointHealth, PickContext, Service, Store, Workload};
use parking_lot::Mutex;
use proxy_core::explain::{ENDPOINT_SAMPLES, are_replicas, summarize};
use proxy_core::telemetry::{NearSide, WorkloadLabels};
use serde::Serialize;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tracing::warn;

use self::route::{NextHop, Request, Router};
use crate::listener::hbone::{self as listener, Clients, StreamService};

/// Short, because the endpoint is in this cluster, and the client has other clusters to try.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of endpoints tried for one connection.
const MAX_ATTEMPTS: usize = 3;

pub struct EastWestGateway {
    proxy: Arc<Proxy>,
    /// The port on which endpoints accept tunnels.
    hbone_port: u16,
    health: Mutex<EndpointHealth>,
}

/// A connection to an endpoint or a waypoint.
struct Upstream<'g> {
    socket: TcpStream,
    hop: NextHop,
    service: Arc<Service>,
    _load: LoadGuard<'g>,
}

/// Counts toward an endpoint's load until it is dropped.
struct LoadGuard<'g> {
    health: &'g Mutex<EndpointHealth>,
    endpoint: Endpoint,
}

/// The gateway's part of the config dump.
#[derive(Debug, Serialize)]
pub struct EastWestDump {
    /// By hostname and port: the addresses that connections are relayed to, or why there is none.
    exposed: BTreeMap<String, PortDump>,
    /// The workloads that are avoided after a failed connect.
    ejected: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
enum PortDump {
    Endpoints(Vec<SocketAddr>),
    Error(String),
}

impl EastWestGateway {
    pub fn new(proxy: Arc<Proxy>, hbone_port: u16) -> Arc<Self> {
        Arc::new(Self {
            proxy,
            hbone_port,
            health: Mutex::default(),
        })
    }

    /// Serves an accepted socket until its tunnel closes.
    pub async fn serve(self: Arc<Self>, socket: TcpStream, peer: SocketAddr) {
        listener::serve_with(Arc::clone(&self.proxy), self, socket, peer).await;
    }

    /// Closes the connections that a policy now denies, or whose service is no longer exposed. Returns their count.
    pub fn reauthorize_connections(&self) -> usize {
        // Only the clients of passthrough listeners have no identity.
        let passthrough = self
            .proxy
            .reauthorize_matching(|attrs| attrs.identity.is_none());

        let mesh = &self.proxy.state.read().mesh;
        let tunnelled = self
            .proxy
            .connections
            .reauthorize(|attrs, _| match attrs.identity {
                Some(_) => self.verdict(mesh, attrs),
                None => ConnectionVerdict::Allowed,
            });
        passthrough + tunnelled
    }

    pub fn dump(&self) -> EastWestDump {
        let mesh = &self.proxy.state.read().mesh;
        let mut exposed = BTreeMap::new();
        for (service, _) in mesh.services().filter(|(service, _)| service.exposed) {
            for (port, _) in service.ports.iter() {
                let router = self.router(mesh);
                let dump = match router.and_then(|router| router.addresses(service, port)) {
                    Ok(addresses) => PortDump::Endpoints(addresses),
                    Err(failure) => PortDump::Error(failure.to_string()),
                };
                exposed.insert(format!("{}:{port}", service.hostname), dump);
            }
        }
        let health = self.health.lock();
        let ejected = health.ejected(Instant::now());
        let ejected = ejected.map(|(endpoint, _)| endpoint.workload.to_string());
        EastWestDump {
            exposed,
            ejected: ejected.collect(),
        }
    }

    /// Where it would relay a call to.
    pub(crate) fn explain(
        &self,
        peer: &DownstreamPeer,
        call: &Call,
    ) -> Result<Vec<Decision>, Failure> {
        let (service, _tracked) = self.admit(peer)?;
        let headers = &GatewayRequest {
            source: call.claims.passed.map(|passed| match passed {
                Passed::Waypoint => RequestSource::Waypoint,
                Passed::IngressGateway => RequestSource::IngressGateway,
            }),
            endpoint: call.claims.endpoint.as_deref().map(Into::into),
        };
        let request = Request {
            service: &service,
            port: peer.authority.port(),
            peer,
            headers,
        };
        let context = PickContext {
            health: &EndpointHealth::default(),
            tried: &[],
            now: Instant::now(),
        };

        let mesh = &self.proxy.state.read().mesh;
        let mut hops: Vec<NextHop> = Vec::new();
        for _ in 0..ENDPOINT_SAMPLES {
            let hop = self
                .router(mesh)?
                .pick(request, context, &mut rand::rng())?;
            if !hops
                .iter()
                .any(|known| are_replicas(&known.workload, &hop.workload))
            {
                hops.push(hop);
            }
        }

        // The inner tunnel has the client's identity and authority.
        let decisions = hops.iter().map(
            |NextHop {
                 workload, address, ..
             }| {
                let is_endpoint = workload
                    .ports_for(&service.namespace, &service.hostname)
                    .is_some();
                let mut next = Call {
                    source_ip: Some(self.proxy.local.address),
                    cluster: None,
                    ..call.clone()
                };
                next.hop.to = if is_endpoint {
                    HopTarget::Endpoint
                } else {
                    HopTarget::Waypoint
                };
                next.hop.server = Some(summarize(workload));
                next.hop.address = address.to_string();
                next.hop.expected = vec![workload.identity.to_string()];
                Decision::allowing(format_args!("service {} is exposed", service.key()))
                    .followed_by(next)
            },
        );
        Ok(decisions.collect())
    }

    fn router<'s>(&self, mesh: &'s Store) -> Result<Router<'s>, Failure> {
        Ok(Router {
            mesh,
            pod: own_workload(mesh, &self.proxy.local)?,
            local_ip: self.proxy.local.address,
            hbone_port: self.hbone_port,
        })
    }

    fn verdict(&self, mesh: &Store, attrs: &ConnectionAttrs) -> ConnectionVerdict {
        if let Some(key) = &attrs.service {
            let service = mesh.service(&key.namespace, &key.hostname);
            let port = attrs.destination.port();
            if !service.is_some_and(|service| route::exposes(service, port)) {
                let reason = format!("port {port} of service {key} is no longer exposed");
                return ConnectionVerdict::Denied(Denial::other(reason));
            }
        }
        match own_workload(mesh, &self.proxy.local) {
            Ok(pod) => policy::decide(&mesh.policies_referenced_by(pod), attrs),
            Err(error) => ConnectionVerdict::Missing(Denial::new(Code::NotServed, error)),
        }
    }

    /// Resolves and authorizes a request. It does not wait for missing configuration: the client can try another cluster.
    fn admit(&self, peer: &DownstreamPeer) -> Result<(Arc<Service>, TrackedConnection), Failure> {
        let proxy = &self.proxy;
        // Locked until the connection is tracked, so that no change is missed.
        let mesh = &proxy.state.read().mesh;
        own_workload(mesh, &proxy.local)?;
        let service = route::exposed_service(mesh, &peer.authority, peer.namespace())?;
        let attrs = ConnectionAttrs {
            service: Some(service.key()),
            ..peer.connection_attrs(proxy.local.address)
        };
        match self.verdict(mesh, &attrs) {
            ConnectionVerdict::Allowed => Ok((Arc::clone(service), proxy.connections.track(attrs))),
            ConnectionVerdict::Denied(reason) | ConnectionVerdict::Missing(reason) => {
                Err(Failure::Denied(reason))
            }
        }
    }

    /// Connects to an endpoint of the service or of its waypoint. After a failure, tries another.
    async fn connect(
        &self,
        service: Arc<Service>,
        peer: &DownstreamPeer,
        headers: &GatewayRequest,
    ) -> Result<Upstream<'_>, Failure> {
        let mut tried = Vec::new();
        let mut last_failure = None;
        loop {
            // The last connect failure is more informative than "no endpoint left".
            let request = Request {
                service: &service,
                port: peer.authority.port(),
                peer,
                headers,
            };
            let picked = self.pick(request, &tried);
            let (hop, load) = picked.map_err(|error| last_failure.take().unwrap_or(error))?;
            let failure = match self.dial(hop.address).await {
                Ok(socket) => {
                    self.health.lock().record_success(&hop.endpoint);
                    return Ok(Upstream {
                        socket,
                        hop,
                        service,
                        _load: load,
                    });
                }
                Err(failure) => failure,
            };
            let now = Instant::now();
            let ejected_for = self.health.lock().record_failure(&hop.endpoint, now);
            if let Some(ejected_for) = ejected_for {
                warn!(endpoint = %hop.endpoint.workload, ?ejected_for, error = %failure, "endpoint ejected after connect failure");
            }
            tried.push(hop.endpoint);
            if tried.len() >= MAX_ATTEMPTS {
                return Err(failure);
            }
            last_failure = Some(failure);
            self.proxy.recorder.count_connect_retry();
        }
    }

    fn pick(
        &self,
        request: Request<'_>,
        tried: &[Endpoint],
    ) -> Result<(NextHop, LoadGuard<'_>), Failure> {
        let mesh = &self.proxy.state.read().mesh;
        let router = self.router(mesh)?;
        let (mut health, now) = (self.health.lock(), Instant::now());
        if !health.all_healthy() {
            health.expire(now);
        }
        let context = PickContext {
            health: &health,
            tried,
            now,
        };
        let hop = router.pick(request, context, &mut rand::rng())?;
        health.start_attempt(&hop.endpoint, now);
        let load = LoadGuard {
            health: &self.health,
            endpoint: hop.endpoint.clone(),
        };
        Ok((hop, load))
    }

    async fn dial(&self, to: SocketAddr) -> Result<TcpStream, Failure> {
        let proxy = &self.proxy;
        let checked = proxy
            .dial_guard
            .check(to.ip(), &proxy.local, &proxy.state.read().mesh);
        checked.map_err(|reason| Failure::ForbiddenAddress { to, reason })?;
        let limit = CONNECT_TIMEOUT;
        let connected = timeout(limit, TcpStream::connect(to)).await;
        let connected = connected.map_err(|_| Failure::ConnectTimeout { to, limit })?;
        let socket = connected.and_then(|socket| socket.set_nodelay(true).map(|()| socket));
        socket.map_err(|error| Failure::Connect {
            to,
            error: Arc::new(error),
        })
    }
}

impl StreamService for Arc<EastWestGateway> {
    const CLIENTS: Clients = Clients::OtherNetworks;

    async fn serve_stream(
        &self,
        proxy: &Arc<Proxy>,
        peer: DownstreamPeer,
        mut incoming: Box<Incoming>,
    ) {
        // Boxed: this future is large and short-lived, while the connection may last for days.
        let connected = Box::pin(async {
            let (service, tracked) = self.admit(&peer)?;
            let headers = incoming.request.gateway.take().unwrap_or_default();
            let upstream = tokio::select! {
                upstream = self.connect(service, &peer, &headers) => upstream?,
                error = incoming.cancelled() => return Err(Failure::client_gone(error)),
            };
            Ok((upstream, tracked))
        });
        let (upstream, tracked) = match connected.await {
            Ok(connected) => connected,
            Err(failure) => return listener::reject(proxy, &peer, *incoming, &failure),
        };
        let conn = peer.connection_info();
        let client = match incoming.accept(None) {
            Ok(client) => client,
            Err(error) => {
                let failure = Failure::client_gone(error);
                return proxy.recorder.record_rejection(&conn, &failure);
            }
        };
        let params = TcpRecordParams {
            protocol: network_policy::Protocol::Tcp,
            conn,
            upstream: upstream.hop.address,
            labels: MetricLabels {
                source: peer.source,
                destination: destination_labels(&upstream.hop.workload),
                service: Some(upstream.service.as_ref().into()),
                security: ConnectionSecurity::MutualTls,
            },
            near: NearSide::Endpoint,
            telemetry: None,
        };
        let record = proxy.recorder.open(peer.worker, params);
        let relay = client.relay(upstream.socket, record.meter(), tracked.stop());
        let outcome = relay.await;
        record.close(relay_result(outcome.end, NearSide::Endpoint));
    }
}

/// The principal is the one that the control plane reports. Only the client sees the endpoint's certificate.
fn destination_labels(workload: &Workload) -> WorkloadLabels {
    WorkloadLabels::from_workload(workload).with_principal(workload.identity.clone())
}

impl Drop for LoadGuard<'_> {
    fn drop(&mut self) {
        self.health.lock().end_attempt(&self.endpoint);
    }
}
