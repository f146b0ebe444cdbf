// SPDX-License-Identifier: Apache-2.0
//! Applies Telemetry resources to the store. They are few, change rarely and may affect services in any namespace, so a
//! change derives all waypoint configuration again. Only the differences are pushed.

use std::sync::Arc;

use super::{DirtyKey, Index};
use crate::model::NamespacedName;
use crate::translate::policy::TargetKey;
use crate::translate::telemetry::Telemetry;

impl Index {
    pub(super) fn set_telemetry(&mut self, name: &NamespacedName, after: Option<Telemetry>) {
        let telemetries = &mut self.store.telemetries;
        let before = match &after {
            Some(after) => telemetries.insert(name.clone(), after.clone()),
            None => telemetries.remove(name),
        };
        if before != after {
            self.dirty.insert(DirtyKey::Telemetry(name.clone()));
            let logs = DirtyKey::ConnectionLogs(name.namespace.clone());
            self.dirty.insert(logs);
            self.mark_proxy_config();
        }
    }

    /// Marks everything that depends on the mesh's telemetry providers.
    pub(super) fn mark_telemetry(&mut self) {
        if !self.store.telemetries.is_empty() || self.store.mesh_defaults.telemetry.is_some() {
            let names = self.store.telemetries.keys().cloned();
            self.dirty.extend(names.map(DirtyKey::Telemetry));
            self.mark_proxy_config();
        }
    }

    /// Marks the status of the Telemetries that have a target matching `is_target`.
    pub(super) fn mark_telemetries_for(&mut self, is_target: impl Fn(&TargetKey) -> bool) {
        let telemetries = self.store.telemetries.iter();
        let matching = telemetries.filter(|(_, telemetry)| {
            let mut keys = telemetry
                .targets()
                .iter()
                .filter_map(|target| target.key.as_ref().ok());
            keys.any(&is_target)
        });
        let matching = matching.map(|(name, _)| DirtyKey::Telemetry(name.clone()));
        self.dirty.extend(matching);
    }

    /// Marks all waypoint configuration and ztunnel access log configuration.
    pub(super) fn mark_proxy_config(&mut self) {
        let namespaces = self.store.telemetries.keys();
        let namespaces = namespaces.map(|name| DirtyKey::ConnectionLogs(name.namespace.clone()));
        self.dirty.extend(namespaces);
        let gateways = self.store.gateways_by_class.values().flatten().cloned();
        self.dirty.extend(gateways.map(DirtyKey::Waypoint));
        for (namespace, ns) in &self.store.namespaces {
            let qualify = |name: &Arc<str>| NamespacedName::new(namespace.clone(), name.clone());
            let services = ns.services.keys().map(qualify).map(DirtyKey::Service);
            let entries = ns.entries.keys().map(qualify).map(DirtyKey::Entry);
            self.dirty.extend(services.chain(entries));
        }
    }
}
