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

use super::exports::{Endpoint, ExportedService};
use super::merge::Form;
use super::{Cluster, RemoteObject};
use crate::index::derive::workload_resource;
use crate::index::{Derived, DirtyKey, Index, networks};
use crate::input::gateway_api::network_gateway::{GatewayRole, NetworkGateway};
use crate::input::kubernetes::service::{Membership, Service};
use crate::mesh::network_address;
use crate::object::{Labels, NamespacedName, selects};
use crate::output::xds::{network_gateway, workload};

/// One remote cluster's part of a shared service.
#[derive(Clone, Copy)]
pub(super) struct Member<'a> {
    pub(super) id: &'a Arc<str>,
    pub(super) cluster: &'a Cluster,
    /// The service's name in that cluster.
    pub(super) name: &'a NamespacedName,
    pub(super) service: &'a ExportedService,
}

impl<'a> Member<'a> {
    pub(super) fn endpoints(self) -> impl Iterator<Item = &'a Endpoint> {
        let endpoints = self.cluster.endpoints_of(self.name);
        endpoints.map(|(_, endpoint)| endpoint)
    }

    /// The endpoints that its gateway leads to: the inner tunnel must end at the endpoint or at its waypoint.
    pub(super) fn behind_gateway(self) -> impl Iterator<Item = &'a Endpoint> {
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

