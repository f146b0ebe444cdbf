// SPDX-License-Identifier: Apache-2.0
//! Routes into the facts. A route touches the services that it is for; what it leads to touches it.

use std::{
    collections::{BTreeSet, HashMap},
    hash::Hash,
};

use super::{Index, Subject};
use crate::{
    facts::NamespacedName,
    translate::{
        policy::TargetKey,
        route::{Host, ParentKey, Reference, Route, RouteId},
    },
};

/// Routes by something that they name.
type Routes<K> = HashMap<K, BTreeSet<RouteId>>;

#[derive(Clone, Copy)]
enum Change {
    Link,
    Unlink,
}

impl Change {
    fn apply<K: Hash + Eq + Clone>(self, routes: &mut Routes<K>, key: &K, id: &RouteId) {
        match self {
            Self::Link => link(routes, key, id),
            Self::Unlink => unlink(routes, key, id),
        }
    }
}

impl Index {
    pub(super) fn set_route(&mut self, id: &RouteId, facts: Option<Route>) {
        let namespace = &id.name.namespace;
        let key = (id.kind, id.name.name.clone());
        let here = self.world.namespaces.entry(namespace.clone()).or_default();
        let before = here.routes.remove(&key);
        if before == facts {
            if let Some(facts) = facts {
                here.routes.insert(key, facts);
            }
            self.forget_deserted(namespace);
            return;
        }
        self.dirty.insert(Subject::Route(id.clone()));
        let parents = before.iter().chain(&facts).flat_map(|route| &route.parents);
        let parents: BTreeSet<ParentKey> = parents.map(|parent| parent.object.clone()).collect();
        if let Some(before) = &before {
            for parent in &before.parents {
                unlink(&mut self.world.routes_by_parent, &parent.object, id);
            }
            self.index_targets(id, before, Change::Unlink);
            for host in &before.hosts {
                unlink(&mut self.world.routes_of_host, host, id);
            }
        }
        let hosts = before.iter().chain(&facts).flat_map(|route| &route.hosts);
        let hosts: BTreeSet<Host> = hosts.cloned().collect();
        if let Some(facts) = facts {
            for parent in &facts.parents {
                link(&mut self.world.routes_by_parent, &parent.object, id);
            }
            self.index_targets(id, &facts, Change::Link);
            for host in &facts.hosts {
                link(&mut self.world.routes_of_host, host, id);
            }
            let here = self.world.namespaces.entry(namespace.clone()).or_default();
            here.routes.insert(key, facts);
        }
        self.dirty.extend(parents.iter().map(Subject::of_parent));
        // Which of several kinds counts may be another now.
        self.dirty_parents.extend(parents);
        for host in &hosts {
            self.mark_host(host);
        }
        self.forget_deserted(namespace);
    }

    /// Files a route under what it leads to, the targets of ExternalName Services included.
    fn index_targets(&mut self, id: &RouteId, route: &Route, change: Change) {
        for (_, target) in route.targets() {
            let hosts: Vec<Host> = match &target.reference {
                Reference::Service { name, .. } => {
                    change.apply(&mut self.world.routes_by_service, name, id);
                    let host = self.mesh.hostname(&name.namespace, &name.name);
                    self.mark_rules_of(&host);
                    self.alias_targets(&host).cloned().collect()
                }
                Reference::Host { host, .. } | Reference::Named { host, .. } => {
                    self.alias_targets(host).chain([host]).cloned().collect()
                }
                Reference::Invalid(_) => continue,
            };
            for host in &hosts {
                change.apply(&mut self.world.routes_by_host, host, id);
                self.mark_rules_of(host);
            }
        }
    }

