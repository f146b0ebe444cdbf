// SPDX-License-Identifier: Apache-2.0
//! The policies that a waypoint needs for foreign routes: those from another namespace than the service they are for,
//! and those that lead out of a namespace other than the waypoint's.
//!
//! The waypoint connects to a backend's endpoints itself, past the backend's own waypoint. So it enforces that waypoint's
//! policies and the backend's in its place. It refuses a backend whose policies are left out here.

use std::collections::BTreeSet;

use proto::waypoint as wire;

use super::Index;
use crate::{
    facts::NamespacedName,
    translate::{
        policy::TargetKey,
        route::{
            ParentKey,
            serving::{Resolver as _, Served},
        },
    },
};

impl Index {
    /// Namespace and host of each backend and mirror of a service's foreign routes.
    pub(super) fn foreign_backends(&self, served: &Served<'_>) -> BTreeSet<(String, String)> {
        let routes = served.routes.iter().chain(served.virtuals);
        let mut backends = BTreeSet::new();
        for attached in routes {
            let own = &*attached.id.name.namespace;
            if own == served.namespace && own == &*served.waypoint.namespace {
                continue;
            }
            for (carried, target) in attached.route.targets() {
                let resolved = self.resolve(attached.id, &target.reference, (None, carried));
                let foreign = resolved
                    .ok()
                    .filter(|to| own != served.namespace || own != to.namespace);
                backends.extend(foreign.map(|to| (to.namespace, to.hostname)));
            }
        }
        backends
    }

    /// What applies to a call to a backend, if a waypoint other than `asking` serves it.
    pub(super) fn backend_policies(
        &self,
        (namespace, hostname): &(String, String),
        asking: &NamespacedName,
    ) -> Option<wire::Service> {
        let backend = self.only_definition(namespace, hostname)?;
        let (_, binding) = self.parent_service(&backend, &mut Vec::new())?;
        let waypoint = binding.gateways().next()?;
        let is_closed = !self.closed_by_plugins(Some(&backend), waypoint).is_empty();
        if is_closed || binding.gateways().any(|gateway| gateway == asking) {
            return None;
        }
        let targets = [
            TargetKey::Gateway(waypoint.clone()),
            TargetKey::Class(self.world.gateway(waypoint)?.0.class.clone()),
            match backend {
                ParentKey::Service(name) => TargetKey::Service(name),
                ParentKey::Entry(name) => TargetKey::Entry(name),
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
                .flat_map(|key| self.token_rules_for(key))
                .collect(),
            ..wire::Service::default()
        })
    }

    /// The Service with this host, or else the ServiceEntry of this namespace, unless there are several.
    fn only_definition(&self, namespace: &str, hostname: &str) -> Option<ParentKey> {
        let here = self.world.inhabitants(namespace)?;
        let service = self.name_of_host(hostname);
        let service = service
            .filter(|name| *name.namespace == *namespace && here.services.contains_key(&name.name));
        if let Some(name) = service {
            return Some(ParentKey::Service(name));
        }
        let entries = self.world.hosts.get(hostname)?.iter();
        let mut entries = entries.filter(|name| *name.namespace == *namespace);
        let entry = entries.next().filter(|_| entries.next().is_none())?;
        Some(ParentKey::Entry(entry.clone()))
    }
}
