// SPDX-License-Identifier: Apache-2.0
//! Reduces the events of one remote cluster to its exports.
//!
//! Passes the objects that shared services need to an index of its own, so that remote endpoints are derived exactly
//! as local ones. Of the rest it keeps only namespaces, Gateways and the localities of nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use kinds::{Event, Kind, Object, ObjectKey};
use prost::Message as _;
use proto::workload as wire;
use spiffe::SpiffeId;

use super::ServiceScope;
use super::exports::{Endpoint, ExportedService, Sharing, Topology, Update};
use crate::index::store::NamespaceObjects;
use crate::index::{Changes, Derived, DirtyKey, Index};
use crate::input::istio::mesh_config::Visibility;
use crate::input::istio::workload_entry;
use crate::mesh::Mesh;
use crate::object::{Labels, NamespacedName};
use crate::wellknown;

/// The kinds that a [`Reducer`] reads. In this order, the first listing needs no second one.
pub const KINDS: [Kind; 7] = [
    Kind::Namespace,
    Kind::Node,
    Kind::Gateway,
    Kind::Service,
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
    index: Index,
    scope: ServiceScope,
    /// The labels of the shared Services.
    labels: BTreeMap<NamespacedName, Labels>,
    /// The pods in the index that have a Linkerd sidecar.
    sidecars: BTreeSet<NamespacedName>,
    /// The kinds of which any object was dropped.
    dropped: BTreeSet<Kind>,
    relists: BTreeSet<Relist>,
    /// The namespaces that may hold objects that are no longer needed.
    to_prune: BTreeSet<Arc<str>>,
    /// The topology at the last update. `None` before the first.
    topology: Option<Topology>,
}

impl Reducer {
    /// `mesh` and `system_namespace` are those of the local control plane.
    pub fn new(cluster: &str, mesh: &Mesh, system_namespace: &str, scope: ServiceScope) -> Self {
        Self {
            index: Index::new(Mesh {
                cluster_id: cluster.to_owned(),
                root_namespace: system_namespace.to_owned(),
                auto_allocate: None,
                ..mesh.clone()
            }),
            scope,
            labels: BTreeMap::new(),
            sidecars: BTreeSet::new(),
            dropped: BTreeSet::new(),
            relists: BTreeSet::new(),
            to_prune: BTreeSet::new(),
            topology: None,
        }
    }

    /// Applies events of the remote cluster, in any order. Kinds other than [`KINDS`] are ignored.
    pub fn apply(&mut self, events: impl IntoIterator<Item = Event>) {
        for event in events {
            let key = match &event {
                Event::Applied(object) => object.key(),
                Event::Deleted(key) => key.clone(),
            };
            match (key.kind, event) {
                (Kind::Namespace, event) => self.apply_namespace(&key.name, event),
                (Kind::Node | Kind::Gateway, event) => drop(self.index.apply_event(event)),
                (kind, _) if !KINDS.contains(&kind) => {}
                (_, Event::Applied(object)) if self.needs(&object) => self.keep(&key, object),
                (kind, Event::Applied(_)) => {
                    self.dropped.insert(kind);
                    self.remove(key);
                }
                (_, Event::Deleted(_)) => self.remove(key),
            }
        }
    }

    /// Replaces the rules for global Services.
    pub fn set_scope(&mut self, scope: ServiceScope) {
        if self.scope != scope {
            self.scope = scope;
            self.check_services("");
        }
    }

    /// The objects that must be applied again before the next update is complete. That can cause further requests.
    pub fn take_relists(&mut self) -> Vec<Relist> {
        mem::take(&mut self.relists).into_iter().collect()
    }

    /// The objects of a kind that it holds.
    pub fn keys(&self, kind: Kind) -> Vec<ObjectKey> {
        let store = &self.index.store;
        let cluster_scoped = |name: &str| ObjectKey::cluster_scoped(kind, name);
        match kind {
            Kind::Namespace => store.namespaces.keys().map(|n| cluster_scoped(n)).collect(),
            Kind::Node => store.nodes.keys().map(|n| cluster_scoped(n)).collect(),
            _ => {
                let keys = store.namespaces.iter().flat_map(|(namespace, ns)| {
                    let key =
                        move |name: &Arc<str>| ObjectKey::namespaced(kind, &**namespace, &**name);
                    names(ns, kind).into_iter().map(key)
                });
                keys.collect()
            }
        }
    }

