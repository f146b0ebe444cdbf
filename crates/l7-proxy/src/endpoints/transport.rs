// SPDX-License-Identifier: Apache-2.0
//! Determines the location and transport (plaintext, HBONE, double HBONE or Linkerd's) of a picked endpoint. No I/O.
//!
//! Addresses on another network are not routable from here. The waypoint sends a CONNECT for the service's hostname to
//! that network's gateway, and authenticates the peer behind it end to end against the service's subject alt names.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hbone::wire::{Authority, GatewayRequest, RequestSource};
use l7_rules::traffic::tls::TlsSettings;
use mesh::balance::{self, EndpointAddress, NoNextHop, PortRule, Upstream};
use mesh::failover::FailureDomain;
use mesh::policy::RulesDigest;
use mesh::workload::{Linkerd, TunnelProtocol};
use mesh::{
    Endpoint, GatewayAddress, GatewayDestination, PickContext, RemoteAccess, Service, Workload,
};
use proxy_core::telemetry::WorkloadLabels;
use rand::Rng;
use spiffe::SpiffeId;

use crate::destination::is_bound;
use crate::failure::Failure;
use crate::labels::ConnectionSecurity;
use crate::local::LocalInfo;
use crate::state::XdsState;

/// A picked endpoint, whose hostname may still need DNS resolution.
#[derive(Debug, Clone)]
pub struct PickedEndpoint {
    pub workload: Arc<Workload>,
    /// The application's port.
    pub port: u16,
    pub location: EndpointLocation,
    pub transport: UpstreamTransport,
    /// The remote cluster or network gateway that it was picked from.
    pub domain: Option<FailureDomain>,
    /// TLS origination settings, if any.
    pub tls: Option<Arc<TlsSettings>>,
}

/// Where to connect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EndpointLocation {
    Address(SocketAddr),
    /// A hostname and port from the endpoint's configuration.
    Hostname(Arc<str>, u16),
    /// The address that the client dialled.
    OriginalDst(SocketAddr),
    /// A hostname that the client requested, and a port.
    ClientHost(Arc<str>, u16),
}

/// An endpoint with its resolved address and its transport.
#[derive(Debug, Clone)]
pub struct ResolvedEndpoint {
    pub workload: Arc<Workload>,
    pub port: u16,
    /// The address of the application, or of its network gateway.
    pub address: SocketAddr,
    pub transport: UpstreamTransport,
    pub tls: Option<Arc<TlsSettings>>,
    /// The PROXY protocol header that starts the connection. It names one client, which then has the connection alone.
    pub proxy_header: Option<Arc<[u8]>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum UpstreamTransport {
    /// Plain TCP to an endpoint outside the mesh.
    Plain,
    /// HBONE to the endpoint or its ztunnel, which must present one of the `expected` identities.
    Tunnel {
        expected: Arc<[SpiffeId]>,
        /// The client's identity, if the endpoint's policies need it. The stream is then not shared with other clients.
        caller: Option<SpiffeId>,
        /// The client's address, if a policy of any kind needs it. The same holds for the stream.
        caller_address: Option<IpAddr>,
        /// The endpoint's request rules, if every request on the stream is checked against them.
        enforced: Option<RulesDigest>,
        /// What this waypoint has checked of every call on the stream.
        checks: Option<Arc<mesh::guard::Checks>>,
    },
    /// Linkerd's mutual TLS to the endpoint's sidecar.
    Linkerd(Arc<Linkerd>),
    /// Double HBONE through the gateway of the endpoint's network.
    Gateway(Arc<NetworkGateway>),
    /// HBONE to the service's waypoint, which picks the endpoint: from an ingress gateway, or from another cluster.
    Waypoint(Arc<ServiceWaypoint>),
}

/// A waypoint, and the service port that it is asked for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ServiceWaypoint {
    /// Identities that the waypoint may present.
    pub expected: Arc<[SpiffeId]>,
    host: Arc<str>,
    /// `None` for a headless service, and for a waypoint of another cluster.
    vip: Option<IpAddr>,
    port: u16,
}

