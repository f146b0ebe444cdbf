// SPDX-License-Identifier: Apache-2.0
//! Derives the workloads of remote clusters, and what they add to a service.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proto::workload as wire;
use spiffe::{SpiffeId, TrustDomain};
use wire::load_balancing::Scope;

use super::addresses::{collision, is_vip_taken};
use super::clusters::{Cluster, RemoteClusters, find_cluster};
use super::entries::{self, entry_of};
use super::exports::{Endpoint, ExportedService};
use super::gateways::Entrances;
use super::members::HeadlessMember;
use super::mesh_pods::{Bucket, MeshPod};
use super::object::RemoteObject;
use super::shared::{Form, Merged};
use super::waypoints::cluster_waypoints;
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Derivation, Work};
use crate::index::state::State;
use crate::index::workloads::networks::add_sans;
use crate::index::workloads::service_entry::served_hosts;
use crate::input::kubernetes::service::{Membership, Service};
use crate::mesh::network_address;
use crate::object::NamespacedName;
use crate::output::xds::workload;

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

    /// The endpoints that its gateway leads to.
    pub(crate) fn behind_gateway(self) -> impl Iterator<Item = &'a Endpoint> {
        self.endpoints()
            .filter(move |endpoint| self.service.is_reached_by_gateway(endpoint))
    }

    /// Those of them that get traffic.
    pub(super) fn serving(self) -> impl Iterator<Item = &'a Endpoint> {
        self.behind_gateway().filter(move |endpoint| {
            self.service.model.membership == Membership::All
                || endpoint.workload.status() == wire::WorkloadStatus::Healthy
        })
    }
}

/// The members of a shared Service or ServiceEntry.
fn members_of<'s>(state: &'s State, name: &NamespacedName) -> Option<Cow<'s, Merged>> {
    match entry_of(name) {
        Some(entry) => entries::members(state, &entry).map(Cow::Owned),
        None => state.remote.shared.merged().get(name).map(Cow::Borrowed),
    }
}

/// The remote members of a shared service.
pub(crate) fn remote_members<'s>(state: &'s State, name: &NamespacedName) -> Vec<Member<'s>> {
    let Some(merged) = members_of(state, name) else {
        return Vec::new();
    };
    let clusters = &state.remote.clusters;
    let members = merged.clusters.iter().filter_map(|id| {
        let (object, service) = clusters
            .services()
            .get_key_value(&RemoteObject::service(id, &merged.member))?;
        Some(Member {
            clusters,
            cluster: find_cluster(state, id)?,
            name: &object.name,
            service,
        })
    });
    members.collect()
}

pub(crate) fn has_remote_endpoints(state: &State, name: &NamespacedName) -> bool {
    let mut members = remote_members(state, name).into_iter();
    members.any(|member| member.endpoints().next().is_some())
}

/// The workloads of the mesh pods that back no shared service.
impl Derivation for Bucket {
    type Stored = ();

    fn derive(&self, state: &State) -> Option<Derived> {
        let clusters = &state.remote.clusters;
        let pods = clusters.mesh_pods().in_bucket(self)?;
        let mut derived = Derived::default();

        if find_cluster(state, &self.cluster)?.is_flat {
            let unshared = pods
                .iter()
                .filter(|(object, _)| !clusters.endpoints().contains_key(object));
            derived.resources = unshared
                .filter_map(|(object, pod)| mesh_pod_workload(state, object, pod))
                .collect();
        }
        Some(derived)
    }
}

/// Discovery selectors do not apply, because a proxy would dial a pod that it does not know in plaintext.
fn mesh_pod_workload(state: &State, object: &RemoteObject, pod: &MeshPod) -> Option<Resource> {
    collision(state, object, pod.addresses.iter().copied())
        .is_none()
        .then(|| Resource::workload(pod.message(object, state.network())))
}

/// The workloads of a remote object that backs a shared service.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct RemoteWorkloads(pub(crate) Arc<RemoteObject>);

impl Derivation for RemoteWorkloads {
    /// The [`HeadlessMember`]s that need an address.
    type Stored = Vec<NamespacedName>;

    fn derive(&self, state: &State) -> Option<Derived<Self::Stored>> {
        let object = &self.0;
        let clusters = &state.remote.clusters;
        let endpoints = clusters.endpoints().get(object)?;

        let cluster = find_cluster(state, &object.cluster)?;
        let mut derived = Derived::default();
        for (position, endpoint) in endpoints.iter().enumerate() {
            if cluster.is_flat {
                derived
                    .resources
                    .extend(on_network(state, object, endpoint));
            } else {
                self.add_behind_gateway(state, cluster, (position, endpoint), &mut derived);
            }
        }

        if cluster.is_flat && derived.resources.is_empty() {
            derived.resources.extend(
                clusters
                    .mesh_pods()
                    .get(object)
                    .and_then(|pod| mesh_pod_workload(state, object, pod)),
            );
        }
        Some(derived)
    }

    fn store(&self, members: Self::Stored, state: &mut State, work: &mut Work) {
        state
            .remote
            .shared
            .set_headless_members(&self.0, members, work);
    }
}

