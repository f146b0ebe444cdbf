// SPDX-License-Identifier: Apache-2.0
//! Handles one authenticated inbound connection: validates the destination, authorizes, and connects to the
//! application.
//!
//! ```text
//!  authorize: limit ─► on-demand xDS ─► check destination ─► record, track ─► policy     connect: application ─► relay
//! ```
//!
//! Takes a CONNECT request and the verified peer identity. Returns a socket to the application with the connection's
//! record, or the HTTP status of the rejection. Tunnel streams, same-node connections and connections from Linkerd
//! sidecars share this path.

use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use futures_util::TryFutureExt as _;
use hbone::wire::{ConnectRequest, Payload};
use http::StatusCode;
use mesh::guard::Checks;
use mesh::policy::RulesDigest;
use mesh::{Service, Workload};
use network_policy::Protocol;
use ops::workers::WorkerId;
use proxy_core::proxy_protocol::ProxyHeader;
use proxy_core::telemetry::source_workload;
use spiffe::SpiffeId;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::config::TunnelPorts;
use crate::config::{AppTunnel, Baggage};
use crate::failure::Failure;
use crate::limits::ConnectionPermit;
use crate::proxy::connections::{
    CONNECT_UDP, ConnectionView, RequestedDestination, TrackedConnection,
};
use crate::proxy::context::{ConnectTarget, PodContext};
use crate::proxy::judge::{Claims, Detour, InboundAttributes};
use crate::proxy::{detour, network_policies};
use crate::route::{self, ProxyHeaderInfo};
use crate::telemetry::{
    ConnectionInfo, ConnectionLabels, ConnectionRecord, PeerLabels, Reporter, Security,
};

/// State shared by the inbound connections of one client.
pub(crate) struct InboundContext {
    pub pod: Arc<PodContext>,
    pub worker: WorkerId,
    pub peer: SocketAddr,
    /// The pod address that the client connected to.
    pub local_addr: SocketAddr,
    pub security: Security,
    /// The [`ConnectionView::protocol`] of its connections.
    pub protocol: &'static str,
}

/// A connection whose destination this pod serves.
struct RoutedConnection {
    workload: Arc<Workload>,
    destination: SocketAddr,
    /// The PROXY protocol fields, if the application expects that header.
    proxy_info: Option<ProxyHeaderInfo>,
    service: Option<Arc<Service>>,
    source: PeerLabels,
}

/// A connection that policy allows.
pub(crate) struct AuthorizedConnection {
    peer: SocketAddr,
    workload: Arc<Workload>,
    proxy_info: Option<ProxyHeaderInfo>,
    attrs: InboundAttributes,
    worker: WorkerId,
    detour: Option<Box<Detour>>,
    pub record: ConnectionRecord,
    pub tracked: TrackedConnection,
    pub permit: ConnectionPermit,
}

/// A connection that is established to the application.
pub(crate) struct AppConnection {
    pub application: TcpStream,
    pub record: ConnectionRecord,
    pub tracked: TrackedConnection,
    /// Held for the lifetime of the connection.
    pub _permit: ConnectionPermit,
}

