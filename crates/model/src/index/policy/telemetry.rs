// SPDX-License-Identifier: Apache-2.0
//! Telemetry resources: the merged configuration of each waypoint and namespace, and their conditions.

use std::borrow::Cow;
use std::collections::HashMap;
use std::iter;
use std::sync::Arc;

use kinds::{Kind, ObjectKey};
use proto::waypoint as wire;

use super::targets::{join_problems, policy_namespaces, resolve_targets};
use crate::finding::Code;
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Derivation, Links, ScopeIndex, Table, Work};
use crate::index::findings::{Findings, add_finding};
use crate::index::ingress::gateway::is_ingress;
use crate::index::ingress::policies::{gateway_accepted, selecting_gateway};
use crate::index::routes::clusters::needs_tls;
use crate::index::state::{Change, Component, State};
use crate::index::workloads::binding::parent_service;
use crate::index::workloads::hosts::provider_namespace;
use crate::input::istio::authorization_policy::status::waypoint_accepted;
use crate::input::istio::mesh_config::ProviderKind;
use crate::input::istio::selector::WorkloadScope;
use crate::input::istio::target_refs::{TargetKey, valid_keys};
use crate::input::istio::telemetry::{self, Sink, Telemetry, TelemetryScope, TrafficMode};
use crate::input::route::ParentKey;
use crate::object::{Labels, NamespacedName, Problem};
use crate::output::xds::ResourceType;
use crate::status::{self, Verdict};

/// The Telemetry resources.
#[derive(Debug, Default)]
pub(crate) struct Telemetries {
    objects: Table<NamespacedName, Telemetry>,
    /// With their creation time, so the oldest comes first.
    by_scope: Links<Scope, (i64, NamespacedName)>,
    pub(crate) gateway_scopes: ScopeIndex<NamespacedName>,
}

/// What a lookup asks for. It reads no object of another scope.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Scope {
    Namespace(Arc<str>),
    Target(TargetKey),
}

impl Telemetries {
    pub(crate) fn objects(&self) -> &Table<NamespacedName, Telemetry> {
        &self.objects
    }

    fn set(&mut self, name: &NamespacedName, after: Option<Telemetry>, work: &mut Work) {
        if let Some(before) = self.objects.get(name)
            && after
                .as_ref()
                .is_none_or(|after| after.created != before.created)
        {
            self.by_scope.set(&(before.created, name.clone()), [], work);
        }
        if let Some(after) = &after {
            let scopes = match &after.scope {
                TelemetryScope::All => vec![Scope::Namespace(name.namespace.clone())],
                TelemetryScope::Selected(_) => Vec::new(),
                TelemetryScope::Targets(_) => valid_keys(after.targets())
                    .cloned()
                    .map(Scope::Target)
                    .collect(),
            };
            self.by_scope
                .set(&(after.created, name.clone()), scopes, work);
        }
        self.gateway_scopes.set(
            name,
            &name.namespace,
            after.as_ref().and_then(selector_of),
            work,
        );
        self.objects.set(name, after, work);
    }

    fn oldest(&self, scope: &Scope) -> Option<&Telemetry> {
        let (_, name) = self.by_scope.get(scope).next()?;
        self.objects.get(name)
    }

    fn namespace_wide(&self, namespace: &str) -> Option<&Telemetry> {
        self.oldest(&Scope::Namespace(namespace.into()))
    }

    /// The oldest that selects the pods of an ingress gateway.
    fn selecting(&self, state: &State, gateway: &NamespacedName) -> Option<&Telemetry> {
        let selecting = selecting_gateway(state, &self.gateway_scopes, gateway)
            .filter_map(|name| self.objects.get_key_value(name));
        let (_, oldest) = selecting.min_by_key(|(name, config)| (config.created, *name))?;
        Some(oldest)
    }
}

fn selector_of(config: &Telemetry) -> Option<&Labels> {
    match &config.scope {
        TelemetryScope::Selected(labels) => Some(labels),
        TelemetryScope::All | TelemetryScope::Targets(_) => None,
    }
}

impl Component for Telemetries {
    const KINDS: &[Kind] = &[Kind::Telemetry];

    fn apply(&mut self, change: &mut Change<'_>) {
        let root = &change.settings.mesh.root_namespace;
        let after = change.parse(|object| telemetry::parse(object, root));

        self.set(change.name, after, change.work);
        change.work.ensure(TelemetryStatus(change.name.clone()));
        change
            .work
            .ensure(ConnectionLogs(change.name.namespace.clone()));
    }