impl ServiceWaypoint {
    /// The authority of the CONNECT request.
    pub(crate) fn authority(&self) -> Authority {
        match self.vip {
            Some(vip) => Authority::from(SocketAddr::new(vip, self.port)),
            None => Authority::Host(self.host.to_ascii_lowercase(), self.port),
        }
    }
}

/// The gateway to another network, and the service behind it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct NetworkGateway {
    /// Identities that the gateway may present.
    pub expected: Arc<[SpiffeId]>,
    /// Identities that the peer behind the gateway may present.
    pub inner_expected: Arc<[SpiffeId]>,
    /// The service hostname. With `port`, the authority of both CONNECT requests.
    pub host: Arc<str>,
    pub port: u16,
    pub request: GatewayRequest,
    /// Empty unless the gateway's address is a host name.
    pub gateway_host: Arc<str>,
    /// As in a [tunnel](UpstreamTransport::Tunnel), for the peer behind the gateway. An address means nothing on its network.
    pub caller: Option<SpiffeId>,
    pub checks: Option<Arc<mesh::guard::Checks>>,
}

/// The context needed to determine an endpoint's location and transport.
#[derive(Clone, Copy)]
pub(super) struct TransportResolver<'a> {
    pub(super) state: &'a XdsState,
    pub(super) local: &'a LocalInfo,
    /// The waypoint's pod.
    pub(super) pod: &'a Workload,
    pub(super) context: PickContext<'a>,
    pub(super) access: RemoteAccess,
}

impl PickedEndpoint {
    /// The key under which the endpoint's failures are tracked.
    pub fn endpoint(&self) -> Endpoint {
        Endpoint {
            workload: self.workload.uid.clone(),
            port: self.port,
        }
    }

    /// Attaches the resolved address.
    pub(crate) fn with_address(self, address: SocketAddr) -> ResolvedEndpoint {
        ResolvedEndpoint {
            workload: self.workload,
            port: self.port,
            address,
            transport: self.transport,
            tls: self.tls,
            proxy_header: None,
        }
    }
}

impl ResolvedEndpoint {
    /// The key under which the endpoint's failures are tracked.
    pub fn endpoint(&self) -> Endpoint {
        Endpoint {
            workload: self.workload.uid.clone(),
            port: self.port,
        }
    }

    /// The attributes of an attempt that starts now.
    pub(crate) fn attributes(
        &self,
        peer: &WorkloadLabels,
        attempts: u32,
    ) -> l7_rules::attributes::Upstream {
        l7_rules::attributes::Upstream {
            address: self.address,
            peer: crate::labels::peer_attributes(peer),
            locality: Arc::clone(&self.workload.locality),
            attempts,
            started_at: std::time::Instant::now(),
            connect_time: None,
            socket: None,
        }
    }

    /// The endpoint's telemetry labels and connection security.
    pub(crate) fn peer_labels(&self) -> (WorkloadLabels, ConnectionSecurity) {
        let labels = WorkloadLabels::from_workload(&self.workload);
        match &self.transport {
            UpstreamTransport::Plain => (labels, ConnectionSecurity::None),
            UpstreamTransport::Tunnel { .. }
            | UpstreamTransport::Waypoint(_)
            | UpstreamTransport::Linkerd(_) => (
                labels.with_principal(self.workload.identity.clone()),
                ConnectionSecurity::MutualTls,
            ),
            // The identity of the peer behind the gateway is not known here.
            UpstreamTransport::Gateway(_) => (labels, ConnectionSecurity::MutualTls),
        }
    }
}

