// SPDX-License-Identifier: Apache-2.0
//! Telemetry resources in the index. They are few and change rarely, so a change marks everything that they may apply
//! to. Derivation merges the applicable resources.

use std::sync::Arc;

use prost::Message as _;
use proto::waypoint as wire;

use crate::index::store::replace;
use crate::index::{Derived, DirtyKey, Index};
use crate::input::istio::authorization_policy::status::waypoint_accepted;
use crate::input::istio::mesh_config::ProviderKind;
use crate::input::istio::selector::WorkloadScope;
use crate::input::istio::target_refs::{TargetKey, valid_keys};
use crate::input::istio::telemetry;
use crate::input::istio::telemetry::{Sink, Telemetry, TelemetryScope, TrafficMode};
use crate::object::{NamespacedName, Problem};
use crate::output::xds::ResourceType;
use crate::status;
use crate::status::Verdict;

impl Index {
    pub(in crate::index) fn set_telemetry(
        &mut self,
        name: &NamespacedName,
        after: Option<Telemetry>,
    ) {
        if replace(&mut self.store.telemetries, name, after.clone()) != after {
            self.dirty.insert(DirtyKey::Telemetry(name.clone()));
            let logs = DirtyKey::ConnectionLogs(name.namespace.clone());
            self.dirty.insert(logs);
            self.mark_proxy_config();
        }
    }

    /// Marks everything that depends on the mesh's telemetry providers.
    pub(in crate::index) fn mark_telemetry(&mut self) {
        if !self.store.telemetries.is_empty() || self.store.mesh_defaults.telemetry.is_some() {
            let names = self.store.telemetries.keys().cloned();
            self.dirty.extend(names.map(DirtyKey::Telemetry));
            self.mark_proxy_config();
        }
    }

    /// Marks the status of the Telemetries that have a target matching `is_target`.
    pub(in crate::index) fn mark_telemetries_for(
        &mut self,
        is_target: impl Fn(&TargetKey) -> bool,
    ) {
        let telemetries = self.store.telemetries.iter();
        let matching = telemetries.filter(|(_, item)| valid_keys(item.targets()).any(&is_target));
        let matching = matching.map(|(name, _)| DirtyKey::Telemetry(name.clone()));
        self.dirty.extend(matching);
    }

    /// Marks all waypoint configuration and ztunnel access log configuration.
    pub(in crate::index) fn mark_proxy_config(&mut self) {
        let namespaces = self.store.telemetries.keys();
        let namespaces = namespaces.map(|name| DirtyKey::ConnectionLogs(name.namespace.clone()));
        self.dirty.extend(namespaces);
        let gateways = self.store.gateways_by_class.values().flatten().cloned();
        self.dirty.extend(gateways.map(DirtyKey::Waypoint));
        self.mark_gateway_settings(&self.mesh.root_namespace.clone());
        for (namespace, ns) in &self.store.namespaces {
            let qualify = |name: &Arc<str>| NamespacedName::new(namespace.clone(), name.clone());
            let services = ns.services.keys().map(qualify).map(DirtyKey::Service);
            let entries = ns.entries.keys().map(qualify).map(DirtyKey::Entry);
            self.dirty.extend(services.chain(entries));
        }
    }

    /// The telemetry configuration of a service at a waypoint, or of the whole waypoint if `service` is `None`.
    pub(in crate::index) fn telemetry_for(
        &self,
        waypoint: &NamespacedName,
        service: Option<&TargetKey>,
    ) -> Option<wire::Telemetry> {
        let for_target = |key: &TargetKey| self.oldest_telemetry(|_, item| item.has_target(key));
        let root = &*self.mesh.root_namespace;
        let namespaces = [
            Some(root),
            Some(&*waypoint.namespace).filter(|ns| *ns != root),
            service
                .and_then(namespace_of)
                .filter(|ns| *ns != root && *ns != &*waypoint.namespace),
        ];
        let class = self
            .store
            .gateway(waypoint)
            .map(|(gateway, _)| &gateway.class);
        let targets = [
            class.map(|class| TargetKey::GatewayClass(class.clone())),
            Some(TargetKey::Gateway(waypoint.clone())),
            service.cloned(),
        ];
        let broad = namespaces.into_iter().flatten();
        let broad = broad.filter_map(|ns| self.namespace_telemetry(ns));
        let narrow = targets.iter().flatten().filter_map(for_target);
        let defaults = self.store.mesh_defaults.telemetry.iter();
        let selecting = self.oldest_telemetry(|name, item| {
            (name.namespace == waypoint.namespace || *name.namespace == *root)
                && matches!(&item.scope, TelemetryScope::Selected(labels) if self.selects_gateway(labels, waypoint))
        });
        let levels: Vec<&Telemetry> = defaults
            .chain(broad)
            .chain(selecting)
            .chain(narrow)
            .collect();
        let side = match service.is_none() && self.is_ingress(waypoint) {
            true => TrafficMode::Client,
            false => TrafficMode::Server,
        };
        telemetry::merge(&levels, side, |name| self.sink(name))
    }

