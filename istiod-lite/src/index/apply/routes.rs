// SPDX-License-Identifier: Apache-2.0
//! Applies routes to the store. A route change marks its parent services; a backend change marks the route.

use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;

use super::{DirtyKey, Index};
use crate::model::NamespacedName;
use crate::translate::policy::TargetKey;
use crate::translate::route::{Host, ParentKey, Reference, Route, RouteId};

/// A reverse index from a referenced key to routes.
type Routes<K> = HashMap<K, BTreeSet<RouteId>>;

#[derive(Clone, Copy)]
enum IndexOp {
    Link,
    Unlink,
}

impl IndexOp {
    fn apply<K: Hash + Eq + Clone>(self, routes: &mut Routes<K>, key: &K, id: &RouteId) {
        match self {
            Self::Link => link(routes, key, id),
            Self::Unlink => unlink(routes, key, id),
        }
    }
}

impl Index {
    pub(super) fn set_route(&mut self, id: &RouteId, after: Option<Route>) {
        let namespace = &id.name.namespace;
        let key = (id.kind, id.name.name.clone());
        let ns = self.store.namespaces.entry(namespace.clone()).or_default();
        let before = ns.routes.remove(&key);
        if before == after {
            if let Some(after) = after {
                ns.routes.insert(key, after);
            }
            self.prune_namespace(namespace);
            return;
        }
        self.dirty.insert(DirtyKey::Route(id.clone()));
        let parents = before.iter().chain(&after).flat_map(|route| &route.parents);
        let parents: BTreeSet<ParentKey> = parents.map(|parent| parent.object.clone()).collect();
        if let Some(before) = &before {
            for parent in &before.parents {
                unlink(&mut self.store.routes_by_parent, &parent.object, id);
            }
            self.index_targets(id, before, IndexOp::Unlink);
            for host in &before.hosts {
                unlink(&mut self.store.virtual_services_by_host, host, id);
            }
        }
        let hosts = before.iter().chain(&after).flat_map(|route| &route.hosts);
        let hosts: BTreeSet<Host> = hosts.cloned().collect();
        if let Some(after) = after {
            for parent in &after.parents {
                link(&mut self.store.routes_by_parent, &parent.object, id);
            }
            self.index_targets(id, &after, IndexOp::Link);
            for host in &after.hosts {
                link(&mut self.store.virtual_services_by_host, host, id);
            }
            let ns = self.store.namespaces.entry(namespace.clone()).or_default();
            ns.routes.insert(key, after);
        }
        self.dirty.extend(parents.iter().map(DirtyKey::from_parent));
        // A different route kind may now take precedence.
        self.dirty_parents.extend(parents);
        for host in &hosts {
            self.mark_host(host);
        }
        self.prune_namespace(namespace);
    }

    /// Indexes a route by its backends, including the targets of ExternalName Services.
    fn index_targets(&mut self, id: &RouteId, route: &Route, op: IndexOp) {
        for (_, target) in route.targets() {
            let hosts: Vec<Host> = match &target.reference {
                Reference::Service { name, .. } => {
                    op.apply(&mut self.store.routes_by_service, name, id);
                    let host = self.mesh.hostname(&name.namespace, &name.name);
                    self.mark_rules_of(&host);
                    self.alias_targets(&host).cloned().collect()
                }
                Reference::Host { host, .. } | Reference::Destination { host, .. } => {
                    self.alias_targets(host).chain([host]).cloned().collect()
                }
                Reference::Invalid(_) => continue,
            };
            for host in &hosts {
                op.apply(&mut self.store.routes_by_backend_host, host, id);
                self.mark_rules_of(host);
            }
        }
    }

