// SPDX-License-Identifier: Apache-2.0
//! Inbound routing: validates the CONNECT authority, picks the application address, and identifies the addressed
//! service.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use admin_api::cause::Code;
use hbone::wire::Authority;
use http::StatusCode;
use mesh::workload::{ApplicationProtocol, ProxyRole};
use mesh::{AddressOwner, GatewayAddress, Ports, Service, Store, Workload, balance};
use spiffe::SpiffeId;

use super::{ProxyPorts, is_endpoint_of};

/// Why a tunneled connection is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InboundRouteError {
    /// The authority belongs to another workload.
    #[error("{authority} is neither this workload's address ({local_ip}) nor behind its waypoint")]
    WrongDestination {
        authority: SocketAddr,
        /// The pod address that the tunnel connected to.
        local_ip: IpAddr,
    },
    /// No service of this name is visible to this workload.
    #[error("no service {0:?} is known here")]
    UnknownHost(String),
    #[error("service {host:?} has no port {port} here")]
    NoPort { host: String, port: u16 },
    /// The connection would loop back to this proxy.
    #[error("port {0} is a port of this pod's own proxy")]
    Loop(u16),
    /// The application tunnel needs a destination address, and the service has no VIP.
    #[error("service {0:?} has no address, which the workload's application tunnel needs")]
    NoVip(String),
    /// The tunnel came through an east-west gateway, and asks for something else than the gateway relays to this pod.
    #[error("{0} is not exposed to other networks through this workload")]
    NotExposed(String),
    /// The machine's firewall cannot see the port inside a tunnel, so its administrator lists them.
    #[error("port {0} is not in this machine's TUNNEL_PORTS")]
    ClosedPort(u16),
    /// A Linkerd transport header names a service, which only a waypoint or a gateway accepts.
    #[error("the Linkerd transport header names {0:?}, but this workload is not a gateway")]
    NotAGateway(String),
    #[error("the UDP of {0} is not captured")]
    UdpNotCaptured(SocketAddr),
    #[error("a UDP flow of another identity has the source {0}")]
    UdpPortTaken(SocketAddr),
}

impl InboundRouteError {
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::NoPort { .. } => Code::UnknownPort,
            Self::ClosedPort(_) => Code::Denied,
            _ => Code::NotServed,
        }
    }
}

impl InboundRouteError {
    /// The status of the CONNECT response.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::WrongDestination { .. } | Self::NotAGateway(_) | Self::UdpNotCaptured(_) => {
                StatusCode::BAD_REQUEST
            }
            Self::UdpPortTaken(_) => StatusCode::CONFLICT,
            Self::NotExposed(_) => StatusCode::NOT_FOUND,
            Self::ClosedPort(_) => StatusCode::FORBIDDEN,
            Self::UnknownHost(_) | Self::NoPort { .. } | Self::Loop(_) | Self::NoVip(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
        }
    }
}

/// Checks that this pod serves the authority: it is the tunnel's local address, the pod is its waypoint, or the
/// workload has an application tunnel.
///
/// # Errors
/// The authority belongs to another workload.
pub fn check_destination(
    store: &Store,
    local: &Workload,
    local_ip: IpAddr,
    network: &str,
    authority: &Authority,
) -> Result<(), InboundRouteError> {
    let Authority::Addr(requested) = authority else {
        return Ok(());
    };
    let (local_ip, ip) = (local_ip.to_canonical(), requested.ip().to_canonical());
    if ip == local_ip || local.application_tunnel.is_some() {
        return Ok(());
    }
    let is_local = |waypoint: &GatewayAddress| is_local_waypoint(store, waypoint, local, local_ip);
    let is_waypoint = match store.find(network, ip, None) {
        Some(AddressOwner::Service(service)) => service.waypoints().any(is_local),
        Some(AddressOwner::Workload(workload)) => {
            workload.waypoint.as_deref().is_some_and(is_local)
        }
        None => false,
    };
    if is_waypoint {
        return Ok(());
    }
    Err(InboundRouteError::WrongDestination {
        authority: *requested,
        local_ip,
    })
}

