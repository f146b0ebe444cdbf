// SPDX-License-Identifier: Apache-2.0
//! Routing of outbound and inbound connections, as pure functions of the mesh state and the connection.
//!
//! Each returns a route or an error. Randomness is passed in; nothing here connects, waits or logs, except
//! `on_demand`, which fetches the resources that a decision needs.
//!
//! ```text
//!  original destination
//!    ├─ this pod's own proxy port ─────────────► Rejected
//!    ├─ service with a waypoint ───────────────► Waypoint      authority: the original destination
//!    ├─ service, or address of a workload
//!    │    ├─ on another network ──────────────► Gateway       authority: the service's name and port
//!    │    ├─ behind its cluster's waypoint ───► Waypoint      authority: the service's name and port
//!    │    ├─ workload addressed, has a waypoint► Waypoint      unless the source is that waypoint
//!    │    ├─ HBONE endpoint ───────────────────► Hbone         authority: the endpoint and its target port
//!    │    ├─ any other endpoint ───────────────► Direct        with Linkerd's mutual TLS if it has a sidecar
//!    │    └─ no endpoint ──────────────────────► Rejected
//!    │         any of these, if the endpoint has only a host name: Unresolved, completed after a DNS lookup
//!    │         a declared endpoint at a mesh pod's address or a cluster IP: routed again, to that address
//!    ├─ any other address in a Service range ──► Rejected
//!    └─ anything else ─────────────────────────► Passthrough
//! ```

mod declared;
pub(crate) mod egress;
mod gateway;
mod inbound;
pub(crate) mod on_demand;
pub(crate) mod required_keys;
pub(crate) mod udp;
mod unresolved;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use admin_api::cause::Code;
pub use declared::{declared_address, reroute_declared};
use gateway::{through_gateway, through_remote_waypoint};
use hbone::wire::Authority;
pub use inbound::{
    InboundRouteError, NextHop, ProxyHeaderInfo, candidate_services, check_destination,
    check_exposed, destination_service, is_trusted_waypoint, next_hop, service_behind_waypoint,
};
use mesh::balance::{self, NoNextHop, PortRule, Upstream, server_identities};
use mesh::service::Mode;
use mesh::workload::TunnelProtocol;
use mesh::{
    AddressOwner, GatewayAddress, GatewayDestination, NamespacedHostname, NoEndpoint, PickContext,
    RemoteAccess, Service, Store, Workload,
};
use rand::Rng;
use spiffe::SpiffeId;
use unresolved::DialTarget;
pub use unresolved::UnresolvedRoute;

use crate::config::Socks5;
use crate::dns::hostnames::HostError;

/// The proxy's own ports. A connection to one of them inside the pod would loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProxyPorts(Option<Socks5>);

impl ProxyPorts {
    /// No datagram can loop: the proxy's UDP sockets drop those that are addressed to them.
    pub const UDP: Self = Self(None);

    /// If SOCKS5 is off, its port is free for the application.
    pub fn new(socks5: Socks5) -> Self {
        Self(Some(socks5))
    }

    pub fn contains(self, port: u16) -> bool {
        use capture::contract::{INBOUND_HBONE_PORT, INBOUND_PLAINTEXT_PORT, OUTBOUND_PORT};
        match port {
            OUTBOUND_PORT | INBOUND_PLAINTEXT_PORT | INBOUND_HBONE_PORT => self.0.is_some(),
            capture::contract::SOCKS5_PORT => self.0 == Some(Socks5::On),
            _ => false,
        }
    }

    /// Whether a connection to `destination` would loop back to the proxy of the pod with the addresses `pod`.
    pub fn is_loop(self, destination: SocketAddr, pod: &[IpAddr]) -> bool {
        let ip = destination.ip();
        self.contains(destination.port())
            && (ip.is_loopback() || ip.is_unspecified() || pod.contains(&ip))
    }
}

