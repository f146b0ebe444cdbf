// SPDX-License-Identifier: Apache-2.0
//! What one cluster exports to the others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use kinds::Kind;
use proto::workload as wire;

use super::mesh_pods::MeshPod;
use super::object::RemoteObject;
use crate::input::gateway_api::network_gateway::NetworkGateway;
use crate::input::istio::mesh_config::service_scope::ServiceScope;
use crate::input::kubernetes::service::Service;
use crate::object::{Labels, NamespacedName};
use crate::wellknown;

/// What a cluster needs of the others.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Interest {
    /// Which Services are global.
    pub(crate) scope: ServiceScope,
    /// It needs all mesh pods of this network.
    pub(crate) network: String,
}

/// A change of one remote cluster's exports.
#[derive(Debug, Default)]
pub struct Update {
    /// Whether all that is not listed is removed.
    pub(crate) replaces_all: bool,
    pub(crate) topology: Option<Topology>,
    /// `None` removes the service.
    pub(crate) services: BTreeMap<NamespacedName, Option<ExportedService>>,
    /// The endpoints that each Pod, WorkloadEntry or EndpointSlice defines.
    pub(crate) endpoints: BTreeMap<(Kind, NamespacedName), Vec<Endpoint>>,
    /// `None` removes the pod or machine. The reducer and the index share the key, which is much of a pod's memory.
    pub(crate) mesh_pods: BTreeMap<Arc<RemoteObject>, Option<MeshPod>>,
}

impl Update {
    /// Whether it changes nothing.
    pub fn is_empty(&self) -> bool {
        !self.replaces_all
            && self.topology.is_none()
            && self.services.is_empty()
            && self.endpoints.is_empty()
            && self.mesh_pods.is_empty()
    }

    /// Merges in a later update.
    #[must_use]
    pub fn merge(mut self, later: Self) -> Self {
        if later.replaces_all {
            return later;
        }
        self.topology = later.topology.or(self.topology);
        self.services.extend(later.services);
        self.endpoints.extend(later.endpoints);
        self.mesh_pods.extend(later.mesh_pods);
        self
    }
}

/// A cluster's network, and the east-west gateways that lead to it.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Topology {
    pub(crate) network: String,
    pub(crate) gateways: BTreeMap<NamespacedName, NetworkGateway>,
    /// The identities of its ingress gateways.
    pub(crate) ingresses: BTreeSet<String>,
    /// Whether its ServiceEntries cannot be watched. This is not stored.
    pub(crate) entries_unreadable: bool,
}

/// The ways in which a Service is shared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Sharing {
    /// Under its own name.
    pub(crate) global: bool,
    /// As `<service>-<cluster>`.
    pub(crate) exported: bool,
    /// As a member of `<service>-federated`.
    pub(crate) federated: bool,
}

impl Sharing {
    pub(crate) fn new(scope: &ServiceScope, namespace: &Labels, service: &Labels) -> Self {
        let value = |key: &str| service.get(key).map(String::as_str);
        Self {
            global: scope.is_global(namespace, service),
            exported: matches!(
                value(wellknown::EXPORTED),
                Some("true" | "remote-discovery")
            ),
            federated: value(wellknown::FEDERATED) == Some("member"),
        }
    }

    pub(crate) fn is_shared(self) -> bool {
        self != Self::default()
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ExportedService {
    pub(crate) sharing: Sharing,
    pub(crate) model: Service,
    /// The hosts of a ServiceEntry. Empty for a Service.
    pub(crate) hosts: BTreeSet<Arc<str>>,
    /// The JSON that gives this model.
    pub(crate) manifest: Arc<str>,
    /// The identities of its waypoints. Empty if it has none.
    pub(crate) waypoints: BTreeSet<String>,
    /// The UIDs of their ready pods.
    pub(crate) waypoint_pods: BTreeSet<String>,
    /// Whether the requests of ingress gateways must pass them.
    pub(crate) waypoint_for_ingress: bool,
}

impl ExportedService {
    /// The inner tunnel must end at the endpoint, or at the service's waypoint.
    pub(crate) fn is_reached_by_gateway(&self, endpoint: &Endpoint) -> bool {
        !self.waypoints.is_empty() || endpoint.has_tunnel()
    }
}

/// An endpoint of shared services, on its cluster's network.
#[derive(Debug, PartialEq)]
pub(crate) struct Endpoint {
    /// Without its services, and without the fields that have a meaning only in its own cluster.
    pub(crate) workload: wire::Workload,
    /// The services that it backs, with its ports for each.
    pub(crate) services: Vec<(NamespacedName, wire::PortList)>,
    pub(crate) labels: Arc<Labels>,
    /// Whether it is a pod with a Linkerd sidecar. Its workload has no Linkerd settings, so proxies must not dial it.
    pub(crate) has_sidecar: bool,
    /// Whether it is a pod of a waypoint. One that is deployed has no tunnel label.
    pub(crate) is_waypoint: bool,
}

impl Endpoint {
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.workload.addresses.iter().filter_map(|octets| {
            let v4 = <[u8; 4]>::try_from(&octets[..]).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(&octets[..]).map(IpAddr::from))
                .ok()
        })
    }

    /// Whether proxies find it by its addresses. A host network pod or a bare address may share them with others.
    pub(crate) fn owns_addresses(&self) -> bool {
        self.workload.network_mode() == wire::NetworkMode::Standard
    }

    pub(crate) fn has_tunnel(&self) -> bool {
        self.is_waypoint || self.workload.tunnel_protocol() == wire::TunnelProtocol::Hbone
    }
}
