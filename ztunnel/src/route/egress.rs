// SPDX-License-Identifier: Apache-2.0
//! What the client's NetworkPolicies decide of an outbound route.

use std::net::SocketAddr;

use mesh::balance::{self, PortRule};
use mesh::{Service, Store};
use network_policy::{Direction, Endpoint, Flow, Protocol};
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
                let is_own = |namespace: &str| {
                    self.source
                        .pod
                        .iter()
                        .all(|pod| *pod.namespace == *namespace)
                };
                if is_own(&waypoint.namespace) || is_own(&service.namespace) {
                    return None;
                }

                // Another namespace's waypoint sees the data, so that namespace must be an allowed peer.
                let at_waypoint = SocketAddr::new(tunnel.ip(), self.original.port());
                if self
                    .pods_of(service)
                    .chain([at_waypoint])
                    .any(|to| self.allows(to))
                {
                    return None;
                }
                self.pods_of(service).next().unwrap_or(at_waypoint)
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

    /// The endpoints that are pods of the service's namespace. It could name any address as another endpoint.
    fn pods_of<'s>(&'s self, service: &'s Service) -> impl Iterator<Item = SocketAddr> + 's {
        let endpoints = self.store.endpoints(service).iter();
        let pods = endpoints.filter(|pod| !pod.is_declared() && pod.namespace == service.namespace);
        pods.filter_map(|pod| {
            let addresses = pod.addresses.iter();
            let ip = addresses.min_by_key(|ip| ip.is_ipv4() != self.original.is_ipv4())?;
            let port = balance::target_port(service, pod, self.original.port(), PortRule::Defined)?;
            Some(SocketAddr::new(*ip, port))
        })
    }
}