/// Builds the endpoint for a workload that the client addressed directly.
pub(super) fn workload_endpoint(
    local: &LocalInfo,
    workload: &Arc<Workload>,
    address: SocketAddr,
) -> Result<PickedEndpoint, Failure> {
    if workload.network != local.network {
        return Err(unreachable(
            workload,
            "it is on another network, and the request is not addressed to a service",
        ));
    }
    Ok(PickedEndpoint {
        workload: workload.clone(),
        port: address.port(),
        location: EndpointLocation::Address(address),
        transport: direct_transport(workload, None, address.port()),
        domain: None,
        tls: None,
    })
}

impl TransportResolver<'_> {
    /// Determines the location and transport of an endpoint that was picked for a service port.
    pub(super) fn resolve(
        self,
        picked: &Upstream,
        (service, service_port): (&Arc<Service>, u16),
        rng: &mut impl Rng,
    ) -> Result<PickedEndpoint, Failure> {
        let Upstream { workload, port, .. } = picked;
        if workload.network != self.local.network {
            return self.via_gateway(picked, (service, service_port), rng);
        }
        if let Some(waypoint) = self.access.waypoint_for(service, workload) {
            let hop = waypoint.pick(&self.state.mesh, self.context, rng);
            let hop = hop.map_err(|reason| Failure::no_endpoint(service, reason))?;

            // Another cluster may not know the service's local address.
            return self.at_waypoint(hop, (service, service_port), None);
        }
        Ok(PickedEndpoint {
            workload: workload.clone(),
            port: *port,
            location: self.location(workload, Some(service), *port)?,
            transport: direct_transport(workload, Some(service), *port),
            domain: FailureDomain::of(workload, self.pod),
            tls: None,
        })
    }

    /// Picks an instance of a service's waypoint. The waypoint originates TLS, if the service needs it.
    pub(super) fn via_waypoint(
        self,
        reference: &GatewayAddress,
        (service, port): (&Arc<Service>, u16),
        rng: &mut impl Rng,
    ) -> Result<PickedEndpoint, Failure> {
        let (mesh, rule) = (&self.state.mesh, PortRule::DefinedOrTunnelled);
        let hop = balance::pick_next_hop(mesh, reference, self.pod, rule, self.context, rng);
        let hop = hop.map_err(|reason| Failure::NoEndpoint {
            name: format!("the waypoint of service {}", service.key()).into(),
            reason: match reason {
                NoNextHop::Unknown => mesh::NoEndpoint::Empty,
                NoNextHop::NoEndpoint(reason) => reason,
            },
        })?;
        if hop.workload.network != self.local.network {
            return self.via_gateway(&hop, (service, port), rng);
        }
        let mut vips = service.vips.iter();
        let vip = vips.find(|vip| vip.network == self.local.network);
        let hop = Upstream {
            port: reference.hbone_mtls_port,
            ..hop
        };
        self.at_waypoint(hop, (service, port), vip.map(|vip| vip.address))
    }

    fn at_waypoint(
        self,
        hop: Upstream,
        (service, port): (&Arc<Service>, u16),
        vip: Option<IpAddr>,
    ) -> Result<PickedEndpoint, Failure> {
        let waypoint = ServiceWaypoint {
            expected: balance::server_identities(&hop.workload, hop.service.as_deref()),
            host: Arc::clone(&service.hostname),
            vip,
            port,
        };
        Ok(PickedEndpoint {
            location: self.location(&hop.workload, hop.service.as_deref(), hop.port)?,
            domain: FailureDomain::of(&hop.workload, self.pod),
            workload: hop.workload,
            port: hop.port,
            transport: UpstreamTransport::Waypoint(Arc::new(waypoint)),
            tls: None,
        })
    }

    fn via_gateway(
        self,
        picked: &Upstream,
        (service, service_port): (&Arc<Service>, u16),
        rng: &mut impl Rng,
    ) -> Result<PickedEndpoint, Failure> {
        let workload = &picked.workload;
        let Some(reference) = &workload.network_gateway else {
            return Err(unreachable(
                workload,
                "it is on another network and names no gateway to it",
            ));
        };
        // The waypoint's service, if the endpoint is a waypoint.
        let serving = picked.service.as_ref().unwrap_or(service);
        if serving.subject_alt_names.is_empty() {
            return Err(unreachable(
                workload,
                "it is on another network, and its service has no subject alt names to verify the peer against",
            ));
        }
        let (mesh, pod) = (&self.state.mesh, self.pod);
        let rule = PortRule::Defined;
        let hop = balance::pick_next_hop(mesh, reference, pod, rule, self.context, rng);
        let hop = hop.map_err(|reason| match reason {
            NoNextHop::Unknown => unreachable(workload, "the gateway to its network is not known"),
            NoNextHop::NoEndpoint(reason) => Failure::NoEndpoint {
                name: format!("the gateway to network {}", workload.network).into(),
                reason,
            },
        })?;
        let gateway_service = hop.service.as_deref();
        let location = match &reference.destination {
            GatewayDestination::Address(address)
                if hop.workload.addresses.contains(&address.address) =>
            {
                EndpointLocation::Address(SocketAddr::new(address.address, hop.port))
            }
            _ => self.location(&hop.workload, gateway_service, hop.port)?,
        };
        let gateway = NetworkGateway {
            expected: balance::server_identities(&hop.workload, gateway_service),
            inner_expected: serving.subject_alt_names.iter().cloned().collect(),
            host: service.hostname.clone(),
            port: service_port,
            request: GatewayRequest {
                source: self.request_source(service),
                endpoint: workload.remote_name.clone(),
            },
            gateway_host: Arc::clone(&hop.workload.hostname),
            caller: None,
            checks: None,
        };
        Ok(PickedEndpoint {
            workload: workload.clone(),
            port: picked.port,
            location,
            transport: UpstreamTransport::Gateway(Arc::new(gateway)),
            domain: FailureDomain::of(workload, pod),
            tls: None,
        })
    }

    /// The header value for an east-west gateway, so that it skips its cluster's waypoint.
    fn request_source(self, service: &Service) -> Option<RequestSource> {
        match self.access {
            _ if !service.has_equivalent_waypoints() => None,
            RemoteAccess::Ingress => Some(RequestSource::IngressGateway),
            RemoteAccess::Direct if is_bound(&self.state.mesh, service, self.pod) => {
                Some(RequestSource::Waypoint)
            }
            _ => None,
        }
    }

    fn location(
        self,
        workload: &Workload,
        service: Option<&Service>,
        port: u16,
    ) -> Result<EndpointLocation, Failure> {
        match balance::choose_address(workload, service, self.local.address) {
            EndpointAddress::Ip(ip) => Ok(EndpointLocation::Address(SocketAddr::new(ip, port))),
            EndpointAddress::Hostname(host) => Ok(EndpointLocation::Hostname(host, port)),
            EndpointAddress::Unreachable => Err(unreachable(
                workload,
                "it has no address that the service's address families permit",
            )),
        }
    }
}

pub(super) fn direct_transport(
    workload: &Workload,
    service: Option<&Service>,
    port: u16,
) -> UpstreamTransport {
    match workload.protocol_for(port) {
        TunnelProtocol::None => match workload.sidecar_for(port) {
            Some(sidecar) => UpstreamTransport::Linkerd(Arc::clone(sidecar)),
            None => UpstreamTransport::Plain,
        },
        TunnelProtocol::Hbone => UpstreamTransport::Tunnel {
            expected: balance::server_identities(workload, service),
            caller: None,
            caller_address: None,
            enforced: None,
            checks: None,
        },
    }
}

fn unreachable(workload: &Workload, reason: &'static str) -> Failure {
    Failure::Unreachable {
        workload: workload.uid.clone(),
        reason,
    }
}

#[cfg(test)]
mod tests;
