// SPDX-License-Identifier: Apache-2.0
//! Decides which services an east-west gateway exposes, and where it relays their connections. No I/O.
//!
//! The next hop is always in the gateway's own cluster and network. A hop to another network could loop, and only this
//! cluster's proxies recognize the gateway's pods, which they must to check the inner tunnel.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hbone::wire::{Authority, GatewayRequest, RequestSource};
use l7_proxy::downstream::DownstreamPeer;
use l7_proxy::failure::{Failure, Flag};
use mesh::balance::{self, Candidate, EndpointAddress, PortRule};
use mesh::hash::{self, Key};
use mesh::workload::TunnelProtocol;
use mesh::{
    AddressOwner, Endpoint, GatewayAddress, NoEndpoint, PickContext, Service, Store, Workload,
};
use rand::Rng;

pub(super) fn exposes(service: &Service, port: u16) -> bool {
    service.exposed && service.ports.target(port).is_some()
}

/// The exposed service that a client in `client_namespace` asks for.
///
/// # Errors
/// The authority is not a port of an exposed service. Every such error has the same status, which hides
/// the other services from a client.
pub(super) fn exposed_service<'s>(
    mesh: &'s Store,
    authority: &Authority,
    client_namespace: &str,
) -> Result<&'s Arc<Service>, Failure> {
    let not_found = |reason: String| Failure::Routing {
        flag: Flag::NoRoute,
        reason: reason.into(),
    };
    let Authority::Host(host, port) = authority else {
        return Err(not_found(format!(
            "{authority} is not the hostname and port of a service"
        )));
    };
    let visible = mesh
        .services_by_host(host)
        .filter(|service| service.is_visible_to(Some(client_namespace)));
    let service = visible.min_by_key(|service| (!service.exposed, !service.canonical));
    let service = service.ok_or_else(|| not_found(format!("unknown service {host:?}")))?;
    if exposes(service, *port) {
        return Ok(service);
    }
    Err(not_found(match service.exposed {
        true => format!("service {} has no port {port}", service.key()),
        false => format!("service {} is not exposed to other networks", service.key()),
    }))
}

/// An endpoint or a waypoint replica.
pub(super) struct NextHop {
    pub workload: Arc<Workload>,
    /// The key under which its failures and its load are tracked.
    pub endpoint: Endpoint,
    pub address: SocketAddr,
}

/// What a client asks for.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub service: &'a Service,
    pub port: u16,
    pub peer: &'a DownstreamPeer,
    pub headers: &'a GatewayRequest,
}

/// The inputs of endpoint selection.
#[derive(Clone, Copy)]
pub(super) struct Router<'s> {
    pub mesh: &'s Store,
    /// The gateway's pod.
    pub pod: &'s Workload,
    pub local_ip: IpAddr,
    pub hbone_port: u16,
}