impl InboundContext {
    /// Admits, routes and authorizes a request. On rejection, records it and returns the status for the client.
    pub(crate) async fn authorize(
        &self,
        request: &ConnectRequest,
        identity: &SpiffeId,
    ) -> Result<AuthorizedConnection, StatusCode> {
        let pod = &self.pod;
        let Some(permit) = pod.admit_stream(self.peer, self.local_addr, identity, self.security)
        else {
            return Err(StatusCode::SERVICE_UNAVAILABLE);
        };
        let routed = match self.fetch_and_route(request, identity).await {
            Ok(routed) => routed,
            Err((status, failure)) => {
                pod.record_rejection(Reporter::Destination, self.peer, self.local_addr, &failure);
                return Err(status);
            }
        };
        let forwarded_host =
            forwarded_host(request).map(|host| RequestedDestination::Host(host.into()));
        let RoutedConnection {
            workload,
            destination,
            proxy_info,
            service,
            source,
        } = routed;
        let (local_addr, authority) = match self.security {
            Security::SameNode => (destination, None),
            Security::MutualTls | Security::Unknown => {
                (self.local_addr, Some(request.authority.clone()))
            }
        };
        let (protocol, transport) = match request.payload {
            Payload::Tcp => (Protocol::Tcp, self.protocol),
            Payload::Udp => (Protocol::Udp, CONNECT_UDP),
        };
        let checks = request.checks.as_deref().map(Checks::decode).map(Arc::new);
        let is_detour = checks.as_ref().is_some_and(|checks| checks.is_return) && {
            let (store, network) = (pod.shared.mesh.read(), &pod.shared.settings.network);
            route::is_trusted_waypoint(&store, &workload, network, (identity, self.peer.ip()))
        };
        let record = pod.shared.recorder.open(
            self.worker,
            ConnectionInfo {
                labels: ConnectionLabels {
                    reporter: Reporter::Destination,
                    source,
                    destination: PeerLabels::with_identity_of(&workload),
                    service: service.as_deref().map(Into::into),
                    security: self.security,
                    protocol,
                    is_detour,
                },
                source: self.peer,
                destination: local_addr,
                authority,
            },
        );
        let attrs = InboundAttributes {
            claims: Claims {
                caller: request.caller.clone(),
                caller_address: request.caller_address,
                rules: request.enforced.map(RulesDigest),
                checks,
            },
            ..InboundAttributes::new(
                self.peer.ip(),
                Some(identity.clone()),
                destination,
                protocol,
            )
        };
        let view = ConnectionView {
            src: self.peer,
            original_dst: forwarded_host,
            actual_dst: destination,
            protocol: transport,
            verdict: None,
            direct_to: None,
        };
        let tracked = pod
            .connections
            .track(self.worker, Some(attrs.clone()), view);
        let inbound = network_policies::Inbound {
            peer: self.peer.ip(),
            identity: Some(identity),
            claimed_caller: request.caller_address,
            destination,
            protocol,
        };
        let authorized = inbound
            .authorize(pod, &workload, &tracked)
            .and_then(|()| pod.authorize(&attrs, &tracked));
        let detour = match authorized.await {
            Ok(detour) => detour,
            Err(denied) => {
                record.close(Err(denied));
                return Err(StatusCode::UNAUTHORIZED);
            }
        };

        Ok(AuthorizedConnection {
            worker: self.worker,
            detour,
            peer: self.peer,
            workload,
            proxy_info,
            attrs,
            record,
            tracked,
            permit,
        })
    }