    /// The ztunnel access log configuration for the pods of a namespace.
    pub(in crate::index) fn derive_connection_logs(&self, namespace: &str) -> Option<Derived> {
        let root = &*self.mesh.root_namespace;
        let narrow = Some(namespace).filter(|ns| *ns != root);
        let levels = [Some(root), narrow].into_iter().flatten();
        let levels = levels.filter_map(|ns| self.namespace_telemetry(ns));
        let levels: Vec<&Telemetry> = levels.collect();
        let mesh_wide = narrow.is_none();
        let sink = |name: &str| self.sink(name);
        let logs = telemetry::connection_logs(namespace, mesh_wide, &levels, &sink)?;
        let body = logs.encode_to_vec().into();
        Some(Derived {
            resources: vec![(ResourceType::ConnectionLogs, namespace.to_owned(), body)],
            ..Derived::default()
        })
    }

    fn namespace_telemetry(&self, namespace: &str) -> Option<&Telemetry> {
        self.oldest_telemetry(|name, item| {
            *name.namespace == *namespace && item.scope == TelemetryScope::All
        })
    }

    fn oldest_telemetry(
        &self,
        applies: impl Fn(&NamespacedName, &Telemetry) -> bool,
    ) -> Option<&Telemetry> {
        let all = self.store.telemetries.iter();
        let matching = all.filter(|(name, item)| applies(name, item));
        let oldest = matching.min_by_key(|(name, item)| (item.created, *name));
        oldest.map(|(_, item)| item)
    }

    /// Resolves a telemetry provider of the mesh configuration by name.
    pub(in crate::index) fn sink(&self, name: &str) -> Result<Sink, String> {
        let format = self.store.mesh_defaults.log_format.as_ref();
        telemetry::lookup_sink(name, format, |name| {
            let mut providers = self.store.mesh_config.providers.iter();
            let provider = providers.find(|provider| provider.name == name)?;
            Some(match &provider.kind {
                Ok(ProviderKind::Other {
                    key,
                    backend,
                    settings,
                }) => {
                    let collector = backend.as_ref().map(|backend| wire::Collector {
                        namespace: backend.namespace.clone(),
                        hostname: backend.hostname.clone(),
                        port: backend.port.into(),
                    });
                    telemetry::parse_provider(key, collector, settings)
                }
                Ok(ProviderKind::Authorizer(_)) => Err("is an ext_authz provider".to_owned()),
                Err(reason) => Err(reason.clone()),
            })
        })
    }

    /// Derives the status of a Telemetry.
    pub(in crate::index) fn derive_telemetry(&self, name: &NamespacedName) -> Option<Derived> {
        let config = self.store.telemetries.get(name)?;
        let mut gateways = Vec::new();
        let targets = self.resolve_targets(config.targets(), &mut gateways);
        let mut provider_errors = config.provider_problems(|name| self.sink(name));
        let problems = config.problems.iter().chain(&provider_errors);
        let messages: Vec<String> = problems.map(Problem::to_string).collect();
        let message = Some(messages.join("; ")).filter(|message| !message.is_empty());
        let condition = match (&config.scope, message) {
            (TelemetryScope::Targets(_), message) => {
                waypoint_accepted(&targets, message.as_deref(), None)
            }
            (TelemetryScope::Selected(labels), message) => {
                let scope = WorkloadScope::Selected(labels.clone());
                self.gateway_accepted(name, Some(&scope), message.as_deref()).or_else(|| {
                    let reason = "selects workloads and has no effect: use targetRefs to select waypoints";
                    let problem = Problem::new("spec.selector", reason);
                    let parts: Vec<_> = std::iter::once(problem.to_string()).chain(message).collect();
                    provider_errors.push(problem);
                    Some(status::waypoint_accepted(Verdict::False, "UnsupportedValue", parts.join("; ")))
                })
            }
            (TelemetryScope::All, Some(message)) => Some(status::waypoint_accepted(
                Verdict::True,
                "PartiallyInvalid",
                message,
            )),
            (TelemetryScope::All, None) => Some(status::waypoint_accepted(
                Verdict::True,
                "Accepted",
                "applies to the waypoints in its scope, and to connections to or from the pods in its scope".to_owned(),
            )),
        };
        Some(Derived {
            conditions: condition.into_iter().collect(),
            problems: provider_errors,
            gateways,
            ..Derived::default()
        })
    }
}

fn namespace_of(key: &TargetKey) -> Option<&str> {
    match key {
        TargetKey::Service(name) | TargetKey::ServiceEntry(name) => Some(&name.namespace),
        TargetKey::Gateway(_) | TargetKey::GatewayClass(_) | TargetKey::Namespace(_) => None,
    }
}