    fn check(&self, state: &State, findings: &mut Findings) {
        let mut waypoints = HashMap::new();
        for (name, config) in self.objects.iter() {
            let namespace = &*name.namespace;
            let Some(tag) = config
                .namespace_tag()
                .filter(|_| namespace != state.root_namespace())
            else {
                continue;
            };
            if let Some(waypoint) = waypoints
                .entry(namespace)
                .or_insert_with(|| foreign_waypoint(state, namespace))
            {
                let reason = format!(
                    "sets {tag}, which has no effect at another namespace's waypoint, such as {waypoint}"
                );
                add_finding(
                    findings,
                    Code::NoEffect,
                    name.key(Kind::Telemetry),
                    Problem::new("spec.metrics", reason),
                );
            }
        }
    }
}

/// A waypoint of another namespace that serves a service of this one.
fn foreign_waypoint(state: &State, namespace: &str) -> Option<NamespacedName> {
    let workloads = &state.workloads;
    let services = workloads.services.objects().in_namespace(namespace);
    let entries = workloads.entries.objects().in_namespace(namespace);
    let mut parents = services
        .map(|(name, _)| ParentKey::Service(name.clone()))
        .chain(entries.map(|(name, _)| ParentKey::ServiceEntry(name.clone())));
    parents.find_map(|parent| {
        let (_, binding) = parent_service(state, &parent)?;
        let mut gateways = binding.gateways();
        gateways
            .find(|gateway| *gateway.namespace != *namespace)
            .cloned()
    })
}

/// The telemetry configuration of a service at a waypoint, or of the whole waypoint if `service` is `None`.
pub(crate) fn telemetry_for(
    state: &State,
    waypoint: &NamespacedName,
    service: Option<&TargetKey>,
) -> Option<wire::Telemetry> {
    let telemetries = &state.policy.telemetries;
    let namespaces = Vec::from_iter(policy_namespaces(state, &waypoint.namespace));
    let guest = match service {
        Some(TargetKey::Service(name) | TargetKey::ServiceEntry(name)) => {
            Some(&*name.namespace).filter(|namespace| !namespaces.contains(namespace))
        }
        _ => None,
    };
    let of_guest = guest.and_then(|namespace| telemetries.namespace_wide(namespace));
    let of_guest = of_guest.map(Telemetry::without_namespace_tags);
    let of_target = |target| telemetries.oldest(&Scope::Target(target));
    let of_service = service
        .cloned()
        .and_then(of_target)
        .map(|config| match guest {
            Some(_) => Cow::Owned(config.without_namespace_tags()),
            None => Cow::Borrowed(config),
        });
    let gateway = state.workloads.gateways.get(waypoint);
    let class = gateway.map(|gateway| TargetKey::GatewayClass(gateway.class.clone()));

    // From the broadest to the narrowest. Each level overrides those before it.
    let mut levels = Vec::from_iter(&state.mesh_defaults().telemetry);
    levels.extend(
        namespaces
            .iter()
            .filter_map(|namespace| telemetries.namespace_wide(namespace)),
    );
    levels.extend(&of_guest);
    if is_ingress(state, waypoint) {
        levels.extend(telemetries.selecting(state, waypoint));
    }
    levels.extend(class.and_then(of_target));
    levels.extend(of_target(TargetKey::Gateway(waypoint.clone())));
    levels.extend(of_service.as_deref());

    let side = if service.is_none() && is_ingress(state, waypoint) {
        TrafficMode::Client
    } else {
        TrafficMode::Server
    };
    telemetry::merge(&levels, side, |name| telemetry_sink(state, name))
}

/// Resolves a telemetry provider of the mesh configuration by name.
pub(crate) fn telemetry_sink(state: &State, name: &str) -> Result<Sink, String> {
    let format = state.mesh_defaults().log_format.as_ref();
    telemetry::lookup_sink(name, format, |name| {
        let mut providers = state.mesh_config().providers.iter();
        let provider = providers.find(|provider| provider.name == name)?;
        Some(match &provider.kind {
            Ok(ProviderKind::Other {
                key,
                backend,
                settings,
            }) => {
                let collector = backend.as_ref().map(|backend| wire::Collector {
                    namespace: match &*backend.namespace {
                        "" => provider_namespace(state, &backend.hostname, state.root_namespace()),
                        namespace => namespace.to_owned(),
                    },
                    hostname: backend.hostname.clone(),
                    port: backend.port.into(),
                    ..wire::Collector::default()
                });

                let environment = state.settings.environment.as_ref();
                telemetry::parse_provider(key, collector, settings, environment)
            }
            Ok(ProviderKind::Authorizer(_)) => Err("is an ext_authz provider".to_owned()),
            Ok(ProviderKind::RateLimit(_)) => Err("is a rate limit server".to_owned()),
            Err(reason) => Err(reason.clone()),
        })
    })
}

