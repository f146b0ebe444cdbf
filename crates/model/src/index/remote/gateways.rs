// SPDX-License-Identifier: Apache-2.0
//! The east-west gateways that lead to a cluster on another network, and the workloads that stand for its endpoints.
//!
//! Each endpoint has a workload for each address of the gateways, so proxies balance, retry and eject as for local ones.
//! If the gateways cannot be asked for an endpoint, one split-horizon workload for each address stands for all of them.

use std::collections::BTreeSet;

use proto::workload as wire;
use spiffe::TrustDomain;

use super::clusters::{Cluster, find_cluster};
use super::derive::Member;
use super::exports::Endpoint;
use crate::index::state::State;
use crate::input::gateway_api::network_gateway::{GatewayHost, GatewayRole, NetworkGateway};
use crate::object::NamespacedName;
use crate::output::xds::network_gateway;

/// Each address multiplies the workloads of a cluster.
const MAX_ADDRESSES: usize = 8;

/// The gateways of a cluster. Those that this cluster declares for it come before its own, whose addresses may be private.
pub(crate) fn gateways_to<'a>(
    state: &'a State,
    cluster: Cluster<'a>,
) -> Vec<(&'a NamespacedName, &'a NetworkGateway)> {
    let own = &cluster.topology.gateways;
    let network = &cluster.topology.network;
    let is_for_cluster = |gateway: &NetworkGateway| match &gateway.cluster {
        Some(named) => **named == **cluster.id,
        // A gateway relays only to its own cluster.
        None => own.is_empty() || state.remote.clusters.count_on(network) == 1,
    };

    let mut gateways = Vec::from_iter(state.workloads.gateways.of_network(network));
    gateways.retain(|(_, gateway)| gateway.role == GatewayRole::Remote && is_for_cluster(gateway));
    if gateways.is_empty() {
        gateways.extend(own);
    }
    gateways
}

/// The trust domain of the cluster that a gateway leads to, if it is not this cluster's.
pub(crate) fn trust_domain_behind<'s>(
    state: &'s State,
    gateway: &NetworkGateway,
) -> Option<&'s TrustDomain> {
    let mut domains = state
        .settings
        .startup
        .installation
        .remote_trust_domains
        .iter();
    let (_, domain) = domains.find(|(id, _)| {
        let gateways = find_cluster(state, id).map(|cluster| gateways_to(state, cluster));
        gateways
            .into_iter()
            .flatten()
            .any(|(_, other)| other == gateway)
    })?;
    Some(domain)
}

/// The addresses at which a cluster on another network is entered.
pub(super) struct Entrances<'a> {
    cluster: Cluster<'a>,
    addresses: Vec<Entrance<'a>>,
    /// Whether the gateways relay to the endpoint that a client names.
    pub(super) select_endpoints: bool,
}

struct Entrance<'a> {
    namespace: &'a str,
    gateway: &'a NetworkGateway,
    address: &'a GatewayHost,
}

impl<'a> Entrances<'a> {
    pub(super) fn to(state: &'a State, cluster: Cluster<'a>) -> Self {
        let mut seen = BTreeSet::new();
        let mut addresses = Vec::new();
        for (name, gateway) in gateways_to(state, cluster) {
            let unique = gateway
                .addresses
                .iter()
                .filter(|address| seen.insert((*address, gateway.port)));
            addresses.extend(unique.map(|address| Entrance {
                namespace: &name.namespace,
                gateway,
                address,
            }));
        }
        addresses.truncate(MAX_ADDRESSES);

        let own = &cluster.topology.gateways;
        Self {
            cluster,
            addresses,
            select_endpoints: !own.is_empty()
                && own.values().all(|gateway| gateway.selects_endpoints),
        }
    }

    /// The UIDs of the workloads for an endpoint or a service.
    pub(super) fn uids(&self, subject: &str) -> impl Iterator<Item = String> {
        self.addresses.iter().map(
            move |Entrance {
                      gateway, address, ..
                  }| {
                let NetworkGateway { network, port, .. } = gateway;
                format!(
                    "{network}/SplitHorizonWorkload/{}/{address}/{port}/{subject}",
                    self.cluster.id
                )
            },
        )
    }

    fn workloads(&self, subject: &str, common: &wire::Workload) -> Vec<wire::Workload> {
        let entrances = self.addresses.iter().zip(self.uids(subject));
        let workloads = entrances.map(|(entrance, uid)| wire::Workload {
            name: if common.name.is_empty() {
                uid.clone()
            } else {
                common.name.clone()
            },
            uid,
            network: entrance.gateway.network.clone(),
            network_gateway: Some(network_gateway::reference(
                entrance.namespace,
                entrance.gateway,
                entrance.address,
            )),
            tunnel_protocol: wire::TunnelProtocol::Hbone.into(),
            ..common.clone()
        });
        workloads.collect()
    }

    /// The workloads for one endpoint. They share its capacity, as far as whole numbers allow.
    pub(super) fn for_endpoint(&self, endpoint: wire::Workload) -> Vec<wire::Workload> {
        let uid = endpoint.uid.clone();
        let common = wire::Workload {
            addresses: Vec::new(),
            hostname: String::new(),
            waypoint: None,
            application_tunnel: None,
            linkerd: None,
            network_mode: wire::NetworkMode::Standard.into(),
            capacity: endpoint.capacity.map(|capacity| self.share(capacity)),
            remote_name: uid.split_once('/').unwrap_or_default().1.to_owned(),
            ..endpoint
        };
        self.workloads(&uid, &common)
    }

    /// The workloads for all endpoints of a member. They share the capacity of the ready ones. `key` names the service's resource.
    pub(super) fn split_horizon(
        &self,
        state: &State,
        key: &str,
        member: Member<'_>,
    ) -> Vec<wire::Workload> {
        let capacities = member
            .serving()
            .map(|endpoint| endpoint.workload.capacity.unwrap_or(1));
        let capacity = capacities.fold(0, u32::saturating_add);
        if capacity == 0 {
            return Vec::new();
        }

        let ports = member.service.model.ports.iter().map(|port| wire::Port {
            service_port: port.port.into(),
            target_port: port.port.into(),
            app_protocol: 0,
        });
        let domain = state
            .settings
            .startup
            .installation
            .remote_trust_domains
            .of(self.cluster.id);
        let common = wire::Workload {
            namespace: member.name.namespace.to_string(),
            trust_domain: domain
                .map_or_else(|| state.mesh().wire_trust_domain(), ToString::to_string),
            workload_type: wire::WorkloadType::Pod.into(),
            cluster_id: self.cluster.id.to_string(),
            capacity: Some(self.share(capacity)),
            locality: common_locality(member.serving()),
            services: [(
                key.to_owned(),
                wire::PortList {
                    ports: ports.collect(),
                },
            )]
            .into(),
            ..wire::Workload::default()
        };
        self.workloads(key, &common)
    }

    fn share(&self, capacity: u32) -> u32 {
        capacity.div_ceil(u32::try_from(self.addresses.len().max(1)).unwrap_or(u32::MAX))
    }
}

/// The region and zone, as far as all endpoints have the same.
fn common_locality<'a>(endpoints: impl Iterator<Item = &'a Endpoint>) -> Option<wire::Locality> {
    let mut localities = endpoints.map(|endpoint| endpoint.workload.locality.as_ref());
    let mut common = localities.next()??.clone();
    common.subzone.clear();
    for locality in localities {
        let locality = locality.filter(|locality| locality.region == common.region)?;
        if locality.zone != common.zone {
            common.zone.clear();
        }
    }
    Some(common)
}
