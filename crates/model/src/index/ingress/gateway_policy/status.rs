// SPDX-License-Identifier: Apache-2.0
//! The status of a GatewayPolicy: whether a gateway serves its targets, and whether all its settings apply there.

use kinds::{Kind, ObjectKey};

use super::TOO_MANY;
use crate::index::derived::Derived;
use crate::index::engine::Derivation;
use crate::index::ingress::gateway::is_ingress;
use crate::index::ingress::istio_routes::bound_rules;
use crate::index::ingress::workload::workload_gateway;
use crate::index::routes::route::find_route;
use crate::index::state::State;
use crate::input::gateway_api::listener::Listener;
use crate::input::gateway_policy::{GatewayPolicy, Target, restricts_addresses};
use crate::input::route::RouteId;
use crate::object::{NamespacedName, Problem};
use crate::status::{GATEWAY_ACCEPTED, Verdict, condition, summarize};

#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct PolicyStatus(pub(super) NamespacedName);

impl Derivation for PolicyStatus {
    type Stored = ();

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::GatewayPolicy))
    }

    fn derive(&self, state: &State) -> Option<Derived> {
        let policy = state.ingress.gateway_policies.objects.get(&self.0)?;
        let mut problems = Vec::new();
        let mut is_attached = false;
        for target in policy
            .targets
            .iter()
            .filter(|target| !target.name.is_empty())
        {
            let Some(kind) = target.kind else {
                continue;
            };
            let name = NamespacedName::new(self.0.namespace.clone(), &*target.name);
            if state.ingress.gateway_policies.naming(&name).is_err() {
                let reason = format!(
                    "{}; all clients of {name} are refused",
                    TOO_MANY.message.invalid
                );
                problems.push(Problem::new(&target.field, reason));
            }
            match check_target(state, kind, &name, target.section.as_deref()) {
                Ok(()) => {
                    is_attached = true;
                    problems.extend(unapplied_settings(state, policy, target, &name));
                }
                Err(reason) => problems.push(Problem::new(
                    &target.field,
                    format!("{kind} {name} {reason}"),
                )),
            }
        }
        if is_attached {
            problems.extend(check_revocation_lists(state, policy));
        }

        let all: Vec<_> = policy.problems.iter().chain(&problems).collect();
        let (verdict, reason, message) = if !policy.message.invalid.is_empty() {
            let message = format!(
                "{}; all clients of its targets are refused",
                policy.message.invalid
            );
            (Verdict::False, "Invalid", message)
        } else if !is_attached {
            (Verdict::False, "TargetNotFound", summarize(&all))
        } else if all.is_empty() {
            (Verdict::True, "Accepted", String::new())
        } else {
            (Verdict::True, "PartiallyInvalid", summarize(&all))
        };
        Some(Derived {
            problems,
            ..Derived::from_conditions([condition(GATEWAY_ACCEPTED, verdict, reason, message)])
        })
    }
}