/// Checks a tunnel that an east-west gateway relays, because the gateway cannot read its authority. It must name an exposed
/// service whose connections enter at this pod: at the service's waypoint if it has one, and otherwise at an endpoint. A `peer`
/// that need not pass the waypoint may enter at an endpoint too.
///
/// # Errors
/// `from` is a gateway's address, and the authority is anything else.
pub fn check_exposed(
    store: &Store,
    local: &Workload,
    network: &str,
    (from, local_ip): (IpAddr, IpAddr),
    peer: &SpiffeId,
    authority: &Authority,
) -> Result<(), InboundRouteError> {
    let sender = store.workload_by_ip(network, from.to_canonical());
    let Some(gateway) = sender.filter(|sender| sender.relays_for(peer)) else {
        return Ok(());
    };
    let service = match authority {
        Authority::Host(host, _) => store.service_by_host(host, Some(&local.namespace)),
        Authority::Addr(_) => None,
    };
    let is_local = |waypoint: &GatewayAddress| {
        is_local_waypoint(store, waypoint, local, local_ip.to_canonical())
    };
    let enters_here = |service: &Service| {
        let needs_no_waypoint = service.waypoints().next().is_none()
            || service.has_direct_members()
            || service.trusts_waypoint(peer)
            || service.admits_ingress(peer, gateway);
        service.waypoints().any(is_local) || needs_no_waypoint && is_endpoint_of(local, service)
    };
    match service {
        Some(service) if service.exposed && enters_here(service) => Ok(()),
        _ => Err(InboundRouteError::NotExposed(authority.to_string())),
    }
}

/// Whether the peer is a waypoint of the workload or of its namespace, and so is trusted to name the original client. Both its
/// identity and its source address must match the waypoint, unless that is one of a linked cluster.
pub fn is_trusted_waypoint(
    store: &Store,
    local: &Workload,
    network: &str,
    (peer, from): (&SpiffeId, IpAddr),
) -> bool {
    let services = candidate_services(store, local);
    if services.iter().any(|service| service.trusts_waypoint(peer)) {
        return true;
    }
    let Some(waypoint) = store.workload_by_ip(network, from.to_canonical()) else {
        return false;
    };
    let is_peer = |reference: &GatewayAddress| match store.gateway(&reference.destination, None) {
        Some(AddressOwner::Service(service)) => is_endpoint_of(waypoint, &service),
        Some(AddressOwner::Workload(workload)) => workload.uid == waypoint.uid,
        None => false,
    };
    waypoint.identity == *peer
        && (waypoint.proxy_role == Some(ProxyRole::Waypoint)
            && waypoint.namespace == local.namespace
            || local.waypoint.as_deref().is_some_and(is_peer)
            || services
                .iter()
                .any(|service| service.waypoints().any(is_peer)))
}

fn is_local_waypoint(
    store: &Store,
    waypoint: &GatewayAddress,
    local: &Workload,
    local_ip: IpAddr,
) -> bool {
    match store.gateway(&waypoint.destination, None) {
        Some(AddressOwner::Service(service)) => is_endpoint_of(local, &service),
        Some(AddressOwner::Workload(workload)) => workload.addresses.contains(&local_ip),
        None => false,
    }
}

/// The next hop of a tunneled connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NextHop {
    /// The address of the application.
    pub destination: SocketAddr,
    /// The services that the client may have addressed.
    pub services: Vec<Arc<Service>>,
    /// The PROXY protocol fields, if the application expects that header.
    pub proxy_info: Option<ProxyHeaderInfo>,
}

/// The original destination, for an application that proxies connections to other workloads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyHeaderInfo {
    /// The requested address, or a VIP of the requested service.
    pub destination: SocketAddr,
    /// The host name of the addressed service, if known.
    pub service: Option<Arc<str>>,
}

