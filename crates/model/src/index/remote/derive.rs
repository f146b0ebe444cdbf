// SPDX-License-Identifier: Apache-2.0
//! Derives the workloads of remote clusters, and what they add to a service.
//!
//! On this cluster's network each remote endpoint is a workload. On another network, one split-horizon workload for
//! each gateway stands for all of a cluster's endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use kinds::Kind;
use proto::workload as wire;
use spiffe::SpiffeId;
use wire::load_balancing::Scope;

use super::clusters::{Cluster, RemoteClusters, RemoteObject, find_cluster, remote_claimants};
use super::exports::{Endpoint, ExportedService};
use super::shared::Form;
use crate::index::derived::{Derived, Resource};
use crate::index::engine::Derivation;
use crate::index::state::State;
use crate::index::workloads::addresses::address_claimants;
use crate::index::workloads::networks::{add_sans, network_gateways};
use crate::input::gateway_api::network_gateway::{GatewayRole, NetworkGateway};
use crate::input::kubernetes::service::{Membership, Service};
use crate::mesh::network_address;
use crate::object::{Labels, NamespacedName, selects};
use crate::output::xds::{network_gateway, workload};

/// One remote cluster's part of a shared service.
#[derive(Clone, Copy)]
pub(crate) struct Member<'a> {
    clusters: &'a RemoteClusters,
    pub(crate) cluster: Cluster<'a>,
    /// The service's name in that cluster.
    pub(crate) name: &'a NamespacedName,
    pub(crate) service: &'a ExportedService,
}

impl<'a> Member<'a> {
    pub(crate) fn endpoints(self) -> impl Iterator<Item = &'a Endpoint> {
        let endpoints = self.clusters.endpoints_of(self.cluster.id, self.name);
        endpoints.map(|(_, endpoint)| endpoint)
    }

    /// The endpoints that its gateway leads to: the inner tunnel must end at the endpoint or at its waypoint.
    pub(crate) fn behind_gateway(self) -> impl Iterator<Item = &'a Endpoint> {
        let has_waypoint = !self.service.waypoints.is_empty();
        self.endpoints()
            .filter(move |endpoint| has_waypoint || endpoint.has_tunnel())
    }

    /// Those of them that get traffic.
    fn serving(self) -> impl Iterator<Item = &'a Endpoint> {
        self.behind_gateway().filter(move |endpoint| {
            self.service.model.membership == Membership::All
                || endpoint.workload.status() == wire::WorkloadStatus::Healthy
        })
    }
}

/// The remote members of a shared service.
pub(crate) fn remote_members<'s>(state: &'s State, name: &NamespacedName) -> Vec<Member<'s>> {
    let Some(merged) = state.remote.shared.merged().get(name) else {
        return Vec::new();
    };
    let clusters = &state.remote.clusters;
    let members = merged.clusters.iter().filter_map(|id| {
        Some(Member {
            clusters,
            cluster: find_cluster(state, id)?,
            name: &merged.member,
            service: clusters.service(id, &merged.member)?,
        })
    });
    members.collect()
}

/// The endpoints of a remote object, if it is on this cluster's network.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct RemoteWorkloads(pub(crate) Arc<RemoteObject>);

impl Derivation for RemoteWorkloads {
    type Stored = ();

    fn derive(&self, state: &State) -> Option<Derived> {
        let object = &self.0;
        let endpoints = state.remote.clusters.endpoints().get(object)?;
        let mut derived = Derived::default();
        if !find_cluster(state, &object.cluster)?.is_flat {
            return Some(derived);
        }

        let shared = &state.remote.shared;
        let has_this_cluster = |name: &&NamespacedName| {
            shared
                .merged()
                .get(*name)
                .is_some_and(|merged| merged.clusters.contains(&object.cluster))
        };

        for endpoint in endpoints {
            let mut services = BTreeMap::new();
            for (member, ports) in &endpoint.services {
                for name in shared.published_as(member).filter(has_this_cluster) {
                    services.insert(workload::service_key(state.mesh(), name), ports.clone());
                }
            }
            if !services.is_empty()
                && !endpoint.has_sidecar
                && collision(state, object, endpoint).is_none()
            {
                derived.resources.push(Resource::workload(wire::Workload {
                    services,
                    ..endpoint.workload.clone()
                }));
            }
        }
        Some(derived)
    }
}

