// SPDX-License-Identifier: Apache-2.0
//! What one cluster exports to the others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use kinds::Kind;
use proto::workload as wire;

use super::ServiceScope;
use crate::input::gateway_api::network_gateway::NetworkGateway;
use crate::input::kubernetes::service::Service;
use crate::object::{Labels, NamespacedName};
use crate::wellknown;

/// A change of one remote cluster's exports.
#[derive(Debug, Default)]
pub struct Update {
    /// Whether all that is not listed is removed.
    pub(super) replaces_all: bool,
    pub(super) topology: Option<Topology>,
    /// `None` removes the service.
    pub(super) services: BTreeMap<NamespacedName, Option<ExportedService>>,
    /// The endpoints that each Pod, WorkloadEntry or EndpointSlice defines.
    pub(super) endpoints: BTreeMap<(Kind, NamespacedName), Vec<Endpoint>>,
}

impl Update {
    /// Whether it changes nothing.
    pub fn is_empty(&self) -> bool {
        !self.replaces_all
            && self.topology.is_none()
            && self.services.is_empty()
            && self.endpoints.is_empty()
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
        self
    }
}

/// A cluster's network, and the east-west gateways that lead to it.
#[derive(Debug, Clone, PartialEq, Default)]
pub(in crate::index) struct Topology {
    pub(in crate::index) network: String,
    pub(in crate::index) gateways: BTreeMap<NamespacedName, NetworkGateway>,
}

/// The ways in which a Service is shared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Sharing {
    /// Under its own name.
    pub(super) global: bool,
    /// As `<service>-<cluster>`.
    pub(super) exported: bool,
    /// As a member of `<service>-federated`.
    pub(super) federated: bool,
}

impl Sharing {
    pub(super) fn new(scope: &ServiceScope, namespace: &Labels, service: &Labels) -> Self {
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

    pub(super) fn is_shared(self) -> bool {
        self != Self::default()
    }
}

#[derive(Debug, Clone)]
pub(super) struct ExportedService {
    pub(super) sharing: Sharing,
    pub(super) model: Service,
    /// The identities of its waypoints. Empty if it has none.
    pub(super) waypoints: BTreeSet<String>,
}

/// An endpoint of shared services, on its cluster's network.
#[derive(Debug)]
pub(super) struct Endpoint {
    /// Without its services, and without the fields that have a meaning only in its own cluster.
    pub(super) workload: wire::Workload,
    /// The services that it backs, with its ports for each.
    pub(super) services: Vec<(NamespacedName, wire::PortList)>,
    pub(super) labels: Arc<Labels>,
    /// Whether it is a pod with a Linkerd sidecar. Its workload has no Linkerd settings, so proxies must not dial it.
    pub(super) has_sidecar: bool,
}

impl Endpoint {
    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.workload.addresses.iter().filter_map(|octets| {
            let v4 = <[u8; 4]>::try_from(&octets[..]).map(IpAddr::from);
            v4.or_else(|_| <[u8; 16]>::try_from(&octets[..]).map(IpAddr::from))
                .ok()
        })
    }

    /// Whether proxies find it by its addresses. A host network pod or a bare address may share them with others.
    pub(super) fn owns_addresses(&self) -> bool {
        self.workload.network_mode() == wire::NetworkMode::Standard
    }

    pub(super) fn has_tunnel(&self) -> bool {
        self.workload.tunnel_protocol() == wire::TunnelProtocol::Hbone
    }
}
