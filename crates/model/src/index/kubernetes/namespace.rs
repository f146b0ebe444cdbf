// SPDX-License-Identifier: Apache-2.0
//! Namespaces and Nodes in the index: a change marks the objects that inherit from them.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::pod::mark_workloads;
use crate::index::store::NamespaceObjects;
use crate::index::{DirtyKey, Index};
use crate::input::kubernetes::namespace;
use crate::object::NamespacedName;

impl Index {
    pub(in crate::index) fn set_namespace(&mut self, name: &Arc<str>, after: namespace::Namespace) {
        let visibility = self.visibility(name);
        if self.discovery.is_some() {
            self.mark_shared_services();
        }
        let ns = self.store.namespaces.entry(name.clone()).or_default();
        let before = std::mem::replace(&mut ns.namespace, after);
        let affects_all = (**name == *self.startup.installation.namespace
            && before.network != ns.namespace.network)
            || (**name == *self.mesh.root_namespace && before.bypass != ns.namespace.bypass);
        if before != ns.namespace {
            let mut dirty = BTreeSet::new();
            mark_namespace(name, ns, &mut dirty);
            self.dirty.extend(dirty);
            self.mark_routes_in(name);
            self.mark_ingress_in(name);
        }
        if affects_all {
            let mut dirty = BTreeSet::new();
            for (namespace, ns) in &self.store.namespaces {
                mark_namespace(namespace, ns, &mut dirty);
            }
            self.dirty.extend(dirty);
        }
        if self.visibility(name) != visibility {
            self.mark_entries_of(name);
        }
        self.prune_namespace(name);
    }

    pub(in crate::index) fn set_node(
        &mut self,
        name: &Arc<str>,
        after: Option<namespace::Locality>,
    ) {
        let before = match &after {
            Some(locality) => self.store.nodes.insert(name.to_string(), locality.clone()),
            None => self.store.nodes.remove(&**name),
        };
        if before != after {
            let pods = self.store.pods_by_node.get(&**name).into_iter().flatten();
            self.dirty.extend(pods.cloned().map(DirtyKey::Pod));
        }
    }

    pub(in crate::index) fn prune_namespace(&mut self, namespace: &Arc<str>) {
        let ns = self.store.objects_in(namespace);
        if ns.is_some_and(NamespaceObjects::is_empty) {
            self.store.namespaces.remove(namespace);
        }
    }
}

pub(in crate::index) fn mark_namespace(
    name: &Arc<str>,
    ns: &NamespaceObjects,
    dirty: &mut BTreeSet<DirtyKey>,
) {
    let qualify = |object: &Arc<str>| NamespacedName::new(name.clone(), object.clone());
    mark_workloads(name, ns, dirty);
    dirty.extend(ns.services.keys().map(qualify).map(DirtyKey::Service));
    dirty.extend(ns.slices.keys().map(qualify).map(DirtyKey::Slice));
}