/// An address of a remote endpoint that belongs to this cluster or to an earlier one by name, with its owner.
pub(crate) fn collision(
    state: &State,
    object: &RemoteObject,
    endpoint: &Endpoint,
) -> Option<(IpAddr, String)> {
    let wins = |other: &&Arc<RemoteObject>| {
        let others = || {
            state
                .remote
                .clusters
                .endpoints()
                .get(*other)
                .into_iter()
                .flatten()
        };
        other.cluster < object.cluster
            && endpoint.owns_addresses()
            && others().any(Endpoint::owns_addresses)
    };

    endpoint.addresses().find_map(|ip| {
        let owner = match address_claimants(state, ip).find(|local| local.is_universal(state)) {
            Some(local) => local.to_string(),
            None => remote_claimants(state, ip).find(wins)?.to_string(),
        };
        Some((ip, owner))
    })
}

/// Whether an address belongs to anything but the Services of this name.
pub(crate) fn is_vip_taken(state: &State, name: &NamespacedName, vip: IpAddr) -> bool {
    let is_other = |kind: Kind, other: &NamespacedName| kind != Kind::Service || other != name;
    address_claimants(state, vip).any(|other| is_other(other.kind, other.name))
        || remote_claimants(state, vip).any(|other| is_other(other.kind, &other.name))
}

/// Adds the remote members to a service's message. Returns its split-horizon workloads.
pub(crate) fn add_remote_members(
    state: &State,
    name: &NamespacedName,
    model: &Service,
    message: &mut wire::Service,
) -> Vec<wire::Workload> {
    let Some(merged) = state.remote.shared.merged().get(name) else {
        return Vec::new();
    };
    message.exposed = merged.is_local;
    if let Some(balancing) = &mut message.load_balancing
        && !merged.clusters.is_empty()
    {
        prefer_own_cluster(&mut balancing.routing_preference);
    }

    // A remote client that picks this cluster's waypoint names the service by its own cluster's VIP.
    let needs_vips =
        merged.form == Form::Global && message.waypoint.is_some() && !model.vips.is_empty();
    let mut workloads = Vec::new();
    for member in remote_members(state, name) {
        let remote = &member.service.model;
        for (port, own) in message.ports.iter_mut().zip(&model.ports) {
            let mut ports = remote.ports.iter().filter(|_| !remote.selector.is_empty());
            // Without a default target port, only the endpoints that list the port serve it.
            if !ports.any(|other| other.port == own.port && other.target == own.target) {
                port.target_port = 0;
            }
        }

        if !member.cluster.is_flat {
            add_sans(message, member_identities(state, member));
            workloads.extend(split_horizon(state, name, member));
        } else if needs_vips {
            for vip in remote
                .vips
                .iter()
                .filter(|vip| !is_vip_taken(state, name, **vip))
            {
                let address = network_address(state.network(), *vip);
                if !message.addresses.contains(&address) {
                    message.addresses.push(address);
                }
            }
        }
    }
    workloads
}

/// The identities that may end the inner tunnel to a member.
fn member_identities(state: &State, member: Member<'_>) -> BTreeSet<String> {
    let endpoints = member.endpoints().filter(|endpoint| endpoint.has_tunnel());
    let accounts = endpoints.map(|endpoint| &endpoint.workload.service_account);
    let accounts: BTreeSet<_> = accounts.collect();
    let identities = accounts.into_iter().filter_map(|account| {
        let account = if account.is_empty() {
            "default"
        } else {
            account
        };
        SpiffeId::new(&state.mesh().trust_domain, &member.name.namespace, account).ok()
    });
    let identities = identities.map(|identity| identity.to_string());
    let waypoints = member.service.waypoints.iter().cloned();
    identities.chain(waypoints).collect()
}