/// The inputs for routing an outbound connection.
#[derive(Debug, Clone, Copy)]
pub struct RouteInput<'a> {
    /// The client workload.
    pub source: &'a Workload,
    /// The client's source address.
    pub source_ip: IpAddr,
    /// The original destination.
    pub destination: SocketAddr,
    /// The network that this proxy serves.
    pub network: &'a str,
    /// Ports inside the pod that are not valid destinations.
    pub proxy_ports: ProxyPorts,
    /// Endpoint health and the endpoints already tried.
    pub pick_context: PickContext<'a>,
}

/// The routing decision for an outbound connection. `service` is the service that the client addressed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// The destination is outside the mesh: plain TCP to the original destination.
    Passthrough {
        /// The original destination.
        destination: SocketAddr,
    },
    /// No tunnel to a known workload: Linkerd's mutual TLS if its sidecar intercepts the port, otherwise plain TCP.
    Direct {
        destination: SocketAddr,
        workload: Arc<Workload>,
        service: Option<Arc<Service>>,
    },
    /// A tunnel to the destination.
    Hbone {
        /// The address to dial.
        tunnel: SocketAddr,
        authority: Authority,
        /// The accepted server identities.
        expected: Arc<[SpiffeId]>,
        workload: Arc<Workload>,
        service: Option<Arc<Service>>,
    },
    /// A tunnel to the waypoint of the destination.
    Waypoint {
        /// The address to dial.
        tunnel: SocketAddr,
        /// The CONNECT authority: the original destination.
        authority: Authority,
        /// The accepted server identities.
        expected: Arc<[SpiffeId]>,
        waypoint: Arc<Workload>,
        service: Option<Arc<Service>>,
    },
    /// Double HBONE: a tunnel to another network's gateway, and inside it a tunnel to the destination.
    Gateway {
        /// The address to dial for the outer tunnel.
        tunnel: SocketAddr,
        /// The CONNECT authority of both tunnels: the service's host name and port.
        authority: Authority,
        /// The accepted identities of the gateway.
        expected: Arc<[SpiffeId]>,
        gateway: Arc<Workload>,
        /// The accepted identities of the inner tunnel's server; never empty.
        expected_inner: Arc<[SpiffeId]>,
        /// The endpoint picked on this side; the gateway may pick another.
        workload: Arc<Workload>,
        /// The endpoint's target port.
        port: u16,
        service: Arc<Service>,
    },
    /// One of the routes above, to a host name that must be resolved first.
    Unresolved(UnresolvedRoute),
    /// The connection must not be opened.
    Rejected {
        reason: RouteError,
        service: Option<Arc<Service>>,
    },
}