    /// The changes since the last call. The first update replaces all that an index has of the cluster.
    pub fn take_update(&mut self) -> Update {
        for namespace in mem::take(&mut self.to_prune) {
            self.prune(&namespace);
        }
        let topology = self.index.topology();
        let mut update = Update {
            replaces_all: self.topology.is_none(),
            topology: (self.topology.as_ref() != Some(&topology)).then(|| topology.clone()),
            ..Update::default()
        };
        self.topology = Some(topology);
        let affected = self.index.store.addresses.take_affected();
        self.index.dirty.extend(affected);
        for key in mem::take(&mut self.index.dirty) {
            let (kind, name, derived) = match &key {
                DirtyKey::Pod(name) => (Kind::Pod, name, self.index.derive_pod(name)),
                DirtyKey::Slice(name) => (Kind::EndpointSlice, name, self.index.derive_slice(name)),
                DirtyKey::WorkloadEntry(name) => {
                    let derived = self.index.derive_workload_entry(name);
                    (Kind::WorkloadEntry, name, derived)
                }
                DirtyKey::Service(name) => {
                    let mut gateways = Vec::new();
                    let service = self.service(name, &mut gateways);
                    update.services.insert(name.clone(), service);
                    self.index.track_gateways(&key, gateways);
                    continue;
                }
                _ => continue,
            };
            let derived = derived.unwrap_or_default();
            let endpoints = self.endpoints(kind, name, &derived);
            update.endpoints.insert((kind, name.clone()), endpoints);
            self.index.track_gateways(&key, derived.gateways);
        }
        // Empties the index's other work lists.
        self.index.derive_all(Changes::default());
        update
    }

    fn apply_namespace(&mut self, name: &str, event: Event) {
        let before = self.index.namespace_labels(name);
        self.index.apply_event(event);
        let after = self.index.namespace_labels(name);
        if self.scope.distinguishes(&before, &after) {
            self.check_services(name);
        }
    }

    /// Decides again which Services of a namespace are shared. An empty name means all namespaces.
    fn check_services(&mut self, namespace: &str) {
        let names = self.labels.keys();
        let names = names.filter(|name| namespace.is_empty() || *name.namespace == *namespace);
        for name in names.cloned().collect::<Vec<_>>() {
            if self.sharing(&name).is_shared() {
                self.index.dirty.insert(DirtyKey::Service(name));
            } else {
                self.dropped.insert(Kind::Service);
                self.remove(name.key(Kind::Service));
            }
        }
        self.relist(Kind::Service, namespace);
    }

    fn sharing(&self, name: &NamespacedName) -> Sharing {
        let namespace = self.index.namespace_labels(&name.namespace);
        let labels = self.labels.get(name);
        labels.map_or_else(Sharing::default, |labels| {
            Sharing::new(&self.scope, &namespace, labels)
        })
    }

    fn needs(&self, object: &Object) -> bool {
        if object.kind() == Kind::Service {
            let namespace = self.index.namespace_labels(object.namespace());
            return Sharing::new(&self.scope, &namespace, object.labels()).is_shared();
        }
        let Some(ns) = self.index.store.objects_in(object.namespace()) else {
            return false;
        };
        match object {
            Object::Pod(_) => needs_pod(ns, object.name(), object.labels()),
            Object::WorkloadEntry(entry) => {
                let entry = workload_entry::parse(entry).value;
                entry.is_some_and(|entry| is_selected(ns, &entry.endpoint.labels))
            }
            _ => {
                let service = object.labels().get(wellknown::SERVICE_NAME);
                service.is_some_and(|service| needs_slices(ns, service))
            }
        }
    }

    fn keep(&mut self, key: &ObjectKey, object: Object) {
        let name = NamespacedName::new(object.namespace(), object.name());
        if key.kind == Kind::Service {
            let labels = object.labels().clone();
            if self.labels.insert(name.clone(), labels).as_ref() != Some(object.labels()) {
                self.index.dirty.insert(DirtyKey::Service(name.clone()));
            }
        }
        if let Object::Pod(pod) = &object {
            let has_changed = match kinds::linkerd::sidecar(pod) {
                Some(_) => self.sidecars.insert(name.clone()),
                None => self.sidecars.remove(&name),
            };
            self.index
                .dirty
                .extend(has_changed.then(|| DirtyKey::Pod(name.clone())));
        }
        let before = self.selection(key.kind, &name);
        self.index.apply_event(Event::Applied(object));
        let after = self.selection(key.kind, &name);
        if before == after {
            return;
        }
        let kinds: &[Kind] = match (&before, &after) {
            (_, Selection::Slices) => &[Kind::EndpointSlice],
            (_, Selection::Labels(_)) => &[Kind::Pod, Kind::WorkloadEntry],
            (Selection::Pods(before), Selection::Pods(after)) if after.is_subset(before) => &[],
            (_, Selection::Pods(_)) => &[Kind::Pod],
            (_, Selection::Nothing) => &[],
        };
        for kind in kinds {
            self.relist(*kind, &name.namespace);
        }
        self.to_prune.insert(name.namespace);
    }

    fn selection(&self, kind: Kind, name: &NamespacedName) -> Selection {
        let selection = |ns: &NamespaceObjects| match kind {
            Kind::Service => Some(match &ns.services.get(&name.name)?.selector {
                selector if selector.is_empty() => Selection::Slices,
                selector => Selection::Labels(selector.clone()),
            }),
            Kind::EndpointSlice => {
                let pods = ns.slices.get(&name.name)?.pods.iter();
                let pods: BTreeSet<_> = pods.map(|pod| pod.name.clone()).collect();
                (!pods.is_empty()).then_some(Selection::Pods(pods))
            }
            _ => None,
        };
        let ns = self.index.store.objects_in(&name.namespace);
        ns.and_then(selection).unwrap_or(Selection::Nothing)
    }