/// The gateways that lead to a cluster: its own, or else those that this cluster declares for its network.
pub(crate) fn gateways_to<'a>(
    state: &'a State,
    cluster: Cluster<'a>,
) -> Vec<(&'a NamespacedName, &'a NetworkGateway)> {
    let topology = cluster.topology;
    let mut gateways: Vec<_> = topology.gateways.iter().collect();
    if gateways.is_empty() {
        let declared = network_gateways(state, &topology.network).into_iter();
        gateways.extend(declared.filter(|(_, gateway)| gateway.role == GatewayRole::Remote));
    }
    let mut seen = BTreeSet::new();
    gateways.retain(|(_, gateway)| seen.insert((gateway.addresses.first(), gateway.port)));
    gateways
}

/// One workload for each gateway of a member's cluster. They share the capacity of its ready endpoints.
fn split_horizon(state: &State, name: &NamespacedName, member: Member<'_>) -> Vec<wire::Workload> {
    let capacities = member.serving().map(|e| e.workload.capacity.unwrap_or(1));
    let capacity = capacities.fold(0, u32::saturating_add);
    if capacity == 0 {
        return Vec::new();
    }
    let key = workload::service_key(state.mesh(), name);
    let ports = member.service.model.ports.iter().map(|port| wire::Port {
        service_port: port.port.into(),
        target_port: port.port.into(),
        app_protocol: 0,
    });

    let ports = wire::PortList {
        ports: ports.collect(),
    };
    let locality = common_locality(member.serving());
    let gateways = gateways_to(state, member.cluster);
    let count = u32::try_from(gateways.len()).unwrap_or(u32::MAX);
    let workloads = gateways.into_iter().filter_map(|(object, gateway)| {
        let NetworkGateway { network, port, .. } = gateway;
        let address = gateway.addresses.first()?;
        let cluster = member.cluster.id;
        let uid = format!("{network}/SplitHorizonWorkload/{cluster}/{address}/{port}/{key}");
        Some(wire::Workload {
            name: uid.clone(),
            uid,
            namespace: name.namespace.to_string(),
            network: network.clone(),
            network_gateway: network_gateway::reference(&object.namespace, gateway),
            tunnel_protocol: wire::TunnelProtocol::Hbone.into(),
            trust_domain: state.mesh().wire_trust_domain(),
            workload_type: wire::WorkloadType::Pod.into(),
            cluster_id: cluster.to_string(),
            capacity: Some(capacity.div_ceil(count)),
            locality: locality.clone(),
            services: [(key.clone(), ports.clone())].into(),
            ..wire::Workload::default()
        })
    });
    workloads.collect()
}

/// The UIDs of a service's remote workloads that have these labels. A gateway picks any endpoint, so a cluster on
/// another network counts only if all of its ready endpoints have them.
pub(crate) fn remote_subset(state: &State, name: &NamespacedName, labels: &Labels) -> Vec<String> {
    let matches = |endpoint: &&Endpoint| selects(labels, &endpoint.labels);
    let mut uids = Vec::new();
    for member in remote_members(state, name) {
        if member.cluster.is_flat {
            let endpoints = member.endpoints().filter(|e| !e.has_sidecar && matches(e));
            uids.extend(endpoints.map(|endpoint| endpoint.workload.uid.clone()));
        } else if member.serving().all(|endpoint| matches(&endpoint)) {
            let workloads = split_horizon(state, name, member).into_iter();
            uids.extend(workloads.map(|workload| workload.uid));
        }
    }
    uids
}

/// Makes an endpoint from a local EndpointSlice a member of its service's other names too.
pub(crate) fn add_shared_names(
    state: &State,
    service: &NamespacedName,
    message: &mut wire::Workload,
) {
    for name in state.remote.shared.published_as(service) {
        let is_local = state
            .remote
            .shared
            .merged()
            .get(name)
            .is_some_and(|m| m.is_local);
        let own = workload::service_key(state.mesh(), service);
        if let Some(ports) = message.services.get(&own).filter(|_| is_local).cloned() {
            let key = workload::service_key(state.mesh(), name);
            message.services.insert(key, ports);
        }
    }
}

/// Ranks the client's cluster after its zone, and before its subzone and node, whose names another cluster may reuse.
fn prefer_own_cluster(scopes: &mut Vec<i32>) {
    if !scopes.is_empty() {
        let zone = scopes.iter().position(|at| *at == i32::from(Scope::Zone));
        scopes.insert(zone.map_or(0, |at| at + 1), Scope::Cluster.into());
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