/// Why a connection has no route. Routing fails closed: it never bypasses a required tunnel or waypoint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    /// The connection would loop back to this proxy.
    #[error("{0} is a port of this pod's own proxy")]
    Loop(SocketAddr),
    /// Endpoints lead from one cluster IP to the next without reaching a workload.
    #[error("endpoint {0} is a cluster IP whose endpoints are cluster IPs again")]
    EndpointLoop(SocketAddr),
    /// The on-demand lookup of a declared endpoint's address failed.
    #[error("the owner of endpoint {endpoint} is unknown: {cause}")]
    UnknownOwner { endpoint: SocketAddr, cause: String },
    #[error(
        "{0} leads to a pod or Service that took UDP in tunnels and is deleted, so it gets no plaintext"
    )]
    DeletedUdpServer(SocketAddr),
    #[error(
        "{0} is in the cluster's range for Services, but the control plane has announced no Service with that address"
    )]
    UnknownService(IpAddr),
    #[error(
        "{0} claims the address for its waypoint, but its namespace is not in egress.serviceEntryNamespaces"
    )]
    PrivateWaypoint(Arc<str>),
    #[error(transparent)]
    MissingTls(#[from] mesh::egress::MissingTls),
    #[error(
        "{rule} asks for TLS to {service}, but its waypoint does not apply that rule: move it to the service's namespace"
    )]
    UnappliedTls {
        rule: String,
        service: NamespacedHostname,
    },
    #[error("service {service} cannot take the connection: {reason}")]
    NoEndpoint {
        service: NamespacedHostname,
        reason: NoEndpoint,
    },
    #[error("{role} {reference} is unknown")]
    UnknownHop {
        role: GatewayRole,
        reference: GatewayDestination,
    },
    #[error("{role} {reference} cannot take the connection: {reason}")]
    NoHopEndpoint {
        role: GatewayRole,
        reference: GatewayDestination,
        reason: NoEndpoint,
    },
    /// There is no address to connect to.
    #[error("workload {0} has no address that the service's address families permit")]
    NoAddress(Arc<str>),
    #[error("workload {workload} is on network {network:?} and has no network gateway")]
    NoGateway {
        /// The workload's UID.
        workload: Arc<str>,
        network: Arc<str>,
    },
    /// The destination is on another network and was addressed by IP, not through a service.
    #[error(
        "workload {workload} is on network {network:?}, which is reachable only by service name"
    )]
    NotAService {
        /// The workload's UID.
        workload: Arc<str>,
        network: Arc<str>,
    },
    /// The destination is on another network, and its service lists no identities to verify it against.
    #[error(
        "service {service} names no identity that its endpoints on network {network:?} may have"
    )]
    NoIdentities {
        service: NamespacedHostname,
        network: Arc<str>,
    },
    /// The endpoint has only a host name, which did not resolve.
    #[error("workload {workload} is at {host}, but {reason}")]
    UnresolvedHost {
        /// The workload's UID.
        workload: Arc<str>,
        host: Arc<str>,
        reason: HostError,
    },
    #[error("UDP to the ServiceEntry {host} goes to that host, but {reason}")]
    UnresolvedUdpHost { host: Arc<str>, reason: HostError },
}

impl RouteError {
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::NoEndpoint { reason, .. } => reason.code(),
            Self::NoHopEndpoint { .. } | Self::NoAddress(_) | Self::NoGateway { .. } => {
                Code::NoUsableEndpoint
            }
            Self::MissingTls(_) => Code::NoWaypoint,
            _ => Code::NoRoute,
        }
    }
}

/// The purpose of a referenced intermediate hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GatewayRole {
    /// Enforces policy for the destination.
    Waypoint,
    /// Leads to another network.
    NetworkGateway,
}

impl std::fmt::Display for GatewayRole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Waypoint => "waypoint",
            Self::NetworkGateway => "network gateway",
        })
    }
}

/// Routes an outbound connection.
pub fn route(store: &Store, input: RouteInput<'_>, rng: &mut impl Rng) -> Route {
    let input = RouteInput {
        source_ip: input.source_ip.to_canonical(),
        destination: canonical(input.destination),
        ..input
    };
    let route = to_destination(store, &input, rng);
    reroute_declared(store, &input, route, rng)
}

/// Whether the destination has a waypoint of its own, and a new connection would go there.
pub(crate) fn leads_to_waypoint(store: &Store, input: &RouteInput<'_>, rng: &mut impl Rng) -> bool {
    let (ip, client) = (input.destination.ip(), &*input.source.namespace);
    let addressed = store.service_by_vip(input.network, ip, Some(client));
    // Otherwise only the endpoints of another cluster can be behind one.
    addressed.is_none_or(|service| service.waypoints().next().is_some())
        && matches!(to_destination(store, input, rng), Route::Waypoint { .. })
}

fn to_destination(store: &Store, input: &RouteInput<'_>, rng: &mut impl Rng) -> Route {
    let (ip, client) = (input.destination.ip(), &*input.source.namespace);
    let addressed = store.service_by_vip(input.network, ip, Some(client));
    decide(store, input, addressed, rng).unwrap_or_else(|reason| Route::Rejected {
        reason,
        service: addressed.cloned(),
    })
}

