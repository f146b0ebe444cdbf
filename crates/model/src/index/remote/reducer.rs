// SPDX-License-Identifier: Apache-2.0
//! Reduces the events of one remote cluster to its exports.
//!
//! Keeps the objects that shared services need in a state of its own, so that remote endpoints are derived exactly
//! as local ones. Of the rest it keeps only namespaces, Gateways and their pods, the localities of nodes, and the
//! names of the mesh pods on the reader's network.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use kinds::{Event, Kind, Object, ObjectKey};

use super::entries;
use super::exporter::{exported_sharing, local_topology, sharing_with_labels};
use super::exports::{Interest, Topology, Update};
use super::mesh_pods::{MeshPod, Template};
use super::object::RemoteObject;
use super::workload_waypoints::WorkloadWaypoints;
use crate::consent::ALL_NAMESPACES;
use crate::index::engine::{Engine, Work};
use crate::index::intern::Pool;
use crate::index::state::{Settings, State};
use crate::index::statuses::Statuses;
use crate::input::istio::{service_entry, workload_entry};
use crate::input::kubernetes::pod;
use crate::mesh::Mesh;
use crate::object::{Labels, NamespacedName};
use crate::wellknown;

/// The kinds that a [`Reducer`] reads. In this order, the first listing needs no second one.
pub const KINDS: [Kind; 8] = [
    Kind::Namespace,
    Kind::Node,
    Kind::Gateway,
    Kind::Service,
    Kind::ServiceEntry,
    Kind::EndpointSlice,
    Kind::Pod,
    Kind::WorkloadEntry,
];

/// Objects that were dropped, and of which some may now be needed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Relist {
    pub kind: Kind,
    /// Empty for all namespaces.
    pub namespace: String,
}

/// Tracks the exports of one remote cluster. Does no I/O.
#[derive(Debug)]
pub struct Reducer {
    cluster: Arc<str>,
    state: Box<State>,
    engine: Engine,
    work: Work,
    namespace_names: Pool<str>,
    /// The kinds of which any object was dropped.
    dropped: BTreeSet<Kind>,
    relists: BTreeSet<Relist>,
    /// The namespaces that may hold objects that are no longer needed.
    to_prune: BTreeSet<Arc<str>>,
    /// The topology at the last update. `None` before the first.
    topology: Option<Topology>,
    /// The network of the cluster that reads this one.
    reader_network: String,
    /// Whether this cluster is on it, and so exports all its mesh pods.
    is_flat: bool,
    mesh_pods: BTreeSet<Arc<RemoteObject>>,
    templates: Pool<Template>,
    waypoints: WorkloadWaypoints,
    entries_unreadable: bool,
}

impl Reducer {
    /// `mesh` and `system_namespace` are those of the local control plane.
    pub fn new(cluster: &str, mesh: &Mesh, system_namespace: &str, interest: Interest) -> Self {
        let mut state = State::new(Settings::new(Mesh {
            cluster_id: cluster.to_owned(),
            root_namespace: system_namespace.to_owned(),
            auto_allocate: None,
            ..mesh.clone()
        }));
        // The local index decides whose gateways count.
        let consent = &mut state.settings.startup.installation.consent;
        consent.network_gateways.insert(ALL_NAMESPACES.to_owned());

        let mut work = Work::default();
        state.remote.exporter.set_scope(interest.scope, &mut work);

        Self {
            cluster: cluster.into(),
            is_flat: state.network() == interest.network,
            reader_network: interest.network,
            mesh_pods: BTreeSet::new(),
            templates: Pool::default(),
            waypoints: WorkloadWaypoints::default(),
            state: Box::new(state),
            engine: Engine::default(),
            work,
            namespace_names: Pool::default(),
            dropped: BTreeSet::new(),
            relists: BTreeSet::new(),
            to_prune: BTreeSet::new(),
            topology: None,
            entries_unreadable: false,
        }
    }