impl Index {
    pub(super) fn remote_members(&self, name: &NamespacedName) -> impl Iterator<Item = Member<'_>> {
        self.multi.merged.get(name).into_iter().flat_map(|merged| {
            merged.clusters.iter().filter_map(|id| {
                let cluster = self.multi.clusters.get(id)?;
                Some(Member {
                    id,
                    cluster,
                    name: &merged.member,
                    service: cluster.services.get(&merged.member)?,
                })
            })
        })
    }

    /// Derives the endpoints of a remote object on this cluster's network.
    pub(in crate::index) fn derive_remote(&self, object: &Arc<RemoteObject>) -> Option<Derived> {
        let cluster = self.multi.clusters.get(&object.cluster)?;
        let endpoints = cluster.endpoints.get(object).filter(|_| cluster.is_flat)?;
        let mut derived = Derived::default();
        for endpoint in endpoints {
            let mut services = BTreeMap::new();
            for (member, ports) in &endpoint.services {
                for name in self.multi.published_as.get(member).into_iter().flatten() {
                    if self.remote_members(name).any(|m| *m.id == object.cluster) {
                        services.insert(workload::service_key(&self.mesh, name), ports.clone());
                    }
                }
            }
            if !services.is_empty()
                && !endpoint.has_sidecar
                && self.collision(object, endpoint).is_none()
            {
                derived.resources.push(workload_resource(wire::Workload {
                    services,
                    ..endpoint.workload.clone()
                }));
            }
        }
        Some(derived)
    }

    /// An address of a remote endpoint that belongs to this cluster or to an earlier one by name, with its owner.
    pub(super) fn collision(
        &self,
        object: &Arc<RemoteObject>,
        endpoint: &Endpoint,
    ) -> Option<(IpAddr, String)> {
        endpoint.addresses().find_map(|ip| {
            let owner = self.store.addresses.claimants(ip).find_map(|key| {
                let DirtyKey::Remote(other) = key else {
                    return self.local_owner(key);
                };
                let others = self
                    .multi
                    .clusters
                    .get(&other.cluster)?
                    .endpoints
                    .get(other)?;
                let wins = other.cluster < object.cluster
                    && endpoint.owns_addresses()
                    && others.iter().any(Endpoint::owns_addresses);
                wins.then(|| other.to_string())
            })?;
            Some((ip, owner))
        })
    }

    /// Whether an address belongs to anything but the Services of this name.
    pub(super) fn is_vip_taken(&self, name: &NamespacedName, vip: IpAddr) -> bool {
        self.store.addresses.claimants(vip).any(|key| match key {
            DirtyKey::Service(other) => other != name,
            DirtyKey::Remote(other) => other.kind != Kind::Service || other.name != *name,
            _ => true,
        })
    }

    /// Adds the remote members to a service's message. Returns its split-horizon workloads.
    pub(in crate::index) fn add_remote_members(
        &self,
        name: &NamespacedName,
        model: &Service,
        message: &mut wire::Service,
    ) -> Vec<wire::Workload> {
        let Some(merged) = self.multi.merged.get(name) else {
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
        for member in self.remote_members(name) {
            let remote = &member.service.model;
            for (port, own) in message.ports.iter_mut().zip(&model.ports) {
                let mut ports = remote.ports.iter().filter(|_| !remote.selector.is_empty());
                // Without a default target port, only the endpoints that list the port serve it.
                if !ports.any(|other| other.port == own.port && other.target == own.target) {
                    port.target_port = 0;
                }
            }
            if !member.cluster.is_flat {
                networks::add_sans(message, self.member_identities(member));
                workloads.extend(self.split_horizon(name, member));
            } else if needs_vips {
                for vip in remote
                    .vips
                    .iter()
                    .filter(|vip| !self.is_vip_taken(name, **vip))
                {
                    let address = network_address(self.network(), *vip);
                    if !message.addresses.contains(&address) {
                        message.addresses.push(address);
                    }
                }
            }
        }
        workloads
    }

    /// The identities that may end the inner tunnel to a member.
    fn member_identities(&self, member: Member<'_>) -> BTreeSet<String> {
        let endpoints = member.endpoints().filter(|endpoint| endpoint.has_tunnel());
        let accounts = endpoints.map(|endpoint| &endpoint.workload.service_account);
        let accounts: BTreeSet<_> = accounts.collect();
        let identities = accounts.into_iter().filter_map(|account| {
            let account = if account.is_empty() {
                "default"
            } else {
                account
            };
            SpiffeId::new(&self.mesh.trust_domain, &member.name.namespace, account).ok()
        });
        let identities = identities.map(|identity| identity.to_string());
        let waypoints = member.service.waypoints.iter().cloned();
        identities.chain(waypoints).collect()
    }

    /// The gateways that lead to a cluster: its own, or else those that this cluster declares for its network.
    pub(super) fn gateways_to<'a>(
        &'a self,
        cluster: &'a Cluster,
    ) -> Vec<(&'a NamespacedName, &'a NetworkGateway)> {
        let topology = &cluster.topology;
        let mut gateways: Vec<_> = topology.gateways.iter().collect();
        if gateways.is_empty() {
            let declared = self.network_gateways(&topology.network);
            gateways.extend(declared.filter(|(_, gateway)| gateway.role == GatewayRole::Remote));
        }
        let mut seen = BTreeSet::new();
        gateways.retain(|(_, gateway)| seen.insert((gateway.addresses.first(), gateway.port)));
        gateways
    }

    /// One workload for each gateway of a member's cluster. They share the capacity of its ready endpoints.
    fn split_horizon(&self, name: &NamespacedName, member: Member<'_>) -> Vec<wire::Workload> {
        let capacities = member.serving().map(|e| e.workload.capacity.unwrap_or(1));
        let capacity = capacities.fold(0, u32::saturating_add);
        if capacity == 0 {
            return Vec::new();
        }
        let key = workload::service_key(&self.mesh, name);
        let ports = member.service.model.ports.iter().map(|port| wire::Port {
            service_port: port.port.into(),
            target_port: port.port.into(),
            app_protocol: 0,
        });
        let ports = wire::PortList {
            ports: ports.collect(),
        };
        let locality = common_locality(member.serving());
        let gateways = self.gateways_to(member.cluster);
        let count = u32::try_from(gateways.len()).unwrap_or(u32::MAX);
        let workloads = gateways.into_iter().filter_map(|(object, gateway)| {
            let (network, address) = (&gateway.network, gateway.addresses.first()?);
            let (cluster, port) = (member.id, gateway.port);
            let uid = format!("{network}/SplitHorizonWorkload/{cluster}/{address}/{port}/{key}");
            Some(wire::Workload {
                name: uid.clone(),
                uid,
                namespace: name.namespace.to_string(),
                network: network.clone(),
                network_gateway: network_gateway::reference(&object.namespace, gateway),
                tunnel_protocol: wire::TunnelProtocol::Hbone.into(),
                trust_domain: self.mesh.wire_trust_domain(),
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
    pub(in crate::index) fn remote_subset(
        &self,
        name: &NamespacedName,
        labels: &Labels,
    ) -> Vec<String> {
        let matches = |endpoint: &&Endpoint| selects(labels, &endpoint.labels);
        let mut uids = Vec::new();
        for member in self.remote_members(name) {
            if member.cluster.is_flat {
                let endpoints = member.endpoints().filter(|e| !e.has_sidecar && matches(e));
                uids.extend(endpoints.map(|endpoint| endpoint.workload.uid.clone()));
            } else if member.serving().all(|endpoint| matches(&endpoint)) {
                let workloads = self.split_horizon(name, member).into_iter();
                uids.extend(workloads.map(|workload| workload.uid));
            }
        }
        uids
    }

    /// Makes an endpoint from a local EndpointSlice a member of its service's other names too.
    pub(in crate::index) fn add_shared_names(
        &self,
        service: &NamespacedName,
        message: &mut wire::Workload,
    ) {
        for name in self.multi.published_as.get(service).into_iter().flatten() {
            let is_local = self.multi.merged.get(name).is_some_and(|m| m.is_local);
            let own = workload::service_key(&self.mesh, service);
            if let Some(ports) = message.services.get(&own).filter(|_| is_local).cloned() {
                let key = workload::service_key(&self.mesh, name);
                message.services.insert(key, ports);
            }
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

impl std::fmt::Display for RemoteObject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {} of cluster {}", self.kind, self.name, self.cluster)
    }
}
