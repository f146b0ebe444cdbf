// SPDX-License-Identifier: Apache-2.0
//! Applies VirtualServices to the store. A delegating VirtualService is translated again whenever a delegate changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use cluster::{Kind, ObjectKey, kinds};

use super::{DirtyKey, Index};
use crate::model::{NamespacedName, Problem};
use crate::translate::route::{self, Route, RouteId, delegates};

impl Index {
    pub(super) fn set_virtual_service(
        &mut self,
        name: &NamespacedName,
        object: Option<&kinds::VirtualService>,
        problems: &mut Vec<Problem>,
    ) {
        let delegates_of = |source: &kinds::VirtualService| -> BTreeSet<NamespacedName> {
            delegates(source).collect()
        };
        let before = self.store.delegation_sources.remove(name);
        let before = before.map_or_else(BTreeSet::new, |source| delegates_of(&source));
        let after = object.map_or_else(BTreeSet::new, delegates_of);
        if let Some(object) = object
            && (object.spec.hosts.is_empty() || !after.is_empty())
        {
            let sources = &mut self.store.delegation_sources;
            sources.insert(name.clone(), Arc::new(object.clone()));
        }
        for delegate in before.difference(&after) {
            if let Some(roots) = self.store.delegated_by.get_mut(delegate) {
                roots.remove(name);
                if roots.is_empty() {
                    self.store.delegated_by.remove(delegate);
                }
            }
        }
        for delegate in after.difference(&before) {
            let roots = self.store.delegated_by.entry(delegate.clone()).or_default();
            roots.insert(name.clone());
        }
        // A delegate's status depends on whether any VirtualService delegates to it.
        let changed = before.symmetric_difference(&after).cloned().map(route_id);
        self.dirty.extend(changed.map(DirtyKey::Route));
        match object {
            Some(object) => {
                let route = self.translate_virtual_service(object);
                self.apply_route(&object_key(name), name.clone(), route, problems);
            }
            None => self.set_route(&route_id(name.clone()), None),
        }
        let roots = self.store.delegated_by.get(name).into_iter().flatten();
        let roots: Vec<_> = roots.filter(|root| *root != name).cloned().collect();
        for root in roots {
            if let Some(source) = self.store.delegation_sources.get(&root).cloned() {
                let route = self.translate_virtual_service(&source);
                let mut problems = Vec::new();
                self.apply_route(&object_key(&root), root.clone(), route, &mut problems);
                self.set_problems(&object_key(&root), problems);
            }
        }
    }

    fn translate_virtual_service(&self, object: &kinds::VirtualService) -> Route {
        let lookup = |name: &NamespacedName| {
            let source = self.store.delegation_sources.get(name)?;
            Some(&**source)
        };
        route::virtual_service(object, lookup, &self.mesh)
    }
}

fn route_id(name: NamespacedName) -> RouteId {
    RouteId {
        kind: Kind::VirtualService,
        name,
    }
}

fn object_key(name: &NamespacedName) -> ObjectKey {
    ObjectKey::namespaced(Kind::VirtualService, &*name.namespace, &*name.name)
}