fn decide(
    store: &Store,
    input: &RouteInput<'_>,
    addressed: Option<&Arc<Service>>,
    rng: &mut impl Rng,
) -> Result<Route, RouteError> {
    let source = input.source;
    let source_ips = [input.source_ip];
    let proxy_ports = input.proxy_ports;
    if proxy_ports.is_loop(input.destination, &source_ips)
        || proxy_ports.is_loop(input.destination, &source.addresses)
    {
        return Err(RouteError::Loop(input.destination));
    }
    if let Some(service) = addressed
        && let Some(waypoint) = service.pick_waypoint(rng)
    {
        if let Some(rule) = service.unapplied_tls_rule(&source.namespace, input.destination.port())
        {
            return Err(RouteError::UnappliedTls {
                rule: rule.to_owned(),
                service: service.key(),
            });
        }
        return through_waypoint(store, input, waypoint, addressed.cloned(), rng).or_else(
            |error| {
                if !service.has_equivalent_waypoints() {
                    return Err(error);
                }
                to_endpoint(store, input, addressed, RemoteAccess::Failover, rng).or(Err(error))
            },
        );
    }
    to_endpoint(store, input, addressed, RemoteAccess::Client, rng)
}

/// Routes a connection that passes no waypoint of its service in this cluster.
fn to_endpoint(
    store: &Store,
    input: &RouteInput<'_>,
    addressed: Option<&Arc<Service>>,
    access: RemoteAccess,
    rng: &mut impl Rng,
) -> Result<Route, RouteError> {
    let Some(upstream) = pick_upstream(store, input, addressed, access, rng)? else {
        return Ok(Route::Passthrough {
            destination: input.destination,
        });
    };
    if upstream.workload.network != input.source.network {
        return through_gateway(store, input, upstream, addressed, rng);
    }
    if let Some(service) = addressed
        && let Some(waypoint) = access.waypoint_for(service, &upstream.workload)
    {
        return through_remote_waypoint(store, input, waypoint, service, rng);
    }

    // A connection to a service never uses the waypoint of one of its endpoints.
    if addressed.is_none()
        && let Some(waypoint) = &upstream.workload.waypoint
        && !is_waypoint(store, waypoint, input)
    {
        let workload = &upstream.workload;
        if workload.private_waypoint && workload.namespace != input.source.namespace {
            return Err(RouteError::PrivateWaypoint(Arc::clone(&workload.uid)));
        }
        return through_waypoint(store, input, waypoint, upstream.service, rng);
    }
    to_workload(input, upstream, addressed)
}

/// Picks the workload that serves the original destination. Returns `None` for passthrough.
fn pick_upstream(
    store: &Store,
    input: &RouteInput<'_>,
    addressed: Option<&Arc<Service>>,
    access: RemoteAccess,
    rng: &mut impl Rng,
) -> Result<Option<Upstream>, RouteError> {
    let source = input.source;
    let (ip, port) = (input.destination.ip(), input.destination.port());
    let service = if *source.network == *input.network {
        addressed
    } else {
        store.service_by_vip(&source.network, ip, Some(&source.namespace))
    };
    if let Some(service) = service {
        if service.load_balancer.mode == Mode::Passthrough {
            return Ok(None);
        }
        if service.ports.target(port).is_none()
            && let Some(host) = own_host(store, service)
        {
            return Ok(Some(balance::upstream((host, port), service)));
        }

        let (rule, context) = (PortRule::Defined, input.pick_context);
        let eligible =
            balance::eligible_endpoints(store, service, source, port, rule, context.tried);
        let picked = eligible.and_then(|mut eligible| {
            access.retain(&mut eligible, service, source)?;
            balance::pick_among(store, eligible, service, source, context, rng)
        });
        return picked.map(Some).map_err(|reason| RouteError::NoEndpoint {
            service: service.key(),
            reason,
        });
    }
    let workload = store.visible_workload(&source.network, ip, Some(&source.namespace));
    Ok(workload.map(|workload| Upstream {
        workload: workload.clone(),
        port,
        service: None,
    }))
}

/// The endpoint of a ServiceEntry that resolves its own host name. DNS capture hides that host's address, so what the
/// entry does not describe must still lead there: UDP, and TCP to other ports.
fn own_host<'s>(store: &'s Store, service: &Service) -> Option<&'s Arc<Workload>> {
    let mut endpoints = store.endpoints(service).iter();
    endpoints
        .find(|endpoint| endpoint.hostname == service.hostname && endpoint.addresses.is_empty())
}

