// SPDX-License-Identifier: Apache-2.0
//! Applies MeshConfig to the store: selects the active ConfigMap, marks its dependents and reports inactive keys.

use std::sync::Arc;

use kinds::{Kind, ObjectKey};

use crate::index::remote::ServiceScope;
use crate::index::store::replace;
use crate::index::{DirtyKey, Index};
use crate::input::istio::mesh_config::defaults::MeshDefaults;
use crate::input::istio::mesh_config::{MeshConfig, field};
use crate::input::route::RouteId;
use crate::object::{NamespacedName, Problem};

impl Index {
    pub(in crate::index) fn is_mesh_config(&self, name: &NamespacedName) -> bool {
        let installation = &self.startup.installation;
        *name.namespace == *installation.namespace
            && installation
                .mesh_config_maps()
                .iter()
                .any(|candidate| **candidate == *name.name)
    }

    /// Applies an update or deletion of one of the ConfigMaps that may hold the configuration.
    pub(in crate::index) fn apply_mesh_config(&mut self, name: &str, config: Option<MeshConfig>) {
        replace(&mut self.mesh_configs, &name.to_owned(), config);
        let installation = self.startup.installation.clone();
        let key =
            |name: &str| ObjectKey::namespaced(Kind::ConfigMap, &*installation.namespace, name);
        let names = installation.mesh_config_maps();
        for name in &names {
            self.conflicts.remove(&key(name));
        }
        let first = names
            .iter()
            .find_map(|name| self.mesh_configs.get_key_value(name));
        let (object, config) = first.map_or_else(
            || (key(name), MeshConfig::default()),
            |(name, config)| (key(name), config.clone()),
        );
        let mut problems = config.settings.problems.clone();
        problems.extend(self.inactive_keys(&config));
        let defaults = MeshDefaults::new(&config.settings, &mut problems);
        self.set_mesh_config(config, defaults);
        if let Some(telemetry) = &self.store.mesh_defaults.telemetry {
            problems.extend(telemetry.provider_problems(|name| self.sink(name)));
        }
        if !problems.is_empty() {
            self.conflicts.insert(object, problems);
        }
    }

    /// Reports the keys that need a restart or a flag to take effect.
    fn inactive_keys(&self, config: &MeshConfig) -> Vec<Problem> {
        let (current, at_start) = (&config.settings, &self.startup.config.settings);
        let mut problems = Vec::new();
        let mut report = |key: &str, reason: &str| problems.push(Problem::new(field(key), reason));
        let domain = &self.mesh.trust_domain;
        if (current.trust_domain.is_some() || at_start.trust_domain.is_some())
            && current.trust_domain.clone().unwrap_or_default() != *domain
        {
            let reason = format!(
                "{domain} is in use: this key is read at start, and TRUST_DOMAIN overrides it"
            );
            report("trustDomain", &reason);
        }
        let root = &self.mesh.root_namespace;
        if current
            .root_namespace
            .as_ref()
            .unwrap_or(&self.startup.installation.namespace)
            != root
        {
            report(
                "rootNamespace",
                &format!("{root} is in use: this key is read at start"),
            );
        }
        if self.discovery.is_none() && !config.discovery_selectors.is_empty() {
            report(
                "discoverySelectors",
                "was not set at start: all namespaces are read until the next restart",
            );
        }
        if !self.is_multi_cluster() && config.service_scope != ServiceScope::default() {
            report(
                "serviceScopeConfigs",
                "has no effect unless AMBIENT_ENABLE_MULTI_NETWORK is true, as in Istio",
            );
        }
        if !self.startup.multi_root && !current.extra_roots.is_empty() {
            report(
                "caCertificates",
                "has no effect unless ISTIO_MULTIROOT_MESH is true, as in Istio",
            );
        }
        problems
    }

    fn set_mesh_config(&mut self, config: MeshConfig, defaults: MeshDefaults) {
        if self.store.mesh_config == config {
            return;
        }
        self.mark_shared_services();
        let providers_changed = self.store.mesh_config.providers != config.providers;
        if providers_changed
            || self.store.mesh_config.settings.source_behind_waypoint
                != config.settings.source_behind_waypoint
        {
            for (namespace, ns) in &self.store.namespaces {
                let names = ns
                    .policies
                    .keys()
                    .map(|name| NamespacedName::new(namespace.clone(), name.clone()));
                self.dirty.extend(names.map(DirtyKey::Policy));
            }
        }
        let defaults_changed = self.store.mesh_defaults != defaults;
        self.store.mesh_defaults = defaults;
        self.store.mesh_config = config;
        if providers_changed {
            self.mark_telemetry();
        }
        if defaults_changed {
            for (namespace, ns) in &self.store.namespaces {
                let id = |(kind, name): &(Kind, Arc<str>)| RouteId {
                    kind: *kind,
                    name: NamespacedName::new(namespace.clone(), name.clone()),
                };
                self.dirty
                    .extend(ns.routes.keys().map(id).map(DirtyKey::Route));
            }
            self.mark_proxy_config();
        }
        let gateways = self.store.gateways_by_class.values().flatten().cloned();
        self.dirty.extend(gateways.map(DirtyKey::Waypoint));
        let root = self.mesh.root_namespace.clone();
        self.mark_gateway_workloads(&root);
        self.mark_gateway_settings(&root);
        let with_entries = self.store.namespaces.iter();
        let with_entries = with_entries.filter(|(_, ns)| !ns.entries.is_empty());
        let names: Vec<_> = with_entries.map(|(name, _)| name.clone()).collect();
        for name in names {
            self.mark_entries_of(&name);
        }
    }
}
