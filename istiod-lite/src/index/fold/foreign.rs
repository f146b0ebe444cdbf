// SPDX-License-Identifier: Apache-2.0
//! A service's message holds the policies of its foreign routes' backends, so it is derived again when a backend or the
//! backend's waypoint is.

use std::collections::BTreeSet;

use super::{Index, Subject};
use crate::translate::route::RouteId;

impl Index {
    /// Marks the services that have a foreign route to a dirty service, or to one of a dirty waypoint.
    pub(in crate::index) fn mark_foreign_parents(&mut self) {
        let of_waypoints = self.dirty.iter().filter_map(|subject| match subject {
            Subject::Waypoint(name) => self.users.get(name),
            _ => None,
        });
        let backends = self.dirty.iter().chain(of_waypoints.flatten());
        // Each route with whether that backend is in another namespace.
        let mut routes = BTreeSet::new();
        for backend in backends {
            if let Subject::Service(name) | Subject::Entry(name) = backend {
                let leading = self.routes_to(backend).into_iter();
                routes.extend(leading.map(|id| (id, id.name.namespace != name.namespace)));
            }
        }
        let mut parents = Vec::new();
        for (id, leads_out) in routes {
            let Some(route) = self.route(id) else {
                continue;
            };
            let named = route
                .parents
                .iter()
                .map(|parent| Subject::of_parent(&parent.object));
            let by_host = route.hosts.iter().flat_map(|host| self.having(host));
            parents.extend(named.chain(by_host).filter(|parent| {
                leads_out || matches!(parent, Subject::Service(name) | Subject::Entry(name) if name.namespace != id.name.namespace)
            }));
        }
        self.dirty.extend(parents);
    }

    fn routes_to(&self, backend: &Subject) -> Vec<&RouteId> {
        let world = &self.world;
        let mut found = Vec::new();
        match backend {
            Subject::Service(name) => {
                let host = self.mesh.hostname(&name.namespace, &name.name);
                found.extend(world.routes_by_service.get(name));
                found.extend(world.routes_by_host.get(&*host));
            }
            Subject::Entry(name) => {
                let here = world.inhabitants(&name.namespace);
                let entry = here.and_then(|here| here.entries.get(&name.name));
                let hosts = entry.into_iter().flat_map(|entry| &entry.hosts);
                found.extend(hosts.filter_map(|host| world.routes_by_host.get(host)));
            }
            _ => {}
        }
        found.into_iter().flatten().collect()
    }
}
