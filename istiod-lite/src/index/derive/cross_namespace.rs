// SPDX-License-Identifier: Apache-2.0
//! Backend policies for cross-namespace routes: routes in a different namespace than their parent service, and routes
//! from outside the waypoint's namespace to a backend in another namespace.
//!
//! The waypoint connects directly to a backend's endpoints, bypassing the backend's own waypoint. It therefore enforces
//! that waypoint's policies and the backend's itself. It rejects a backend whose policies are omitted here.

use std::collections::BTreeSet;

use proto::waypoint as wire;

use super::Index;
use crate::model::NamespacedName;
use crate::translate::policy::TargetKey;
use crate::translate::route::ParentKey;
use crate::translate::route::tables::{Resolver as _, ServedService};

impl Index {
    /// The namespace and host of each backend and mirror of a service's cross-namespace routes.
    pub(super) fn cross_namespace_backends(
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
    pub(super) fn backend_policies(
        &self,
        (namespace, hostname): &(String, String),
        caller: &NamespacedName,
    ) -> Option<wire::Service> {
        let backend = self.unique_owner(namespace, hostname)?;
        let (_, binding) = self.parent_service(&backend, &mut Vec::new())?;
        let waypoint = binding.gateways().next()?;
        let is_blocked = !self.blocked_by_plugins(Some(&backend), waypoint).is_empty();
        if is_blocked || binding.gateways().any(|gateway| gateway == caller) {
            return None;
        }
        let targets = [
            TargetKey::Gateway(waypoint.clone()),
            TargetKey::GatewayClass(self.store.gateway(waypoint)?.0.class.clone()),
            match backend {
                ParentKey::Service(name) => TargetKey::Service(name),
                ParentKey::ServiceEntry(name) => TargetKey::ServiceEntry(name),
            },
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