/// Picks the next hop of an accepted connection. `network` is this proxy's network; `proxy_ports` are rejected.
///
/// # Errors
/// The service, port or VIP is unknown, or the connection would loop.
pub fn next_hop(
    store: &Store,
    local: &Workload,
    local_ip: IpAddr,
    network: &str,
    proxy_ports: ProxyPorts,
    authority: &Authority,
) -> Result<NextHop, InboundRouteError> {
    let (port, services) = match authority {
        Authority::Addr(requested) => (requested.port(), candidate_services(store, local)),
        Authority::Host(host, port) => {
            let service = store
                .service_by_host(host, Some(&local.namespace))
                .ok_or_else(|| InboundRouteError::UnknownHost(host.clone()))?;
            let target = balance::target_port(service, local, *port, balance::PortRule::Defined);
            let target = target.ok_or_else(|| InboundRouteError::NoPort {
                host: host.clone(),
                port: *port,
            })?;
            (target, vec![service.clone()])
        }
    };
    if proxy_ports.contains(port) {
        return Err(InboundRouteError::Loop(port));
    }
    let mut hop = NextHop {
        destination: SocketAddr::new(local_ip.to_canonical(), port),
        services,
        proxy_info: None,
    };
    if let Some(tunnel) = local.application_tunnel {
        let proxy_info = match authority {
            Authority::Addr(requested) => ProxyHeaderInfo {
                destination: *requested,
                service: store
                    .service_by_vip(network, requested.ip(), None)
                    .map(|service| service.hostname.clone()),
            },
            Authority::Host(host, port) => hop
                .services
                .first()
                .and_then(|service| service_proxy_info(service, network, *port))
                .ok_or_else(|| InboundRouteError::NoVip(host.clone()))?,
        };
        let port = tunnel.port.unwrap_or(port);
        if proxy_ports.contains(port) {
            return Err(InboundRouteError::Loop(port));
        }
        hop.destination.set_port(port);
        hop.proxy_info = (tunnel.protocol == ApplicationProtocol::Proxy).then_some(proxy_info);
    }
    Ok(hop)
}

/// Picks a VIP of the service, preferring this network, then IPv4.
fn service_proxy_info(service: &Service, network: &str, port: u16) -> Option<ProxyHeaderInfo> {
    let vip = service
        .vips
        .iter()
        .min_by_key(|vip| (*vip.network != *network, !vip.address.is_ipv4()))?;
    Some(ProxyHeaderInfo {
        destination: SocketAddr::new(vip.address, port),
        service: Some(service.hostname.clone()),
    })
}

/// The known services of which the workload is an endpoint.
pub fn candidate_services(store: &Store, local: &Workload) -> Vec<Arc<Service>> {
    let names = local.services.iter().map(|membership| &membership.service);
    names
        .filter_map(|name| store.service(&name.namespace, &name.hostname))
        .cloned()
        .collect()
}

/// A service that has a waypoint and leads to this port of the workload.
pub fn service_behind_waypoint(store: &Store, local: &Workload, port: u16) -> Option<Arc<Service>> {
    let mut services = candidate_services(store, local);
    services.retain(|service| service.waypoints().next().is_some());
    destination_service(&services, local, port, None)
}

/// Best guess at the addressed service: the candidate that the peer names, otherwise the first that has the port.
pub fn destination_service(
    candidates: &[Arc<Service>],
    local: &Workload,
    port: u16,
    named_host: Option<&str>,
) -> Option<Arc<Service>> {
    let by_name =
        named_host.and_then(|host| candidates.iter().find(|service| *service.hostname == *host));
    let has_port = |service: &&Arc<Service>| {
        let endpoint_ports = local.ports_for(&service.namespace, &service.hostname);
        let endpoint_ports = endpoint_ports.into_iter().flat_map(Ports::iter);
        let mut targets = service.ports.iter().chain(endpoint_ports);
        targets.any(|(_, target)| target == port)
    };
    by_name
        .or_else(|| candidates.iter().find(has_port))
        .cloned()
}