    /// Applies events of the remote cluster, in any order. Kinds other than [`KINDS`] are ignored.
    pub fn apply(&mut self, events: impl IntoIterator<Item = Event>) {
        let mut may_change_waypoints = false;
        for event in events {
            let (key, object) = match &event {
                Event::Applied(object) => (object.key(), Some(object)),
                Event::Deleted(key) => (key.clone(), None),
            };
            let namespace = self
                .namespace_names
                .intern_str(key.namespace.as_deref().unwrap_or_default());
            let name = NamespacedName::new(namespace, key.name);

            may_change_waypoints |= matches!(key.kind, Kind::Namespace | Kind::Gateway);
            if self.is_flat && matches!(key.kind, Kind::Pod | Kind::WorkloadEntry) {
                self.export_mesh_pod(key.kind, &name, object);
            }
            match (key.kind, object) {
                (Kind::Namespace, _) => self.apply_namespace(&name, object),
                (Kind::Node | Kind::Gateway, _) => self.store(key.kind, &name, object),
                (Kind::ServiceEntry, _) => self.apply_entry(&name, object),
                (kind, _) if !KINDS.contains(&kind) => {}
                (_, Some(object)) if self.needs(&name, object) => self.keep(&name, object),
                (kind, Some(_)) => self.drop_object(kind, &name),
                (kind, None) => self.remove(kind, &name),
            }
        }

        if may_change_waypoints {
            for namespace in self.waypoints.take_outdated(&self.state) {
                self.relist_mesh_pods(&namespace);
            }
        }
        // Most results are then for pods that are gone.
        if self.waypoints.len() > 2 * self.mesh_pods.len() + 1024 {
            self.waypoints = WorkloadWaypoints::default();
            self.relist_mesh_pods("");
        }
    }

    fn relist_mesh_pods(&mut self, namespace: &str) {
        for kind in [Kind::Pod, Kind::WorkloadEntry] {
            if self.mesh_pods.iter().any(|pod| pod.kind == kind) {
                let namespace = namespace.to_owned();
                self.relists.insert(Relist { kind, namespace });
            }
        }
    }

    pub fn set_interest(&mut self, interest: Interest) {
        if *self.state.remote.exporter.scope() != interest.scope {
            self.state
                .remote
                .exporter
                .set_scope(interest.scope, &mut self.work);
            self.check_services("");
        }
        self.reader_network = interest.network;
        self.check_network();
    }

    /// Records whether ServiceEntries cannot be watched. Only a global entry of the reading cluster reports it.
    pub fn set_entries_unreadable(&mut self, is_unreadable: bool) {
        self.entries_unreadable = is_unreadable;
    }

    fn export_mesh_pod(&mut self, kind: Kind, name: &NamespacedName, object: Option<&Object>) {
        let state = &self.state;
        let waypoint = |labels: &Labels| self.waypoints.resolve(state, name, labels);
        let pod = object
            .and_then(|object| MeshPod::parse(object, state.mesh(), state.network(), waypoint));
        let pod = pod.map(|pod| MeshPod {
            template: self.templates.intern(pod.template),
            ..pod
        });

        let key = RemoteObject::new(&self.cluster, kind, name);
        let key = self
            .mesh_pods
            .get(&key)
            .cloned()
            .unwrap_or_else(|| key.into());
        if pod.is_some() {
            self.mesh_pods.insert(key.clone());
        } else if !self.mesh_pods.remove(&key) {
            return;
        }
        self.state.remote.exporter.set_mesh_pod(key, pod);
    }

    /// Starts or ends the export of all mesh pods, if either cluster's network has changed.
    fn check_network(&mut self) {
        let is_flat = self.state.network() == self.reader_network;
        if mem::replace(&mut self.is_flat, is_flat) == is_flat {
            return;
        }

        for key in mem::take(&mut self.mesh_pods) {
            self.state.remote.exporter.set_mesh_pod(key, None);
        }
        for kind in [Kind::Pod, Kind::WorkloadEntry] {
            if is_flat && (self.dropped.contains(&kind) || !self.keys(kind).is_empty()) {
                let namespace = String::new();
                self.relists.insert(Relist { kind, namespace });
            }
        }
    }

    /// The objects that must be applied again before the next update is complete. That can cause further requests.
    pub fn take_relists(&mut self) -> Vec<Relist> {
        mem::take(&mut self.relists).into_iter().collect()
    }

