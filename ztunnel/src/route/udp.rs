// SPDX-License-Identifier: Apache-2.0
//! Routing of a pod's outbound UDP flows. They use no waypoint, and stay in the cluster.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use capture::contract::ALLOCATED_RANGES;
use mesh::service::Mode;
use mesh::workload::HealthStatus;
use mesh::{NoEndpoint, Service, Store, Workload, udp};
use network_policy::{Direction, Flow, Protocol};
use proxy_core::network_policies::check;

use super::declared::check_announced;
use super::{RouteError, own_host};

/// Of a Service's endpoints that are not pods. They cost nothing to declare, and each is compared with every rule.
const MAX_CHECKED_ADDRESSES: usize = 64;

pub(crate) const ANY_PORT: u16 = 0;

pub(crate) struct UdpInput<'a> {
    pub source: &'a Workload,
    pub client: SocketAddr,
    pub destination: SocketAddr,
    /// The flow's endpoint so far, which it keeps while that serves.
    pub endpoint: Option<SocketAddr>,
    /// Whether the client has recently tunnelled to an address. A pod's address has [`ANY_PORT`].
    pub was_tunnelled: &'a dyn Fn(SocketAddr) -> bool,
}

pub(crate) struct UdpRoute {
    pub service: Option<Arc<Service>>,
    /// `None` outside the mesh, and where the node picks a service's endpoint.
    pub workload: Option<Arc<Workload>>,
    /// The application behind the tunnel. `None` if the datagrams leave in plaintext.
    pub endpoint: Option<SocketAddr>,
    /// The endpoint for the plaintext, if the node must not pick one. Otherwise it is passed on unchanged.
    pub relay_to: Option<SocketAddr>,
}

pub(crate) fn is_allocated(destination: SocketAddr) -> bool {
    let mut ranges = ALLOCATED_RANGES.iter();
    ranges.any(|range| range.contains(&destination.ip()))
}

/// The ServiceEntry for an outside host whose address DNS capture has replaced with `destination`. Datagrams go to that
/// host, as they would without the entry.
pub(crate) fn external_entry<'s>(
    store: &'s Store,
    source: &Workload,
    destination: SocketAddr,
) -> Option<&'s Arc<Service>> {
    let service =
        store.service_by_vip(&source.network, destination.ip(), Some(&source.namespace))?;
    if own_host(store, service).is_some() {
        return Some(service);
    }
    if !is_allocated(destination) || service.is_kubernetes() {
        return None;
    }

    // Datagrams for pods must not leave for an outside host of the same name, also while no pod runs.
    let listed = store.endpoints(service);
    let selects_pods = listed.is_empty() || !listed.iter().all(|endpoint| endpoint.is_declared());
    let mut reached = udp::endpoints(store, service, source, destination).into_iter();
    let is_outside = !selects_pods && !reached.any(|endpoint| endpoint.workload.udp_tunnel);
    is_outside.then_some(service)
}