fn to_workload(
    input: &RouteInput<'_>,
    upstream: Upstream,
    addressed: Option<&Arc<Service>>,
) -> Result<Route, RouteError> {
    let Upstream {
        workload,
        port,
        service,
    } = upstream;
    let service = service.or_else(|| addressed.cloned());
    let original = input.destination.ip();
    let target = DialTarget::choose(&workload, service.as_deref(), original)?;
    Ok(
        target.route(original, |ip| match workload.protocol_for(port) {
            TunnelProtocol::None => Route::Direct {
                destination: SocketAddr::new(ip, port),
                workload,
                service,
            },
            TunnelProtocol::Hbone => Route::Hbone {
                tunnel: SocketAddr::new(ip, capture::contract::INBOUND_HBONE_PORT),
                authority: SocketAddr::new(ip, port).into(),
                expected: server_identities(&workload, service.as_deref()),
                workload,
                service,
            },
        }),
    )
}

fn through_waypoint(
    store: &Store,
    input: &RouteInput<'_>,
    reference: &GatewayAddress,
    service: Option<Arc<Service>>,
    rng: &mut impl Rng,
) -> Result<Route, RouteError> {
    let source = input.source;
    let rule = PortRule::DefinedOrTunnelled;
    let hop = pick_gateway(store, reference, input, rule, GatewayRole::Waypoint, rng)?;
    if hop.workload.network != source.network {
        return through_gateway(store, input, hop, service.as_ref(), rng);
    }
    let family = preferred_family(reference, input);
    let target = DialTarget::choose(&hop.workload, hop.service.as_deref(), family)?;
    Ok(target.route(family, |ip| Route::Waypoint {
        tunnel: SocketAddr::new(ip, hop.port),
        authority: input.destination.into(),
        expected: server_identities(&hop.workload, hop.service.as_deref()),
        waypoint: hop.workload,
        service,
    }))
}

/// An address of the family in which to dial a waypoint or gateway: its own, or else the original destination.
fn preferred_family(reference: &GatewayAddress, input: &RouteInput<'_>) -> IpAddr {
    match &reference.destination {
        GatewayDestination::Hostname(_) => input.destination.ip(),
        GatewayDestination::Address(address) => address.address,
    }
}

/// Finds an endpoint of a waypoint or a gateway.
fn pick_gateway(
    store: &Store,
    reference: &GatewayAddress,
    input: &RouteInput<'_>,
    rule: PortRule,
    role: GatewayRole,
    rng: &mut impl Rng,
) -> Result<Upstream, RouteError> {
    let (source, context) = (input.source, input.pick_context);
    let found = balance::pick_next_hop(store, reference, source, rule, context, rng);
    found.map_err(|reason| match reason {
        NoNextHop::Unknown => RouteError::UnknownHop {
            role,
            reference: reference.destination.clone(),
        },
        NoNextHop::NoEndpoint(reason) => RouteError::NoHopEndpoint {
            role,
            reference: reference.destination.clone(),
            reason,
        },
    })
}

/// Whether the source is itself the referenced waypoint.
fn is_waypoint(store: &Store, reference: &GatewayAddress, input: &RouteInput<'_>) -> bool {
    let source = input.source;
    let client = Some(&*source.namespace);
    match store.gateway(&reference.destination, client) {
        None => false,
        Some(AddressOwner::Service(service)) => {
            is_endpoint_of(source, &service) && source.addresses.contains(&input.source_ip)
        }
        Some(AddressOwner::Workload(workload)) => {
            workload.identity == source.identity && workload.addresses.contains(&input.source_ip)
        }
    }
}

fn is_endpoint_of(workload: &Workload, service: &Service) -> bool {
    workload
        .ports_for(&service.namespace, &service.hostname)
        .is_some()
}

/// Converts an IPv4-mapped IPv6 address to IPv4.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests;