    fn remove(&mut self, key: ObjectKey) {
        let namespace = key.namespace.as_deref().unwrap_or_default();
        let name = NamespacedName::new(namespace, key.name.as_str());
        if key.kind == Kind::Service {
            self.labels.remove(&name);
        } else if key.kind == Kind::Pod {
            self.sidecars.remove(&name);
        }
        if self.selection(key.kind, &name) != Selection::Nothing {
            self.to_prune.insert(name.namespace);
        }
        self.index.apply_event(Event::Deleted(key));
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
            let Some(ns) = self.index.store.objects_in(namespace) else {
                return;
            };
            let is_needed = |name: &Arc<str>| match kind {
                Kind::EndpointSlice => needs_slices(ns, &ns.slices[name].service),
                Kind::Pod => needs_pod(ns, name, &ns.pods[name].labels),
                _ => is_selected(ns, &ns.workload_entries[name].endpoint.labels),
            };
            let unneeded = names(ns, kind).into_iter().filter(|name| !is_needed(name));
            let keys = unneeded.map(|name| ObjectKey::namespaced(kind, namespace, &**name));
            for key in keys.collect::<Vec<_>>() {
                self.dropped.insert(kind);
                if kind == Kind::Pod {
                    self.sidecars
                        .remove(&NamespacedName::new(namespace, key.name.as_str()));
                }
                self.index.apply_event(Event::Deleted(key));
            }
        }
    }

    fn service(
        &self,
        name: &NamespacedName,
        gateways: &mut Vec<NamespacedName>,
    ) -> Option<ExportedService> {
        let index = &self.index;
        let model = index.service(name)?;
        let binding = index.bind_service(&model.waypoint, name, Visibility::Public, gateways);
        let waypoints = binding.gateways().filter_map(|gateway| {
            let account = index.gateway_service_account(gateway)?;
            SpiffeId::new(&index.mesh.trust_domain, &gateway.namespace, account).ok()
        });
        Some(ExportedService {
            sharing: self.sharing(name),
            model: model.clone(),
            waypoints: waypoints.map(|identity| identity.to_string()).collect(),
        })
    }

    fn endpoints(&self, kind: Kind, name: &NamespacedName, derived: &Derived) -> Vec<Endpoint> {
        let ns = self.index.store.objects_in(&name.namespace);
        let labels = ns.and_then(|ns| match kind {
            Kind::Pod => Some(ns.pods.get(&name.name)?.labels.clone()),
            Kind::WorkloadEntry => {
                let entry = ns.workload_entries.get(&name.name)?;
                Some(Arc::new(entry.endpoint.labels.clone()))
            }
            _ => None,
        });
        let endpoint = |body: &[u8]| {
            let address = wire::Address::decode(body).ok()?;
            let wire::address::Type::Workload(mut workload) = address.r#type? else {
                return None;
            };
            let services = mem::take(&mut workload.services).into_iter();
            let services = services.filter_map(|(key, ports)| {
                let service = self.index.parse_service_host(key.split_once('/')?.1)?;
                Some((service, ports))
            });
            let services: Vec<_> = services.collect();
            // A workload on a third network is exported by the cluster that runs it.
            let is_exported = !services.is_empty() && workload.network == self.index.network();
            is_exported.then(|| Endpoint {
                workload: wire::Workload {
                    // A ztunnel on a node of the same name would take the pod for one of its own.
                    node: String::new(),
                    pod_uid: String::new(),
                    authorization_policies: Vec::new(),
                    network_gateway: None,
                    ..workload
                },
                services,
                labels: labels.clone().unwrap_or_default(),
                has_sidecar: kind == Kind::Pod && self.sidecars.contains(name),
            })
        };
        let bodies = derived.resources.iter().map(|(_, _, body)| body);
        let mut endpoints: Vec<_> = bodies.filter_map(|body| endpoint(body)).collect();
        endpoints.shrink_to_fit();
        endpoints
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

fn is_selected(ns: &NamespaceObjects, labels: &Labels) -> bool {
    ns.services_selecting(labels).next().is_some()
}

fn needs_pod(ns: &NamespaceObjects, name: &str, labels: &Labels) -> bool {
    is_selected(ns, labels) || ns.slices_by_pod.contains_key(name)
}

fn needs_slices(ns: &NamespaceObjects, service: &str) -> bool {
    let service = ns.services.get(service);
    service.is_some_and(|service| service.selector.is_empty())
}

fn names(ns: &NamespaceObjects, kind: Kind) -> Vec<&Arc<str>> {
    match kind {
        Kind::Gateway => ns.gateways.keys().collect(),
        Kind::Service => ns.services.keys().collect(),
        Kind::EndpointSlice => ns.slices.keys().collect(),
        Kind::Pod => ns.pods.keys().collect(),
        Kind::WorkloadEntry => ns.workload_entries.keys().collect(),
        _ => Vec::new(),
    }
}