    async fn fetch_and_route(
        &self,
        request: &ConnectRequest,
        peer: &SpiffeId,
    ) -> Result<RoutedConnection, (StatusCode, Failure)> {
        let shared = &self.pod.shared;
        if let Some(on_demand) = &shared.on_demand
            && let Ok(workload) = self.pod.workload()
        {
            self.pod.prefetch_labels(&workload, self.peer.ip());
            let (local_ip, network) = (self.local_addr.ip(), &*shared.settings.network);
            let required = |store: &mesh::Store| {
                let authority = &request.authority;
                let mut keys =
                    route::required_keys::inbound(store, &workload, local_ip, network, authority);
                keys.add_waypoint_check(store, &workload, self.peer.ip(), network);
                keys
            };
            let fetched = Box::pin(on_demand.fetch(&shared.mesh, required)).await;
            fetched.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.into()))?;
        }
        self.route(request, peer)
    }

    /// Validates the destination, picks the next hop, and identifies the source for telemetry.
    fn route(
        &self,
        request: &ConnectRequest,
        peer: &SpiffeId,
    ) -> Result<RoutedConnection, (StatusCode, Failure)> {
        let pod = &self.pod;
        // The pod's workload may have changed since the tunnel was established.
        let workload = pod
            .try_workload_for_address(self.local_addr.ip())
            .map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.into()))?;
        let reject =
            |error: route::InboundRouteError| (error.status(), Failure::InboundRejected(error));
        let network = &*pod.shared.settings.network;
        let store = pod.shared.mesh.read();
        let (local_ip, authority) = (self.local_addr.ip(), &request.authority);
        route::check_destination(&store, &workload, local_ip, network, authority)
            .map_err(reject)?;
        let addresses = (self.peer.ip(), local_ip);
        route::check_exposed(&store, &workload, network, addresses, peer, authority)
            .map_err(reject)?;
        let proxy_ports = match request.payload {
            Payload::Tcp => pod.proxy_ports(),
            Payload::Udp => route::ProxyPorts::UDP,
        };
        let hop = route::next_hop(&store, &workload, local_ip, network, proxy_ports, authority)
            .map_err(reject)?;
        let port = hop.destination.port();
        if let TunnelPorts::Only(open) = &pod.shared.settings.inpod.tunnel_ports
            && !open.contains(&port)
        {
            return Err(reject(route::InboundRouteError::ClosedPort(port)));
        }

        let host = forwarded_host(request);
        let service =
            route::destination_service(&hop.services, &workload, hop.destination.port(), host);
        Ok(RoutedConnection {
            source: self.source(&store, request, peer),
            workload,
            destination: hop.destination,
            proxy_info: hop.proxy_info,
            service,
        })
    }

    /// Prefers the client's workload, if it is known, over its baggage.
    fn source(&self, store: &mesh::Store, request: &ConnectRequest, peer: &SpiffeId) -> PeerLabels {
        let settings = &self.pod.shared.settings;
        match source_workload(store, &settings.network, (self.peer.ip(), peer), request) {
            Some(workload) => PeerLabels::with_identity_of(workload),
            None => {
                let baggage = request.baggage.as_ref();
                let baggage = baggage.filter(|_| settings.baggage == Baggage::Exchanged);
                PeerLabels::from_peer(baggage, peer)
            }
        }
    }
}

impl AuthorizedConnection {
    /// Connects to the application, unless the client cancels first. Also returns the pod's workload.
    pub(crate) async fn connect(
        self,
        pod: &Arc<PodContext>,
        cancelled: impl Future<Output = impl Display>,
    ) -> Result<(AppConnection, Arc<Workload>), StatusCode> {
        let connected = tokio::select! {
            connected = self.connect_app(pod) => connected,
            cancelled = cancelled => Err(Failure::Relay(format!("the client cancelled while connecting: {cancelled}"))),
        };
        match connected {
            Ok(application) => {
                let app = AppConnection {
                    application,
                    record: self.record,
                    tracked: self.tracked,
                    _permit: self.permit,
                };
                Ok((app, self.workload))
            }
            Err(failure) => {
                let status = detour::status_of(&failure);
                self.record.close(Err(failure));
                Err(status)
            }
        }
    }

    /// Opens the socket to the application and writes the PROXY protocol header if it expects one.
    async fn connect_app(&self, pod: &Arc<PodContext>) -> Result<TcpStream, Failure> {
        let to = self.attrs.destination;
        if let Some(detour) = &self.detour {
            return Box::pin(detour.connect(pod, self.worker, &self.workload, to)).await;
        }
        let Some(proxy_info) = &self.proxy_info else {
            return pod.connect_to_app(to, self.peer.ip()).await;
        };
        // Such an application may listen only on loopback, so that other clients cannot forge the header.
        let mut application = match pod.shared.settings.inpod.app_tunnel {
            AppTunnel::Loopback => {
                let loopback = match to.ip() {
                    IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                    IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
                };
                let to = SocketAddr::new(loopback, to.port());
                pod.connect_with_timeout(to, ConnectTarget::Application { source: None })
                    .await?
            }
            AppTunnel::PodAddress => pod.connect_to_app(to, self.peer.ip()).await?,
        };
        let header = ProxyHeader {
            source: self.peer,
            destination: proxy_info.destination,
            identity: self.attrs.identity.as_ref(),
            service: proxy_info.service.as_deref(),
        };
        // The send buffer of a new socket always fits the header.
        let written = application.write_all(&header.encode()).await;
        written.map_err(|error| Failure::Relay(error.to_string()))?;
        Ok(application)
    }
}

fn forwarded_host(request: &ConnectRequest) -> Option<&str> {
    request.forwarded.as_ref()?.host.as_deref()
}
