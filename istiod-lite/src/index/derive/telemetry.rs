// SPDX-License-Identifier: Apache-2.0
//! Derives telemetry configuration by merging the applicable Telemetry resources, from least to most specific.

use prost::Message as _;
use proto::waypoint as wire;

use super::{Derived, Index};
use crate::model::mesh_config::ProviderKind;
use crate::model::{NamespacedName, Problem};
use crate::status::{self, Verdict};
use crate::translate::policy::TargetKey;
use crate::translate::telemetry::{self, Sink, Telemetry, TelemetryScope};
use crate::xds_cache::ResourceType;

impl Index {
    /// The telemetry configuration of a service at a waypoint, or of the whole waypoint if `service` is `None`.
    pub(super) fn telemetry_for(
        &self,
        waypoint: &NamespacedName,
        service: Option<&TargetKey>,
    ) -> Option<wire::Telemetry> {
        let for_namespace = |namespace: &str| {
            self.oldest_telemetry(|name, item| {
                *name.namespace == *namespace && item.scope == TelemetryScope::All
            })
        };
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
        let broad = namespaces.into_iter().flatten().filter_map(for_namespace);
        let narrow = targets.iter().flatten().filter_map(for_target);
        let defaults = self.store.mesh_defaults.telemetry.iter();
        let levels: Vec<&Telemetry> = defaults.chain(broad).chain(narrow).collect();
        telemetry::merge(&levels, |name| self.sink(name))
    }

    /// The ztunnel access log configuration for the pods of a namespace.
    pub(super) fn derive_connection_logs(&self, namespace: &str) -> Option<Derived> {
        let for_namespace = |namespace: &str| {
            self.oldest_telemetry(|name, item| {
                *name.namespace == *namespace && item.scope == TelemetryScope::All
            })
        };
        let root = &*self.mesh.root_namespace;
        let narrow = Some(namespace).filter(|ns| *ns != root);
        let levels = [Some(root), narrow].into_iter().flatten();
        let levels: Vec<&Telemetry> = levels.filter_map(for_namespace).collect();
        let mesh_wide = narrow.is_none();
        let sink = |name: &str| self.sink(name);
        let logs = telemetry::connection_logs(namespace, mesh_wide, &levels, &sink)?;
        let body = logs.encode_to_vec().into();
        Some(Derived {
            resources: vec![(ResourceType::ConnectionLogs, namespace.to_owned(), body)],
            ..Derived::default()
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
    pub(super) fn derive_telemetry(&self, name: &NamespacedName) -> Option<Derived> {
        let config = self.store.telemetries.get(name)?;
        let mut gateways = Vec::new();
        let targets = self.resolve_targets(config.targets(), &mut gateways);
        let provider_errors = config.provider_problems(|name| self.sink(name));
        let problems = config.problems.iter().chain(&provider_errors);
        let messages: Vec<String> = problems.map(Problem::to_string).collect();
        let message = Some(messages.join("; ")).filter(|message| !message.is_empty());
        let condition = match (&config.scope, message) {
            (TelemetryScope::Targets(_), message) => {
                status::policies::waypoint_accepted(&targets, message.as_deref(), None)
            }
            (TelemetryScope::Nothing, message) => Some(status::waypoint_accepted(
                Verdict::False,
                "UnsupportedValue",
                message.unwrap_or_default(),
            )),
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
