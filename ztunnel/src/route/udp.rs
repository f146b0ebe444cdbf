// SPDX-License-Identifier: Apache-2.0
//! Routing of a pod's outbound UDP flows. They use no waypoint, and stay in the cluster.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh::service::Mode;
use mesh::workload::{HealthStatus, TunnelProtocol};
use mesh::{NoEndpoint, Service, Store, Workload, udp};
use network_policy::{Direction, Flow, Protocol};
use proxy_core::network_policies::check;

use super::RouteError;

/// Of a Service's endpoints that are not pods. They cost nothing to declare, and each is compared with every rule.
const MAX_CHECKED_ADDRESSES: usize = 64;

pub(crate) struct UdpInput<'a> {
    pub source: &'a Workload,
    pub client: SocketAddr,
    pub destination: SocketAddr,
    /// The flow's endpoint so far, which it keeps while that serves.
    pub endpoint: Option<SocketAddr>,
}

pub(crate) struct UdpRoute {
    pub service: Option<Arc<Service>>,
    /// `None` outside the mesh, and where the node picks a service's endpoint.
    pub workload: Option<Arc<Workload>>,
    /// The application behind the tunnel. `None` if the datagrams are passed on unchanged.
    pub endpoint: Option<SocketAddr>,
}

impl UdpInput<'_> {
    /// # Errors
    /// The service has endpoints that take a tunnel, and none of any kind is ready.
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
        };
        let Some(service) =
            addressed.filter(|service| service.load_balancer.mode != Mode::Passthrough)
        else {
            route.workload = store
                .visible_workload(&source.network, destination.ip(), Some(&source.namespace))
                .cloned();
            route.endpoint = route
                .workload
                .as_ref()
                .filter(|workload| workload.udp_tunnel)
                .map(|_| destination);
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
        } else if service.is_kubernetes()
            && (count > 0 || store.endpoints(service).is_empty())
            && !others.iter().any(|endpoint| endpoint.is_eligible)
        {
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
        Ok(route)
    }

    /// Whether a route without a tunnel leads only to deleted pods. `was_tunnelled` says that an address belonged to one.
    pub(crate) fn is_gone(
        &self,
        store: &Store,
        route: &UdpRoute,
        was_tunnelled: impl Fn(SocketAddr) -> bool,
    ) -> bool {
        // A terminating pod leaves the mesh before its address is withdrawn.
        let has_left = |workload: &Workload| {
            workload.status != HealthStatus::Healthy && workload.protocol == TunnelProtocol::None
        };
        let balanced = route
            .service
            .as_ref()
            .filter(|service| service.load_balancer.mode != Mode::Passthrough);
        let Some(service) = balanced else {
            return route.workload.as_deref().is_none_or(has_left);
        };

        // An EndpointSlice may go on listing deleted pods, and the node would pick any of them.
        let mut endpoints = udp::endpoints(store, service, self.source, self.destination);
        endpoints.retain(|endpoint| endpoint.is_eligible);
        let has_live_pod = endpoints
            .iter()
            .any(|endpoint| !has_left(endpoint.workload) && !endpoint.workload.is_declared());
        let has_deleted_pod = endpoints
            .iter()
            .any(|endpoint| was_tunnelled(endpoint.address));
        endpoints.is_empty() || (has_deleted_pod && !has_live_pod)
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
        let balanced = route
            .service
            .iter()
            .filter(|service| route.endpoint.is_none() && service.is_kubernetes());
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
        Some(best.unwrap_or_else(|| to(route.endpoint.unwrap_or(self.destination))))
    }
}