/// The ztunnel access log configuration for the pods of a namespace.
#[derive(Debug, PartialEq, Eq, Hash)]
struct ConnectionLogs(Arc<str>);

impl Derivation for ConnectionLogs {
    type Stored = ();

    fn derive(&self, state: &State) -> Option<Derived> {
        let namespace = &*self.0;
        let telemetries = &state.policy.telemetries;
        telemetries.objects.in_namespace(namespace).next()?;

        let levels = policy_namespaces(state, namespace)
            .filter_map(|namespace| telemetries.namespace_wide(namespace));
        let levels = Vec::from_iter(levels);
        let is_mesh_wide = namespace == state.root_namespace();
        let logs = telemetry::connection_logs(namespace, is_mesh_wide, &levels, &|name: &str| {
            ztunnel_sink(state, name, namespace)
        });
        Some(Derived::from_resources(logs.map(|logs| {
            Resource::shared(ResourceType::ConnectionLogs, namespace, &logs)
        })))
    }
}

/// Like [`telemetry_sink`]. ztunnel originates no TLS, and must send neither credentials nor what needs TLS in plaintext.
fn ztunnel_sink(state: &State, name: &str, namespace: &str) -> Result<Sink, String> {
    let mut sink = telemetry_sink(state, name)?;
    if let Some(collector) = sink.collector_mut() {
        if needs_tls(state, collector, namespace) {
            return Err(ZTUNNEL_HAS_NO_TLS.to_owned());
        }
        collector.headers.clear();
    }
    Ok(sink)
}

/// Why ztunnel does not use a provider as it is written.
fn ztunnel_difference(state: &State, name: &str, namespace: &str) -> Option<&'static str> {
    let mut sink = telemetry_sink(state, name).ok()?;
    let collector = sink.collector_mut()?;
    if needs_tls(state, collector, namespace) {
        return Some(ZTUNNEL_HAS_NO_TLS);
    }
    let reason = "has headers, which ztunnel leaves out because it sends its logs in plaintext";
    (!collector.headers.is_empty()).then_some(reason)
}

const ZTUNNEL_HAS_NO_TLS: &str =
    "needs TLS, which only waypoints and gateways originate, so it gets no logs of ztunnel";

#[derive(Debug, PartialEq, Eq, Hash)]
struct TelemetryStatus(NamespacedName);

impl Derivation for TelemetryStatus {
    type Stored = ();

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::Telemetry))
    }

    fn derive(&self, state: &State) -> Option<Derived> {
        let config = state.policy.telemetries.objects.get(&self.0)?;
        let mut problems = config.provider_problems(|name| telemetry_sink(state, name));
        if matches!(config.scope, TelemetryScope::All) {
            let namespace = &self.0.namespace;
            problems.extend(
                config.log_provider_problems(|name| ztunnel_difference(state, name, namespace)),
            );
        }
        let message = join_problems(config.problems.iter().chain(&problems));

        let condition = match (&config.scope, message) {
            (TelemetryScope::Targets(targets), message) => {
                waypoint_accepted(&resolve_targets(state, targets), message.as_deref(), None)
            }
            (TelemetryScope::Selected(labels), message) => {
                let scope = WorkloadScope::Selected(labels.clone());
                gateway_accepted(state, &self.0, Some(&scope), message.as_deref()).or_else(|| {
                    let problem = Problem::new("spec.selector", SELECTS_WORKLOADS);
                    let parts: Vec<_> = iter::once(problem.to_string()).chain(message).collect();
                    problems.push(problem);
                    Some(status::waypoint_accepted(
                        Verdict::False,
                        "UnsupportedValue",
                        parts.join("; "),
                    ))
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
                APPLIES_IN_SCOPE.to_owned(),
            )),
        };

        Some(Derived {
            problems,
            ..Derived::from_conditions(condition)
        })
    }
}

const SELECTS_WORKLOADS: &str =
    "selects workloads and has no effect: use targetRefs to select waypoints";
const APPLIES_IN_SCOPE: &str =
    "applies to the waypoints in its scope, and to connections to or from the pods in its scope";
