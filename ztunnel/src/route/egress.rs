// SPDX-License-Identifier: Apache-2.0
//! What the client's NetworkPolicies decide of an outbound route.

use std::net::SocketAddr;

use mesh::balance::{self, PortRule};
use mesh::service::Mode;
use mesh::{Service, Store, Workload};
use network_policy::{Direction, Endpoint, Flow, Peer, Protocol};
use proxy_core::network_policies::check;

use super::Route;

/// A client pod, and the destination that it has dialled.
pub(crate) struct Egress<'a> {
    pub store: &'a Store,
    pub network: &'a str,
    pub source: Endpoint,
    pub original: SocketAddr,
}

impl Egress<'_> {
    /// The flow that the client's egress rules must allow. `None` if there is no route, or the waypoint decides.
    pub(crate) fn flow(&self, route: &Route) -> Option<Flow> {
        let destination = match route {
            Route::Passthrough { destination } | Route::Direct { destination, .. } => *destination,
            Route::Hbone {
                tunnel, authority, ..
            } => SocketAddr::new(tunnel.ip(), authority.port()),
            // The addresses of another network mean nothing here.
            Route::Gateway { tunnel, port, .. } => SocketAddr::new(tunnel.ip(), *port),
            Route::Waypoint { service: None, .. } => self.original,
            Route::Waypoint {
                service: Some(service),
                waypoint,
                tunnel,
                ..
            } => {
                let destinations = self.destinations(service);
                let mut candidates = destinations
                    .iter()
                    .copied()
                    .chain([SocketAddr::new(tunnel.ip(), self.original.port())]);
                if candidates.any(|to| self.allows(to)) || self.may_allow_others(service, waypoint)
                {
                    return None;
                }
                destinations.first().copied().unwrap_or(self.original)
            }
            Route::Unresolved(_) | Route::Rejected { .. } => return None,
        };
        Some(self.to(destination))
    }

    fn to(&self, destination: SocketAddr) -> Flow {
        Flow {
            source: self.source.clone(),
            destination: self.store.policy_endpoint(self.network, destination.ip()),
            protocol: Protocol::Tcp,
            port: destination.port(),
        }
    }

    fn allows(&self, destination: SocketAddr) -> bool {
        check(self.store, &self.to(destination), &[Direction::Egress]).is_ok()
    }

    /// Where a service leads without routes. The client must be allowed to reach one of these, or it could send data to the
    /// waypoint of any namespace.
    fn destinations(&self, service: &Service) -> Vec<SocketAddr> {
        if service.load_balancer.mode == Mode::Passthrough {
            return vec![self.original];
        }
        let endpoints = self.store.endpoints(service).iter().filter_map(|endpoint| {
            let ip = endpoint
                .addresses
                .iter()
                .min_by_key(|ip| ip.is_ipv4() != self.original.is_ipv4())?;
            Some(SocketAddr::new(
                *ip,
                balance::target_port(service, endpoint, self.original.port(), PortRule::Defined)?,
            ))
        });
        endpoints.collect()
    }

    /// Whether the waypoint may know an allowed endpoint that this proxy does not: by a route, if the waypoint is of the
    /// client's own namespace, or by DNS, if a rule allows addresses on that port.
    fn may_allow_others(&self, service: &Service, waypoint: &Workload) -> bool {
        let Some(pod) = self
            .source
            .pod
            .as_ref()
            .filter(|pod| pod.namespace != waypoint.namespace)
        else {
            return true;
        };
        let has_address = |endpoint: &std::sync::Arc<Workload>| !endpoint.addresses.is_empty();
        if service.is_kubernetes() || self.store.endpoints(service).iter().any(has_address) {
            return false;
        }

        let port = self.original.port();
        let port = service
            .ports
            .target(port)
            .filter(|target| *target != 0)
            .unwrap_or(port);
        let policies = self.store.network_policies().in_namespace(&pod.namespace);
        let mut rules = policies
            .filter_map(|policy| policy.rules_for(pod, Direction::Egress))
            .flatten();
        rules.any(|rule| {
            rule.has_port(Protocol::Tcp, port, None)
                && rule.peers.iter().any(|peer| !matches!(peer, Peer::Pods(_)))
        })
    }
}
