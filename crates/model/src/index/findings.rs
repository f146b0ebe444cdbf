// SPDX-License-Identifier: Apache-2.0
//! Misconfigurations by object, for `/debug/problems` and `ambient analyze`, and the traffic that each affects.
//!
//! They combine field problems, negative conditions and each component's checks, and are computed on demand.

mod conditions;
mod conflicts;
mod gateway_paths;
mod membership;
mod objects;
mod ports;
mod rules;
pub(crate) mod takeovers;

use std::collections::BTreeMap;

use kinds::{Kind, ObjectKey};

pub(super) use self::objects::ObjectChecks;
use super::policy::targets::{selects_any, service_of_target};
use super::routes::route::find_route;
use super::state::State;
use super::workloads::hosts::hostnames_of;
use crate::finding::{Code, Finding};
use crate::input::istio::selector::WorkloadScope;
use crate::input::istio::target_refs::{Target, valid_keys};
use crate::input::istio::wasm_plugin::PluginId;
use crate::input::route::{Host, ParentKey, Route, RouteId, Rules};
use crate::object::{Labels, NamespacedName, Problem};
use crate::status::Condition;

/// The findings of each object that has any.
pub type Findings = BTreeMap<ObjectKey, Vec<Finding>>;

/// The traffic that an object applies to.
#[derive(Debug, Default, serde::Serialize)]
pub struct AffectedTraffic {
    /// Traffic to the services with these host names.
    pub hosts: Vec<String>,
    /// Traffic to any service or pod of the object's namespace.
    pub namespace: bool,
    /// Traffic from any pod of the object's namespace.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub clients: bool,
}

impl AffectedTraffic {
    const NAMESPACE: Self = Self {
        hosts: Vec::new(),
        namespace: true,
        clients: false,
    };

    fn to_hosts(hosts: impl IntoIterator<Item = Host>) -> Self {
        Self {
            hosts: hosts.into_iter().map(|host| host.to_string()).collect(),
            ..Self::default()
        }
    }

    fn everything() -> Self {
        Self::to_hosts([Host::from("*")])
    }

    fn to_targets(state: &State, targets: &[Target]) -> Self {
        let services: Vec<_> = valid_keys(targets).filter_map(service_of_target).collect();
        Self {
            namespace: targets.is_empty() || services.len() < targets.len(),
            ..Self::to_hosts(
                services
                    .iter()
                    .flat_map(|service| hostnames_of(state, service)),
            )
        }
    }
}

pub(crate) fn add_finding(
    findings: &mut Findings,
    code: Code,
    object: ObjectKey,
    problem: Problem,
) {
    findings.entry(object).or_default().push(code.of(problem));
}

/// Adds the policy rules that cannot work.
pub(super) fn check_rules(state: &State, findings: &mut Findings) {
    rules::check(state, findings);
    gateway_paths::check(state, findings);
}

/// Adds all checks that compare objects of several areas.
pub(super) fn check_across_areas(state: &State, findings: &mut Findings) {
    check_rules(state, findings);
    conflicts::check(state, findings);
    membership::check(state, findings);
    ports::check(state, findings);
    takeovers::check(state, findings);
}

/// Adds the negative conditions, unless they repeat a finding.
pub(crate) fn add_conditions<'c>(
    findings: &mut Findings,
    object: &ObjectKey,
    conditions: impl Iterator<Item = &'c Condition>,
) {
    let mut negative = conditions
        .filter(|condition| condition.is_negative())
        .peekable();
    if negative.peek().is_some() {
        conditions::add(findings.entry(object.clone()).or_default(), negative);
    }
}

/// The problem of a selector that matches nothing.
pub(crate) fn unmatched_selector(field: &str, selector: &Labels) -> Problem {
    let pairs: Vec<_> = selector
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    Problem::new(field, format!("no pod has the labels {}", pairs.join(",")))
}