/// Why no gateway serves a target.
fn check_target(
    state: &State,
    kind: Kind,
    name: &NamespacedName,
    section: Option<&str>,
) -> Result<(), String> {
    const NOT_SERVED: &str = "does not exist, or no ingress gateway serves it";
    let ingress = &state.ingress;
    let listener_names = |listeners: &[Listener]| {
        listeners
            .iter()
            .map(|listener| listener.name.clone())
            .collect()
    };

    let sections: Option<Vec<String>> = match kind {
        Kind::Gateway => {
            let gateway = ingress
                .gateways
                .objects()
                .get(name)
                .filter(|_| is_ingress(state, name));
            gateway.map(|gateway| listener_names(&gateway.listeners))
        }
        Kind::ListenerSet => {
            let set = ingress
                .gateways
                .sets()
                .get(name)
                .filter(|set| is_ingress(state, &set.gateway));
            set.map(|set| listener_names(&set.listeners))
        }
        Kind::Deployment => {
            let mut gateways = ingress.gateways.objects().in_namespace(&name.namespace);
            let is_gateway = is_ingress(state, &workload_gateway(name))
                || gateways.any(|(gateway, spec)| {
                    spec.deployment == *name.name && is_ingress(state, gateway)
                });
            is_gateway.then(Vec::new)
        }
        Kind::VirtualService => state.routes.virtual_services.gateway_rule_names(name),
        Kind::IstioGateway => ingress
            .workloads
            .configured_by(name)
            .next()
            .map(|_| Vec::new()),
        _ => {
            let id = RouteId {
                kind,
                name: name.clone(),
            };
            let route = find_route(state, &id)
                .filter(|_| kind == Kind::Ingress || ingress.routes.is_served(&id));
            route.map(|route| {
                route
                    .http_rules()
                    .map(|rule| rule.message.name.clone())
                    .collect()
            })
        }
    };

    let sections = sections.ok_or(NOT_SERVED)?;
    match section {
        Some(section) if !sections.iter().any(|name| name == section) => {
            Err(format!("has no listener or rule named {section:?}"))
        }
        _ => Ok(()),
    }
}

/// The settings that have no effect on a target, or on a part of it.
fn unapplied_settings(
    state: &State,
    policy: &GatewayPolicy,
    target: &Target,
    name: &NamespacedName,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    match target.kind {
        Some(Kind::Gateway | Kind::ListenerSet | Kind::Deployment) | None => {}
        Some(Kind::IstioGateway) => {
            for (gateway, workload) in state.ingress.workloads.configured_by(name) {
                let plan = &workload.listeners;
                let mut servers = plan.objects.get(name).into_iter().flatten();
                if let Some(server) = servers
                    .find(|server| plan.controlled_by(server).count() < server.listeners.len())
                {
                    let reason = format!(
                        "at {gateway}, server {} shares a listener with an older object of another namespace, so the policy applies only to its HTTP routes",
                        server.index
                    );
                    problems.push(Problem::new(&target.field, reason));
                }
            }
        }
        Some(kind) => {
            let reason = format!(
                "has no effect on {kind} {name}: it applies before routing, so it needs a gateway or a listener as its target"
            );
            for (field, is_set) in [
                ("spec.requestId", policy.message.keep_request_id.is_some()),
                ("spec.clientCertificates", !policy.crl_secrets.is_empty()),
            ] {
                problems.extend(is_set.then(|| Problem::new(field, &reason)));
            }

            let id = RouteId {
                kind,
                name: name.clone(),
            };
            let route = find_route(state, &id);
            if route
                .and_then(bound_rules)
                .is_some_and(|rules| !(rules.tls.is_empty() && rules.tcp.is_empty()))
            {
                let effect = if restricts_addresses(&policy.message) && target.section.is_none() {
                    "refuses all connections of"
                } else {
                    "has no effect on"
                };
                let reason =
                    format!("{effect} the tls and tcp rules of {kind} {name}; target its Gateway");
                problems.push(Problem::new(&target.field, reason));
            }
        }
    }
    problems
}

/// A Secret is read only if a listener that asks for client certificates needs it.
fn check_revocation_lists(state: &State, policy: &GatewayPolicy) -> Vec<Problem> {
    const FIELD: &str = "spec.clientCertificates.crlSecrets";
    let check = |secret: &NamespacedName| {
        let mut references = state.ingress.gateways.references();
        if !references.any(|referenced| referenced.secrets.contains(secret)) {
            return Some(Problem::new(
                FIELD,
                "has no effect: no listener of its targets validates client certificates with a CA of its own",
            ));
        }
        let error = state.ingress.secrets.revocation_lists(secret).err()?;
        Some(Problem::new(
            FIELD,
            format!("{error}; no client certificate is valid"),
        ))
    };
    let mut problems: Vec<_> = policy.crl_secrets.iter().filter_map(check).collect();
    problems.dedup();
    problems
}