impl UdpInput<'_> {
    /// # Errors
    /// The service has endpoints that take a tunnel, and none of any kind is ready. Or the destination took
    /// tunnels and is deleted.
    pub(crate) fn route(&self, store: &Store) -> Result<UdpRoute, RouteError> {
        let Self {
            source,
            destination,
            ..
        } = *self;
        let addressed = store
            .service_by_balancer(&source.network, Protocol::Udp, destination)
            .or_else(|| {
                store.service_by_vip(&source.network, destination.ip(), Some(&source.namespace))
            });
        let mut route = UdpRoute {
            service: addressed.cloned(),
            workload: None,
            endpoint: None,
            relay_to: None,
        };
        let Some(service) =
            addressed.filter(|service| service.load_balancer.mode != Mode::Passthrough)
        else {
            check_announced(store, source, destination.ip())?;
            route.workload = store
                .visible_workload(&source.network, destination.ip(), Some(&source.namespace))
                .cloned();
            route.endpoint = route
                .workload
                .as_ref()
                .filter(|workload| workload.udp_tunnel)
                .map(|_| destination);
            let is_deleted_service = route.workload.is_none() && (self.was_tunnelled)(destination);
            if is_deleted_service
                || self.is_deleted_pod(store, destination.ip(), route.workload.as_deref())
            {
                return Err(RouteError::DeletedUdpServer(destination));
            }
            return Ok(route);
        };

        // The node would pick among all endpoints, so it gets a flow only while none that takes a tunnel is ready.
        let endpoints = udp::endpoints(store, service, source, destination).into_iter();
        let (tunnelled, others): (Vec<_>, Vec<_>) =
            endpoints.partition(|endpoint| endpoint.workload.udp_tunnel);
        let count = tunnelled.len();
        let kept = tunnelled
            .iter()
            .copied()
            .find(|endpoint| endpoint.keeps_flows() && Some(endpoint.address) == self.endpoint);
        if let Some(picked) = kept.or_else(|| udp::pick(tunnelled, service, source, self.client)) {
            route.workload = Some(Arc::clone(picked.workload));
            route.endpoint = Some(picked.address);
            return Ok(route);
        }

        let eligible = others.into_iter().filter(|endpoint| endpoint.is_eligible);
        let (deleted, live): (Vec<_>, Vec<_>) = eligible.partition(|endpoint| {
            self.is_deleted_pod(store, endpoint.address.ip(), Some(endpoint.workload))
        });

        // The node may still have the client's last endpoint, in its connection tracking or from a slice that names the pod.
        let has_opted_out = |endpoint: &udp::UdpEndpoint<'_>| {
            (self.was_tunnelled)(SocketAddr::new(endpoint.address.ip(), ANY_PORT))
        };
        let has_lost_endpoint = || {
            !live.is_empty() && (self.was_tunnelled)(destination) && !live.iter().any(has_opted_out)
        };
        if !deleted.is_empty() || !service.withdrawn_addresses.is_empty() || has_lost_endpoint() {
            let picked = udp::pick(live, service, source, self.client)
                .ok_or(RouteError::DeletedUdpServer(destination))?;
            route.workload = Some(Arc::clone(picked.workload));
            route.relay_to = Some(picked.address);
        } else if live.is_empty() {
            if service.is_kubernetes() && (count > 0 || store.endpoints(service).is_empty()) {
                let reason = if count > 0 {
                    NoEndpoint::NoneReady(count)
                } else {
                    NoEndpoint::Empty
                };
                return Err(RouteError::NoEndpoint {
                    service: service.key(),
                    reason,
                });
            }
            if (self.was_tunnelled)(destination) {
                return Err(RouteError::DeletedUdpServer(destination));
            }
        }
        Ok(route)
    }

    /// The store knows such an address only while it is listed. The client's history covers the rest.
    fn is_deleted_pod(&self, store: &Store, ip: IpAddr, owner: Option<&Workload>) -> bool {
        let is_live = |owner: &Workload| {
            owner.udp_tunnel || owner.status == HealthStatus::Healthy && !owner.is_declared()
        };
        !owner.is_some_and(is_live)
            && (store.is_withdrawn(ip) || (self.was_tunnelled)(SocketAddr::new(ip, ANY_PORT)))
    }

    /// The flow that the client's NetworkPolicies must allow. Where the node picks the endpoint, one allowed endpoint is enough
    /// here, and the CNI sees which it is.
    pub(crate) fn policy_flow(&self, store: &Store, route: &UdpRoute) -> Option<Flow> {
        self.source.network_policy.as_ref()?;
        let to = |destination: SocketAddr| Flow {
            source: self.source.policy_endpoint(self.client.ip()),
            destination: store.policy_endpoint(&self.source.network, destination.ip()),
            protocol: Protocol::Udp,
            port: destination.port(),
        };
        let picked = route.endpoint.or(route.relay_to);
        let balanced = route
            .service
            .iter()
            .filter(|service| picked.is_none() && service.is_kubernetes());
        let endpoints = balanced
            .flat_map(|service| udp::endpoints(store, service, self.source, self.destination));
        let (declared, pods): (Vec<_>, Vec<_>) =
            endpoints.partition(|endpoint| endpoint.workload.is_declared());
        let checked = pods
            .iter()
            .chain(declared.iter().take(MAX_CHECKED_ADDRESSES));

        let mut flows = checked.map(|endpoint| to(endpoint.address));
        let first = flows.clone().next();
        let best = flows
            .find(|flow| check(store, flow, &[Direction::Egress]).is_ok())
            .or(first);
        Some(best.unwrap_or_else(|| to(picked.unwrap_or(self.destination))))
    }
}