/// An object of an unlisted kind may affect its whole namespace.
pub(crate) fn affected_traffic(state: &State, object: &ObjectKey) -> AffectedTraffic {
    let namespace = object.namespace.as_deref().unwrap_or(&object.name);
    let name = NamespacedName::new(namespace, object.name.as_str());
    let to_service = |service| AffectedTraffic::to_hosts(hostnames_of(state, &service));

    if let Some(route) = find_route(
        state,
        &RouteId {
            kind: object.kind,
            name: name.clone(),
        },
    ) {
        let of_parents = route
            .parents
            .iter()
            .flat_map(|parent| hostnames_of(state, &parent.object));
        let mut affected = AffectedTraffic::to_hosts(of_parents.chain(route.hosts.iter().cloned()));
        affected.hosts.extend(hosts_at_gateways(
            state,
            &RouteId {
                kind: object.kind,
                name,
            },
            route,
        ));
        return affected;
    }

    let affected = match object.kind {
        Kind::Pod | Kind::WorkloadEntry | Kind::ExternalWorkload => {
            Some(AffectedTraffic::default())
        }
        Kind::Service => Some(to_service(ParentKey::Service(name))),
        // Also the hosts that it has lost to another entry.
        Kind::ServiceEntry => {
            let entry = state.workloads.entries.objects().get(&name);
            entry.map(|entry| AffectedTraffic::to_hosts(entry.hosts.iter().cloned()))
        }
        // The mesh configuration.
        Kind::ConfigMap => Some(AffectedTraffic::everything()),
        Kind::Sidecar | Kind::PeerAuthentication if namespace == state.root_namespace() => {
            Some(AffectedTraffic::everything())
        }
        Kind::Sidecar => Some(AffectedTraffic {
            clients: true,
            ..AffectedTraffic::NAMESPACE
        }),
        Kind::DestinationRule => {
            let rule = state.routes.destination_rules.get(&name);
            rule.map(|rule| AffectedTraffic::to_hosts(rule.host.clone()))
        }
        Kind::BackendTLSPolicy => state.routes.tls_policies.get(&name).map(|policy| {
            AffectedTraffic::to_hosts(
                policy
                    .target_keys()
                    .flat_map(|key| hostnames_of(state, key)),
            )
        }),
        Kind::AuthorizationPolicy => {
            state
                .policy
                .authorizations
                .get(&name)
                .map(|policy| match &policy.scope {
                    WorkloadScope::Selected(labels) if selects_any(state, namespace, labels) => {
                        AffectedTraffic::default()
                    }
                    WorkloadScope::Selected(_) => AffectedTraffic::NAMESPACE,
                    WorkloadScope::All
                        if policy.targets.is_empty() && namespace == state.root_namespace() =>
                    {
                        AffectedTraffic::everything()
                    }
                    WorkloadScope::All => AffectedTraffic::to_targets(state, &policy.targets),
                })
        }
        Kind::RequestAuthentication => {
            let policy = state.policy.authentications.get(&name);
            policy.map(|policy| AffectedTraffic::to_targets(state, &policy.targets))
        }
        kind @ (Kind::WasmPlugin | Kind::TrafficExtension) => {
            let plugin = state.plugins.objects.get(&PluginId { name, kind });
            plugin.map(|plugin| AffectedTraffic::to_targets(state, &plugin.targets))
        }
        _ => None,
    };
    affected.unwrap_or(AffectedTraffic::NAMESPACE)
}

fn hosts_at_gateways(state: &State, id: &RouteId, route: &Route) -> Vec<String> {
    if let Rules::VirtualService(rules) = &route.rules {
        return rules
            .gateway_hosts
            .iter()
            .filter(|host| &***host != "*")
            .map(ToString::to_string)
            .collect();
    }
    let attachment = state.ingress.routes.attachments().get(id);
    attachment
        .and_then(|attachment| attachment.hostnames.clone().ok())
        .unwrap_or_default()
}
