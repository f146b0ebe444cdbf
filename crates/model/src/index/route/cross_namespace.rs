// SPDX-License-Identifier: Apache-2.0
//! Cross-namespace routes: routes in a different namespace than their parent service. The service's resource includes
//! the policies of their backends, so a change to a backend marks it dirty.

use std::collections::BTreeSet;

use proto::waypoint as wire;

use crate::index::{DirtyKey, Index};
use crate::input::istio::target_refs::TargetKey;
use crate::input::route::tables::{Resolver as _, ServedService};
use crate::input::route::{ParentKey, RouteId};
use crate::object::NamespacedName;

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
                crosses_namespace || matches!(parent, DirtyKey::Service(name) | DirtyKey::Entry(name) | DirtyKey::EgressNetwork(name) if name.namespace != id.name.namespace)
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

    /// The namespace and host of each backend and mirror of a service's cross-namespace routes.
    pub(in crate::index) fn cross_namespace_backends(
        &self,
        served: &ServedService<'_>,
    ) -> BTreeSet<(String, String)> {
        let routes = served.routes.iter().chain(served.virtual_services);
        let mut backends = BTreeSet::new();
        for attached in routes {
            let route_ns = &*attached.id.name.namespace;
            if route_ns == served.namespace && route_ns == &*served.waypoint.namespace {
                continue;
            }
            for (traffic, target) in attached.route.targets() {
                let resolved = self.resolve(attached.id, &target.reference, (None, traffic));
                let external = resolved.ok().filter(|backend| {
                    route_ns != served.namespace || route_ns != backend.namespace
                });
                backends.extend(external.map(|backend| (backend.namespace, backend.hostname)));
            }
        }
        backends
    }

    /// The policies for calls to a backend, if a waypoint other than `caller` serves it.
    pub(in crate::index) fn backend_policies(
        &self,
        (namespace, hostname): &(String, String),
        caller: &NamespacedName,
    ) -> Option<wire::Service> {
        let backend = self.unique_owner(namespace, hostname)?;
        let (_, binding) = self.parent_service(&backend, &mut Vec::new())?;
        let waypoint = binding.gateways().next()?;
        // The caller does not run the plugins of another waypoint.
        let plugins = self.plugins_at_waypoint(Some(&backend.target()), waypoint);
        let is_blocked = !plugins.blocks.is_empty();
        if is_blocked || binding.gateways().any(|gateway| gateway == caller) {
            return None;
        }
        let targets = [
            TargetKey::Gateway(waypoint.clone()),
            TargetKey::GatewayClass(self.store.gateway(waypoint)?.0.class.clone()),
            backend.target(),
        ];
        Some(wire::Service {
            namespace: namespace.clone(),
            hostname: hostname.clone(),
            policies: targets
                .iter()
                .flat_map(|key| self.policies_for(key))
                .collect(),
            token_rules: targets
                .iter()
                .flat_map(|key| self.jwt_rules_for(key))
                .collect(),
            ..wire::Service::default()
        })
    }

    /// The Service with this host, or else the ServiceEntry of this namespace, unless there are several.
    fn unique_owner(&self, namespace: &str, hostname: &str) -> Option<ParentKey> {
        let ns = self.store.objects_in(namespace)?;
        let service = self.parse_service_host(hostname);
        let service = service
            .filter(|name| *name.namespace == *namespace && ns.services.contains_key(&name.name));
        if let Some(name) = service {
            return Some(ParentKey::Service(name));
        }
        let entries = self.store.hosts.get(hostname)?.iter();
        let mut entries = entries.filter(|name| *name.namespace == *namespace);
        let entry = entries.next().filter(|_| entries.next().is_none())?;
        Some(ParentKey::ServiceEntry(entry.clone()))
    }
}
