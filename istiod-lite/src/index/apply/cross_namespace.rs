// SPDX-License-Identifier: Apache-2.0
//! Dirty tracking for cross-namespace routes. A service's resource includes the policies of their backends, so it is
//! derived again when a backend or the backend's waypoint is.

use std::collections::BTreeSet;

use super::{DirtyKey, Index};
use crate::translate::route::RouteId;

impl Index {
    /// Marks the services that have a cross-namespace route to a dirty service, or to a service of a dirty waypoint.
    pub(in crate::index) fn mark_cross_namespace_parents(&mut self) {
        let waypoint_dependents = self.dirty.iter().filter_map(|key| match key {
            DirtyKey::Waypoint(name) => self.gateway_dependents.get(name),
            _ => None,
        });
        let backends = self.dirty.iter().chain(waypoint_dependents.flatten());
        // Each route, with whether its backend is in another namespace.
        let mut routes = BTreeSet::new();
        for backend in backends {
            if let DirtyKey::Service(name) | DirtyKey::Entry(name) = backend {
                let ids = self.routes_to(backend).into_iter();
                routes.extend(ids.map(|id| (id, id.name.namespace != name.namespace)));
            }
        }
        let mut parents = Vec::new();
        for (id, crosses_namespace) in routes {
            let Some(route) = self.route(id) else {
                continue;
            };
            let by_reference = route
                .parents
                .iter()
                .map(|parent| DirtyKey::from_parent(&parent.object));
            let by_host = route.hosts.iter().flat_map(|host| self.keys_for_host(host));
            parents.extend(by_reference.chain(by_host).filter(|parent| {
                crosses_namespace || matches!(parent, DirtyKey::Service(name) | DirtyKey::Entry(name) if name.namespace != id.name.namespace)
            }));
        }
        self.dirty.extend(parents);
    }

    fn routes_to(&self, backend: &DirtyKey) -> Vec<&RouteId> {
        let store = &self.store;
        let mut routes = Vec::new();
        match backend {
            DirtyKey::Service(name) => {
                let host = self.mesh.hostname(&name.namespace, &name.name);
                routes.extend(store.routes_by_service.get(name));
                routes.extend(store.routes_by_backend_host.get(&*host));
            }
            DirtyKey::Entry(name) => {
                let ns = store.objects_in(&name.namespace);
                let entry = ns.and_then(|ns| ns.entries.get(&name.name));
                let hosts = entry.into_iter().flat_map(|entry| &entry.hosts);
                routes.extend(hosts.filter_map(|host| store.routes_by_backend_host.get(host)));
            }
            _ => {}
        }
        routes.into_iter().flatten().collect()
    }
}