impl<'s> Router<'s> {
    /// Picks a replica of the service's waypoint if the request needs it, and otherwise an endpoint.
    pub(super) fn pick(
        self,
        request: Request<'_>,
        context: PickContext<'_>,
        rng: &mut impl Rng,
    ) -> Result<NextHop, Failure> {
        let Request { service, port, .. } = request;
        let mut candidates = match service.pick_waypoint(rng) {
            None => self.requested_endpoints(request)?,
            Some(waypoint) if self.skips_waypoint(request) => {
                match self.requested_endpoints(request) {
                    // Only the waypoint reaches endpoints outside the mesh.
                    Err(_) if self.has_plain_endpoints(service) => {
                        self.candidates(service, port, Some(waypoint))?
                    }
                    endpoints => endpoints?,
                }
            }
            Some(waypoint) if service.may_cross_again(request.peer.identity.as_ref()) => {
                self.replicas(service, waypoint)?
            }
            waypoint => self.candidates(service, port, waypoint)?,
        };
        candidates.retain(|candidate| !context.tried.contains(&balance::endpoint(candidate)));
        let reason = match candidates.is_empty() {
            true => NoEndpoint::AllTried,
            false => NoEndpoint::NoCapacity,
        };
        let preferred = balance::preferred(candidates, service, self.pod, context);
        let weight = |(workload, _): &Candidate<'_>| u64::from(workload.capacity);
        let load = |candidate: &Candidate<'_>| {
            u64::from(context.health.load(&balance::endpoint(candidate)))
        };
        let picked = if service.load_balancer.client_ip_affinity {
            let key = Key::new(request.peer.balancing_address().to_string().as_bytes());
            let endpoints = Vec::from_iter(preferred.iter().map(balance::endpoint));
            let weighted = endpoints.iter().zip(preferred.iter().map(weight));
            hash::choose(key, weighted).map(|position| preferred[position])
        } else {
            balance::pick_p2c(&preferred, weight, load, rng)
        };
        let hop = picked.and_then(|picked| {
            Some(NextHop {
                workload: Arc::clone(picked.0),
                endpoint: balance::endpoint(&picked),
                address: self.address(picked)?,
            })
        });
        hop.ok_or_else(|| no_endpoint("service", service, reason))
    }

    /// Whether the client is the proxy that it claims to be, and the service lets that skip its waypoint.
    fn skips_waypoint(self, request: Request<'_>) -> bool {
        match (request.headers.source, &request.peer.identity) {
            (Some(RequestSource::Waypoint), Some(peer)) => request.service.trusts_waypoint(peer),
            (Some(RequestSource::IngressGateway), Some(peer)) => {
                request.service.admits_ingress(peer, self.pod)
            }
            (None, _) => request.headers.endpoint.is_some() && request.service.has_direct_members(),
            _ => false,
        }
    }

    fn has_plain_endpoints(self, service: &Service) -> bool {
        let mut endpoints = self.mesh.endpoints(service).iter();
        endpoints.any(|endpoint| {
            endpoint.cluster_id == self.pod.cluster_id && endpoint.protocol == TunnelProtocol::None
        })
    }

    /// The endpoint that the client has picked, or else all. No other replaces it, because it may be one of a subset.
    fn requested_endpoints(self, request: Request<'_>) -> Result<Vec<Candidate<'s>>, Failure> {
        let mut endpoints = self.candidates(request.service, request.port, None)?;
        if let Some(name) = &request.headers.endpoint {
            endpoints.retain(|(workload, _)| {
                workload
                    .uid
                    .split_once('/')
                    .is_some_and(|(_, own)| *own == **name)
            });
        }
        non_empty(endpoints, NoEndpoint::Empty).map_err(|reason| {
            no_endpoint("the requested endpoint of service", request.service, reason)
        })
    }

    /// Every address that [`Self::pick`] returns for a client that skips no waypoint.
    pub(super) fn addresses(
        self,
        service: &Service,
        port: u16,
    ) -> Result<Vec<SocketAddr>, Failure> {
        let mut waypoints: Vec<_> = service.waypoints().map(Some).collect();
        if waypoints.is_empty() {
            waypoints.push(None);
        }
        let mut addresses = Vec::new();
        for waypoint in waypoints {
            let candidates = self.candidates(service, port, waypoint)?.into_iter();
            addresses.extend(candidates.filter_map(|candidate| self.address(candidate)));
        }
        addresses.sort();
        addresses.dedup();
        Ok(addresses)
    }

    /// The possible next hops, each with its HBONE port.
    fn candidates(
        self,
        service: &Service,
        port: u16,
        waypoint: Option<&GatewayAddress>,
    ) -> Result<Vec<Candidate<'s>>, Failure> {
        let endpoints = self.local_endpoints(service, port, PortRule::Defined);
        let Some(waypoint) = waypoint else {
            // The relayed bytes are a tunnel, which only a mesh endpoint can terminate.
            let endpoints = endpoints.and_then(|mut endpoints| {
                endpoints.retain(|workload| workload.protocol == TunnelProtocol::Hbone);
                non_empty(endpoints, NoEndpoint::NoneReachable)
            });
            let endpoints = endpoints.map_err(|reason| no_endpoint("service", service, reason))?;
            let with_port = |workload| (workload, self.hbone_port);
            return Ok(endpoints.into_iter().map(with_port).collect());
        };
        // The waypoint could only answer with errors, which the client would not retry in another cluster. A service with
        // no endpoint anywhere may still have routes.
        if let Some(reason) = endpoints.err().filter(|error| *error != NoEndpoint::Empty) {
            return Err(no_endpoint("service", service, reason));
        }
        self.replicas(service, waypoint)
    }

    fn replicas(
        self,
        service: &Service,
        waypoint: &GatewayAddress,
    ) -> Result<Vec<Candidate<'s>>, Failure> {
        let port = waypoint.hbone_mtls_port;
        let replicas = match self.mesh.gateway(&waypoint.destination, None) {
            Some(AddressOwner::Service(replicas)) => {
                self.local_endpoints(&replicas, port, PortRule::DefinedOrTunnelled)
            }
            Some(AddressOwner::Workload(replica)) => {
                self.only_local(self.mesh.workload(&replica.uid).into_iter())
            }
            None => Err(NoEndpoint::Empty),
        };
        let replicas =
            replicas.map_err(|reason| no_endpoint("the waypoint of service", service, reason))?;
        Ok(replicas.into_iter().map(|pod| (pod, port)).collect())
    }

    /// The ready endpoints of a service port in this cluster.
    fn local_endpoints(
        self,
        service: &Service,
        port: u16,
        rule: PortRule,
    ) -> Result<Vec<&'s Arc<Workload>>, NoEndpoint> {
        let ready = balance::eligible_endpoints(self.mesh, service, self.pod, port, rule, &[])?;
        self.only_local(ready.into_iter().map(|(workload, _)| workload))
    }

    fn only_local(
        self,
        workloads: impl Iterator<Item = &'s Arc<Workload>>,
    ) -> Result<Vec<&'s Arc<Workload>>, NoEndpoint> {
        let local = workloads.filter(|workload| {
            workload.network == self.pod.network && workload.cluster_id == self.pod.cluster_id
        });
        let local = local.filter(|workload| !workload.addresses.is_empty());
        non_empty(local.collect(), NoEndpoint::Locality)
    }

    fn address(self, (workload, port): Candidate<'_>) -> Option<SocketAddr> {
        match balance::choose_address(workload, None, self.local_ip) {
            EndpointAddress::Ip(ip) => Some(SocketAddr::new(ip, port)),
            EndpointAddress::Hostname(_) | EndpointAddress::Unreachable => None,
        }
    }
}

fn non_empty<T>(endpoints: Vec<T>, otherwise: NoEndpoint) -> Result<Vec<T>, NoEndpoint> {
    match endpoints.is_empty() {
        true => Err(otherwise),
        false => Ok(endpoints),
    }
}

fn no_endpoint(subject: &str, service: &Service, reason: NoEndpoint) -> Failure {
    Failure::NoEndpoint {
        name: format!("{subject} {} in this cluster's mesh", service.key()).into(),
        reason,
    }
}