    /// Sets or removes the target of an ExternalName Service, and marks the routes that use it.
    pub(super) fn set_alias(&mut self, service: &NamespacedName, target: Option<&str>) {
        let host = Host::from(self.mesh.hostname(&service.namespace, &service.name));
        let target =
            target.map(|target| Host::from(target.trim_end_matches('.').to_ascii_lowercase()));
        if self.store.aliases.get(&host) == target.as_ref() {
            return;
        }
        let by_name = self.store.routes_by_service.get(service).into_iter();
        let ids: BTreeSet<RouteId> = by_name
            .chain(self.store.routes_by_backend_host.get(&host))
            .flatten()
            .cloned()
            .collect();
        let routes: Vec<_> = ids
            .iter()
            .filter_map(|id| Some((id, self.route(id)?.clone())))
            .collect();
        for (id, route) in &routes {
            self.index_targets(id, route, IndexOp::Unlink);
        }
        match target {
            Some(target) => self.store.aliases.insert(host, target),
            None => self.store.aliases.remove(&host),
        };
        for (id, route) in &routes {
            self.index_targets(id, route, IndexOp::Link);
        }
        let dirty = self.with_parents(&ids);
        self.dirty.extend(dirty);
    }

    /// Marks the status of the routes and policies that attach to a service.
    pub(super) fn mark_routes_for(&mut self, parent: &ParentKey) {
        self.mark_policies_for(&match parent {
            ParentKey::Service(name) => TargetKey::Service(name.clone()),
            ParentKey::ServiceEntry(name) => TargetKey::ServiceEntry(name.clone()),
        });
        self.mark_tls_policies_for(parent);
        self.dirty_parents.insert(parent.clone());
    }

    /// Marks the routes of each service in `dirty_parents`.
    pub(in crate::index) fn expand_dirty_parents(&mut self) {
        for parent in std::mem::take(&mut self.dirty_parents) {
            self.dirty
                .extend(route_keys(&self.store.routes_by_parent, &parent));
        }
    }

    /// Marks the status of the routes and policies that attach to any service in a namespace.
    pub(super) fn mark_routes_in(&mut self, namespace: &str) {
        self.mark_policies_in(namespace);
        let parents = self.store.routes_by_parent.iter();
        let in_namespace = parents.filter(|(parent, _)| *parent.name().namespace == *namespace);
        let routes = in_namespace.flat_map(|(_, routes)| routes.iter().cloned());
        self.dirty.extend(routes.map(DirtyKey::Route));
    }

    /// Marks the routes that have a Service as a backend, and their parents.
    pub(super) fn mark_routes_to(&mut self, service: &NamespacedName) {
        if let Some(routes) = self.store.routes_by_service.get(service) {
            let dirty = self.with_parents(routes);
            self.dirty.extend(dirty);
        }
    }

    /// Marks the routes that have a host as a backend, and their parents.
    pub(in crate::index) fn mark_routes_to_host(&mut self, host: &str) {
        if let Some(routes) = self.store.routes_by_backend_host.get(host) {
            let dirty = self.with_parents(routes);
            self.dirty.extend(dirty);
        }
    }

    fn with_parents(&self, routes: &BTreeSet<RouteId>) -> BTreeSet<DirtyKey> {
        let mut dirty = BTreeSet::new();
        for id in routes {
            dirty.insert(DirtyKey::Route(id.clone()));
            let Some(route) = self.route(id) else {
                continue;
            };
            let parents = route.parents.iter();
            dirty.extend(parents.map(|parent| DirtyKey::from_parent(&parent.object)));
            for host in &route.hosts {
                dirty.extend(self.keys_for_host(host));
            }
        }
        dirty
    }
}

impl DirtyKey {
    pub(super) fn from_parent(parent: &ParentKey) -> Self {
        match parent {
            ParentKey::Service(name) => Self::Service(name.clone()),
            ParentKey::ServiceEntry(name) => Self::Entry(name.clone()),
        }
    }
}

fn route_keys<K: Hash + Eq>(routes: &Routes<K>, key: &K) -> impl Iterator<Item = DirtyKey> {
    let ids = routes.get(key).into_iter().flatten();
    ids.cloned().map(DirtyKey::Route)
}

fn link<K: Hash + Eq + Clone>(routes: &mut Routes<K>, key: &K, id: &RouteId) {
    routes.entry(key.clone()).or_default().insert(id.clone());
}

fn unlink<K: Hash + Eq>(routes: &mut Routes<K>, key: &K, id: &RouteId) {
    if let Some(ids) = routes.get_mut(key) {
        ids.remove(id);
        if ids.is_empty() {
            routes.remove(key);
        }
    }
}