impl RemoteWorkloads {
    fn add_behind_gateway(
        &self,
        state: &State,
        cluster: Cluster<'_>,
        (position, endpoint): (usize, &Endpoint),
        derived: &mut Derived<Vec<NamespacedName>>,
    ) {
        let entrances = Entrances::to(state, cluster);
        if !entrances.select_endpoints {
            return;
        }

        let mut services = BTreeMap::new();
        for backed in backed_services(state, cluster.id, endpoint) {
            let Some(service) = state.remote.clusters.service(cluster.id, backed.member) else {
                continue;
            };
            if !service.is_reached_by_gateway(endpoint) {
                continue;
            }
            services.insert(backed.key, backed.ports.clone());

            let is_headless = service.model.vips.is_empty() && service.hosts.is_empty();
            let is_direct = service.waypoints.is_empty() || !service.waypoint_for_ingress;
            if is_headless && is_direct && endpoint.has_tunnel() {
                let member = HeadlessMember {
                    object: &self.0,
                    position,
                    endpoint: &endpoint.workload,
                    service: backed.name,
                    model: &service.model,
                    ports: backed.ports,
                };
                if let Some(message) = member.message(state) {
                    let key = workload::host_key(&message.namespace, &message.hostname);
                    derived.resources.push(Resource::service(&key, message));
                    services.insert(key, wire::PortList::default());
                }
                derived.stored.push(member.name());
            }
        }

        if !services.is_empty() {
            let workloads = entrances.for_endpoint(wire::Workload {
                services,
                ..endpoint.workload.clone()
            });
            derived
                .resources
                .extend(workloads.into_iter().map(Resource::workload));
        }
    }
}

/// A shared service that a remote endpoint serves in this cluster.
struct BackedService<'a> {
    name: &'a NamespacedName,
    /// The name of its resource. A ServiceEntry has one for each host.
    key: String,
    /// Its name in the endpoint's cluster.
    member: &'a NamespacedName,
    ports: &'a wire::PortList,
}

fn backed_services<'a>(
    state: &'a State,
    cluster: &Arc<str>,
    endpoint: &'a Endpoint,
) -> Vec<BackedService<'a>> {
    let has_cluster = |name: &&NamespacedName| {
        members_of(state, name).is_some_and(|merged| merged.clusters.contains(cluster))
    };

    let mut backed = Vec::new();
    for (member, ports) in &endpoint.services {
        let names = state.remote.shared.published_as(member);
        for name in names
            .chain(entry_of(member).map(|_| member))
            .filter(has_cluster)
        {
            let keys = resource_names(state, name).into_iter();
            backed.extend(keys.map(|key| BackedService {
                name,
                key,
                member,
                ports,
            }));
        }
    }
    backed
}

fn resource_names(state: &State, name: &NamespacedName) -> Vec<String> {
    match entry_of(name) {
        Some(entry) => served_hosts(state, &entry),
        None => vec![workload::service_key(state.mesh(), name)],
    }
}

/// The workload of an endpoint on this cluster's network.
fn on_network(state: &State, object: &RemoteObject, endpoint: &Endpoint) -> Option<Resource> {
    let backed = backed_services(state, &object.cluster, endpoint).into_iter();
    let services = BTreeMap::from_iter(backed.map(|backed| (backed.key, backed.ports.clone())));

    if services.is_empty() || endpoint.has_sidecar {
        return None;
    }
    let mut workload = wire::Workload {
        services,
        ..endpoint.workload.clone()
    };
    if let Some(pod) = state.remote.clusters.mesh_pods().get(object) {
        pod.add_waypoints(object, &mut workload);
    }

    match collision(state, object, endpoint.addresses()) {
        Some(collision) if collision.is_assigned => return None,
        // It stays an endpoint, but no proxy finds it by that address.
        Some(_) => workload.set_network_mode(wire::NetworkMode::HostNetwork),
        None => {}
    }
    Some(Resource::workload(workload))
}

/// Adds the remote members to a service's message. Returns its split-horizon workloads.
pub(crate) fn add_remote_members(
    state: &State,
    name: &NamespacedName,
    model: &Service,
    message: &mut wire::Service,
) -> Vec<wire::Workload> {
    let Some(merged) = members_of(state, name) else {
        return Vec::new();
    };
    message.exposed = merged.is_local;
    message.cluster_waypoints = cluster_waypoints(state, name, model, merged.is_local);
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
            add_sans(message, member_identities(member));
            let entrances = Entrances::to(state, member.cluster);
            if !entrances.select_endpoints {
                let key = workload::host_key(&message.namespace, &message.hostname);
                workloads.extend(entrances.split_horizon(state, &key, member));
            }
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
fn member_identities(member: Member<'_>) -> BTreeSet<String> {
    let mut accounts = BTreeSet::new();
    let endpoints = member.endpoints().filter(|endpoint| endpoint.has_tunnel());
    let distinct = endpoints.filter(|endpoint| accounts.insert(&endpoint.workload.service_account));
    let identities = distinct.filter_map(|endpoint| identity_of(&endpoint.workload));
    identities
        .chain(member.service.waypoints.iter().cloned())
        .collect()
}

pub(super) fn identity_of(workload: &wire::Workload) -> Option<String> {
    let or = |text: &'_ str, default: &'_ str| {
        if text.is_empty() {
            default.to_owned()
        } else {
            text.to_owned()
        }
    };
    let trust_domain = or(&workload.trust_domain, TrustDomain::DEFAULT)
        .parse()
        .ok()?;
    let identity = SpiffeId::new(
        &trust_domain,
        &workload.namespace,
        &or(&workload.service_account, "default"),
    );
    Some(identity.ok()?.to_string())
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