    /// The objects of a kind that it holds.
    pub fn keys(&self, kind: Kind) -> Vec<ObjectKey> {
        let mesh_pods = self.mesh_pods.iter().filter(|pod| pod.kind == kind);
        let mut keys = self.stored_keys(kind);
        keys.extend(mesh_pods.map(|pod| pod.name.key(kind)));
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    fn stored_keys(&self, kind: Kind) -> Vec<ObjectKey> {
        let workloads = &self.state.workloads;
        let cluster_scoped = |name: &Arc<str>| ObjectKey::cluster_scoped(kind, &**name);
        let namespaced = |name: &NamespacedName| name.key(kind);
        match kind {
            Kind::Namespace => workloads.namespaces.names().map(cluster_scoped).collect(),
            Kind::Node => workloads.nodes.names().map(cluster_scoped).collect(),
            Kind::Gateway => workloads
                .gateways
                .objects()
                .keys()
                .map(namespaced)
                .collect(),
            Kind::Service | Kind::ServiceEntry => {
                let objects = workloads.services.objects().keys().map(entries::origin);
                let own = objects.filter(|(own, _)| *own == kind);
                own.map(|(_, name)| name.key(kind)).collect()
            }
            Kind::EndpointSlice => workloads.slices.objects().keys().map(namespaced).collect(),
            Kind::Pod => workloads.pods.objects().keys().map(namespaced).collect(),
            Kind::WorkloadEntry => workloads
                .workload_entries
                .objects()
                .keys()
                .map(namespaced)
                .collect(),
            _ => Vec::new(),
        }
    }

    /// The changes since the last call. The first update replaces all that an index has of the cluster.
    pub fn take_update(&mut self) -> Update {
        for namespace in mem::take(&mut self.to_prune) {
            self.prune(&namespace);
        }
        self.engine
            .run(&mut self.state, &mut self.work, &mut Statuses::default());
        let mut update = self.state.remote.exporter.take_update();

        let topology = Topology {
            entries_unreadable: self.entries_unreadable,
            ..local_topology(&self.state)
        };
        update.replaces_all = self.topology.is_none();
        if self.topology.as_ref() != Some(&topology) {
            update.topology = Some(topology.clone());
            self.topology = Some(topology);
        }
        update
    }

    fn store(&mut self, kind: Kind, name: &NamespacedName, object: Option<&Object>) {
        // Only exports are derived here, and no xDS resources or conditions.
        self.work
            .without_requests(|work| drop(self.state.apply(kind, name, object, work)));
        self.state
            .remote
            .exporter
            .set(kind, name, object, &mut self.work);
    }

    fn apply_namespace(&mut self, name: &NamespacedName, object: Option<&Object>) {
        let before = self.state.workloads.namespaces.labels(&name.name);
        self.store(Kind::Namespace, name, object);
        self.check_network();

        let after = self.state.workloads.namespaces.labels(&name.name);
        if self
            .state
            .remote
            .exporter
            .scope()
            .distinguishes(&before, &after)
        {
            self.check_services(&name.name);
        }
    }

    /// Stores a global entry as a Service, so that its workloads are kept and exported.
    fn apply_entry(&mut self, name: &NamespacedName, object: Option<&Object>) {
        let global = match object {
            Some(Object::ServiceEntry(object)) => {
                Some((&**object, service_entry::parse(object).value))
            }
            _ => None,
        };
        let global = global
            .as_ref()
            .filter(|(_, entry)| entries::is_global(entry));
        let name = entries::shared_name(name);

        let before = self.selection(Kind::Service, &name);
        let service = global.map(|(_, entry)| entries::as_service(entry));
        let services = &mut self.state.workloads.services;
        self.work
            .without_requests(|work| services.set_generated(&name, service, work));
        let global = global.map(|(object, entry)| (*object, entry));
        self.state
            .remote
            .exporter
            .set_entry(&name, global, &mut self.work);
        self.reselect(&name, &before, &self.selection(Kind::Service, &name));
    }

    /// Decides again which Services of a namespace are shared. An empty name means all namespaces.
    fn check_services(&mut self, namespace: &str) {
        let names = self.state.remote.exporter.service_names();
        let names = names.filter(|name| namespace.is_empty() || *name.namespace == *namespace);
        let unshared = names.filter(|name| !exported_sharing(&self.state, name).is_shared());
        for name in unshared.cloned().collect::<Vec<_>>() {
            self.drop_object(Kind::Service, &name);
        }
        self.relist(Kind::Service, namespace);
    }

    fn needs(&self, name: &NamespacedName, object: &Object) -> bool {
        let state = &self.state;
        match object {
            Object::Service(_) => {
                sharing_with_labels(state, &name.namespace, object.labels()).is_shared()
            }
            Object::Pod(pod) => pod::runs_gateway(pod) || needs_pod(state, name, object.labels()),
            Object::WorkloadEntry(entry) => {
                let entry = workload_entry::parse(entry).value;
                entry.is_some_and(|entry| is_selected(state, name, &entry.endpoint.labels))
            }
            _ => {
                let service = object.labels().get(wellknown::SERVICE_NAME);
                service.is_some_and(|service| needs_slice(state, name, service))
            }
        }
    }

    fn keep(&mut self, name: &NamespacedName, object: &Object) {
        let before = self.selection(object.kind(), name);
        self.store(object.kind(), name, Some(object));
        self.reselect(name, &before, &self.selection(object.kind(), name));
    }

    /// Lists the objects that an object may now need, and drops those that it no longer does.
    fn reselect(&mut self, name: &NamespacedName, before: &Selection, after: &Selection) {
        if before == after {
            return;
        }

        let kinds: &[Kind] = match (before, after) {
            (_, Selection::Slices) => &[Kind::EndpointSlice],
            (_, Selection::Labels(_)) => &[Kind::Pod, Kind::WorkloadEntry],
            (Selection::Pods(before), Selection::Pods(after)) if after.is_subset(before) => &[],
            (_, Selection::Pods(_)) => &[Kind::Pod],
            (_, Selection::Nothing) => &[],
        };
        for kind in kinds {
            self.relist(*kind, &name.namespace);
        }
        self.to_prune.insert(name.namespace.clone());
    }

    fn selection(&self, kind: Kind, name: &NamespacedName) -> Selection {
        let workloads = &self.state.workloads;
        match kind {
            Kind::Service => match workloads.services.get(name) {
                Some(service) if service.selector.is_empty() => Selection::Slices,
                Some(service) => Selection::Labels(service.selector.clone()),
                None => Selection::Nothing,
            },
            Kind::EndpointSlice => match workloads.slices.objects().get(name) {
                Some(slice) if !slice.pods.is_empty() => {
                    Selection::Pods(slice.pods.iter().map(|pod| pod.name.clone()).collect())
                }
                _ => Selection::Nothing,
            },
            _ => Selection::Nothing,
        }
    }

    /// Removes an object that still exists in the cluster.
    fn drop_object(&mut self, kind: Kind, name: &NamespacedName) {
        self.dropped.insert(kind);
        self.remove(kind, name);
    }

    fn remove(&mut self, kind: Kind, name: &NamespacedName) {
        if self.selection(kind, name) != Selection::Nothing {
            self.to_prune.insert(name.namespace.clone());
        }
        self.store(kind, name, None);
    }

    fn relist(&mut self, kind: Kind, namespace: &str) {
        if self.dropped.contains(&kind) {
            let namespace = namespace.to_owned();
            self.relists.insert(Relist { kind, namespace });
        }
    }

    fn prune(&mut self, namespace: &str) {
        // Slices come first, because they refer to pods.
        for kind in [Kind::EndpointSlice, Kind::Pod, Kind::WorkloadEntry] {
            for name in unneeded(&self.state, kind, namespace) {
                self.dropped.insert(kind);
                self.store(kind, &name, None);
            }
        }
    }
}

/// The other objects that an object makes necessary.
#[derive(Debug, PartialEq)]
enum Selection {
    Nothing,
    /// The pods and WorkloadEntries with these labels.
    Labels(Labels),
    /// The EndpointSlices of a Service without a selector.
    Slices,
    /// The pods with these names.
    Pods(BTreeSet<String>),
}

/// The stored slices, pods or WorkloadEntries of a namespace that no shared Service needs.
fn unneeded(state: &State, kind: Kind, namespace: &str) -> Vec<NamespacedName> {
    let workloads = &state.workloads;
    match kind {
        Kind::EndpointSlice => {
            let slices = workloads.slices.objects().in_namespace(namespace);
            let unneeded = slices.filter(|(name, slice)| !needs_slice(state, name, &slice.service));
            unneeded.map(|(name, _)| name.clone()).collect()
        }
        Kind::Pod => {
            let pods = workloads.pods.objects().in_namespace(namespace);
            let unneeded = pods
                .filter(|(name, pod)| !pod.runs_gateway && !needs_pod(state, name, &pod.labels));
            unneeded.map(|(name, _)| name.clone()).collect()
        }
        _ => {
            let entries = workloads.workload_entries.objects().in_namespace(namespace);
            let unneeded =
                entries.filter(|(name, entry)| !is_selected(state, name, &entry.endpoint.labels));
            unneeded.map(|(name, _)| name.clone()).collect()
        }
    }
}

fn is_selected(state: &State, workload: &NamespacedName, labels: &Labels) -> bool {
    state
        .workloads
        .services
        .selecting(&workload.namespace, labels)
        .next()
        .is_some()
}

fn needs_pod(state: &State, name: &NamespacedName, labels: &Labels) -> bool {
    labels.contains_key(wellknown::GATEWAY_NAME)
        || is_selected(state, name, labels)
        || state.workloads.slices.refers_to(name)
}

fn needs_slice(state: &State, slice: &NamespacedName, service: &str) -> bool {
    let service = state
        .workloads
        .services
        .get(&NamespacedName::new(slice.namespace.clone(), service));
    service.is_some_and(|service| service.selector.is_empty())
}