    /// Sets or removes the target of an ExternalName Service, and marks the routes that lead through it.
    pub(super) fn set_alias(&mut self, service: &NamespacedName, target: Option<&str>) {
        let host = Host::from(self.mesh.hostname(&service.namespace, &service.name));
        let target =
            target.map(|target| Host::from(target.trim_end_matches('.').to_ascii_lowercase()));
        if self.world.aliases.get(&host) == target.as_ref() {
            return;
        }
        let by_name = self.world.routes_by_service.get(service).into_iter();
        let ids: BTreeSet<RouteId> = by_name
            .chain(self.world.routes_by_host.get(&host))
            .flatten()
            .cloned()
            .collect();
        let routes: Vec<_> = ids
            .iter()
            .filter_map(|id| Some((id, self.route(id)?.clone())))
            .collect();
        for (id, route) in &routes {
            self.index_targets(id, route, Change::Unlink);
        }
        match target {
            Some(target) => self.world.aliases.insert(host, target),
            None => self.world.aliases.remove(&host),
        };
        for (id, route) in &routes {
            self.index_targets(id, route, Change::Link);
        }
        let touched = self.with_parents(&ids);
        self.dirty.extend(touched);
    }

    /// Marks what is said of the routes and policies that are for a service.
    pub(super) fn mark_routes_for(&mut self, parent: &ParentKey) {
        self.mark_policies_for(&match parent {
            ParentKey::Service(name) => TargetKey::Service(name.clone()),
            ParentKey::Entry(name) => TargetKey::Entry(name.clone()),
        });
        self.mark_tls_policies_for(parent);
        self.dirty_parents.insert(parent.clone());
    }

    /// Marks the routes of the services whose routes were noted as dirty.
    pub(in crate::index) fn expand_dirty_parents(&mut self) {
        for parent in std::mem::take(&mut self.dirty_parents) {
            self.dirty.extend(of(&self.world.routes_by_parent, &parent));
        }
    }

    /// Marks what is said of the routes and policies that are for any service of a namespace.
    pub(super) fn mark_routes_into(&mut self, namespace: &str) {
        self.mark_policies_into(namespace);
        let parents = self.world.routes_by_parent.iter();
        let here = parents.filter(|(parent, _)| *parent.name().namespace == *namespace);
        let routes = here.flat_map(|(_, routes)| routes.iter().cloned());
        self.dirty.extend(routes.map(Subject::Route));
    }

    /// Marks the routes that lead to a Kubernetes service, and what they are for.
    pub(super) fn mark_routes_to(&mut self, service: &NamespacedName) {
        if let Some(routes) = self.world.routes_by_service.get(service) {
            let touched = self.with_parents(routes);
            self.dirty.extend(touched);
        }
    }

    /// Marks the routes that lead to a host, and what they are for.
    pub(in crate::index) fn mark_routes_to_host(&mut self, host: &str) {
        if let Some(routes) = self.world.routes_by_host.get(host) {
            let touched = self.with_parents(routes);
            self.dirty.extend(touched);
        }
    }

    fn with_parents(&self, routes: &BTreeSet<RouteId>) -> BTreeSet<Subject> {
        let mut touched = BTreeSet::new();
        for id in routes {
            touched.insert(Subject::Route(id.clone()));
            let Some(route) = self.route(id) else {
                continue;
            };
            let parents = route.parents.iter();
            touched.extend(parents.map(|parent| Subject::of_parent(&parent.object)));
            for host in &route.hosts {
                touched.extend(self.having(host));
            }
        }
        touched
    }
}

impl Subject {
    pub(super) fn of_parent(parent: &ParentKey) -> Self {
        match parent {
            ParentKey::Service(name) => Self::Service(name.clone()),
            ParentKey::Entry(name) => Self::Entry(name.clone()),
        }
    }
}

fn of<K: Hash + Eq>(routes: &Routes<K>, key: &K) -> impl Iterator<Item = Subject> {
    let named = routes.get(key).into_iter().flatten();
    named.cloned().map(Subject::Route)
}

fn link<K: Hash + Eq + Clone>(routes: &mut Routes<K>, key: &K, id: &RouteId) {
    routes.entry(key.clone()).or_default().insert(id.clone());
}

fn unlink<K: Hash + Eq>(routes: &mut Routes<K>, key: &K, id: &RouteId) {
    if let Some(named) = routes.get_mut(key) {
        named.remove(id);
        if named.is_empty() {
            routes.remove(key);
        }
    }
}
