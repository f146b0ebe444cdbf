// SPDX-License-Identifier: Apache-2.0
//! Misconfigurations of ingress that no condition reports: missing parents, certificates for another host, servers that
//! clients cannot use, and DENY rules for HTTP that also deny TCP connections.

use std::collections::{BTreeSet, HashMap};

use kinds::Kind;
use proto::waypoint as wire;
use proto::waypoint::listener::Kind as Protocol;

use super::listeners::Owner;
use super::policies::authorizations_in_scope;
use super::references::uncovered_hostname;
use super::workload::GatewayWorkload;
use crate::finding::Code;
use crate::index::findings::{Findings, add_finding};
use crate::index::mesh_config::discovers;
use crate::index::state::State;
use crate::input::gateway_api::listener::Listener;
use crate::input::istio::target_refs::TargetKey;
use crate::input::kubernetes::service::TargetPort;
use crate::object::{NamespacedName, Problem};

/// A missing parent has no controller, so the Gateway API allows no status for it.
pub(crate) fn check_parents(state: &State, findings: &mut Findings) {
    let all = &state.ingress.gateways;
    if !state.settings.serves_ingress {
        return;
    }
    let gateways = all.objects().keys().map(|name| (Kind::Gateway, name));
    let sets = all.sets().keys().map(|name| (Kind::ListenerSet, name));
    let mut namespaces: HashMap<(Kind, &str), Vec<&str>> = HashMap::new();
    for (kind, name) in gateways.chain(sets) {
        let same_name = namespaces.entry((kind, &name.name)).or_default();
        same_name.push(&name.namespace);
    }

    let missing = |kind, parent: &NamespacedName| {
        let existing = namespaces.get(&(kind, &*parent.name));
        let existing = existing.map_or(&[][..], Vec::as_slice);
        if existing.contains(&&*parent.namespace) || !discovers(state, &parent.namespace) {
            return None;
        }
        let hint = existing.first().map(|namespace| {
            format!(
                "; for {namespace}/{}, set namespace: {namespace}",
                parent.name
            )
        });
        Some(format!(
            "there is no {kind} {parent}{}",
            hint.unwrap_or_default()
        ))
    };

    for (id, attachment) in state.ingress.routes.attachments().iter() {
        for parent in &attachment.parents {
            if let Some(reason) = missing(parent.kind, &parent.name) {
                add_finding(
                    findings,
                    Code::UnresolvedReference,
                    id.name.key(id.kind),
                    Problem::new("spec.parentRefs", reason),
                );
            }
        }
    }
    for (name, set) in all.sets().iter() {
        if let Some(reason) = missing(Kind::Gateway, &set.gateway) {
            add_finding(
                findings,
                Code::UnresolvedReference,
                name.key(Kind::ListenerSet),
                Problem::new("spec.parentRef", reason),
            );
        }
    }
}

/// Why clients refuse a listener's certificate. Findings are not stored, so this one may read the clock.
fn certificate_problem(state: &State, listener: &wire::Listener) -> Option<String> {
    let expired = listener
        .tls
        .as_ref()?
        .certificates
        .iter()
        .find_map(|secret| {
            let (namespace, name) = secret.split_once('/')?;
            let end = state
                .ingress
                .secrets
                .key_pair(&NamespacedName::new(namespace, name))
                .ok()?
                .not_after;
            (end < x509_parser::time::ASN1Time::now())
                .then(|| format!("the certificate in Secret {secret} expired on {end}"))
        });
    expired.or_else(|| uncovered_hostname(state, listener))
}

/// Reports the listeners of Gateways and ListenerSets whose certificates have expired or are for other hosts.
pub(crate) fn check_certificate_names(state: &State, findings: &mut Findings) {
    let mut check = |gateway, owner: Owner<'_>, listeners: &[Listener]| {
        for (position, listener) in listeners.iter().enumerate() {
            let name = owner.listener_name(listener);
            let mut served = state.ingress.gateways.served_listeners(gateway).iter();
            let served = served.find(|served| served.name == name);
            if let Some(reason) = served.and_then(|served| certificate_problem(state, served)) {
                let field = format!("spec.listeners[{position}].tls.certificateRefs");
                add_finding(
                    findings,
                    Code::WrongCertificate,
                    owner.name.key(owner.kind),
                    Problem::new(field, reason),
                );
            }
        }
    };

    for (name, gateway) in state.ingress.gateways.objects().iter() {
        let kind = Kind::Gateway;
        check(name, Owner { kind, name }, &gateway.listeners);
    }
    for (name, set) in state.ingress.gateways.sets().iter() {
        let kind = Kind::ListenerSet;
        check(&set.gateway, Owner { kind, name }, &set.listeners);
    }
}

/// Reports the servers of Istio Gateways whose port is not exposed, or whose certificate is for other hosts.
pub(crate) fn check_servers(
    state: &State,
    gateway: &NamespacedName,
    workload: &GatewayWorkload,
    findings: &mut Findings,
) {
    let exposed = exposed_ports(state, gateway);

    for (name, servers) in &workload.listeners.objects {
        for server in servers {
            let mut reasons = Vec::new();
            if let Some(listener) = workload.listeners.of(server).next()
                && !exposed.is_empty()
                && !exposed.contains(&listener.target_port)
            {
                reasons.push((
                    Code::UnknownPort,
                    format!("no Service exposes port {}", listener.target_port),
                ));
            }
            reasons.extend(workload.listeners.of(server).filter_map(|listener| {
                Some((
                    Code::WrongCertificate,
                    certificate_problem(state, listener)?,
                ))
            }));

            for (code, reason) in reasons {
                let problem = Problem::new(
                    format!("spec.servers[{}]", server.index),
                    format!("at {gateway}: {reason}"),
                );
                add_finding(findings, code, name.key(Kind::IstioGateway), problem);
            }
        }
    }
}

/// The pod ports that Services target. Empty for a Gateway API Gateway, whose Service follows its listeners.
fn exposed_ports(state: &State, gateway: &NamespacedName) -> BTreeSet<u32> {
    let mut ports = BTreeSet::new();
    if !state.ingress.workloads.has_no_object(gateway) {
        return ports;
    }

    let workloads = &state.workloads;
    let pods = state.ingress.workloads.pods_of(gateway);
    for pod in pods.filter_map(|name| workloads.pods.get(name)) {
        let services = workloads
            .services
            .selecting(&gateway.namespace, &pod.labels);
        let entries = services.flat_map(|(_, service)| &service.ports);
        let targets = entries.filter_map(|entry| match &entry.target {
            TargetPort::Number(number) => Some(*number),
            TargetPort::Named(name) => pod.port(name),
        });
        ports.extend(targets.map(u32::from));
    }
    ports
}

/// Reports the DENY rules for HTTP that also deny the connections to a TCP or TLS listener.
pub(crate) fn check_deny_rules(state: &State, gateway: &NamespacedName, findings: &mut Findings) {
    let class = state
        .workloads
        .gateways
        .get(gateway)
        .map(|found| &found.class);
    let mut targets = vec![TargetKey::Gateway(gateway.clone())];
    targets.extend(class.cloned().map(TargetKey::GatewayClass));
    let all = &state.policy.authorizations;
    let targeting =
        BTreeSet::from_iter(targets.iter().flat_map(|target| all.by_target.get(target)));
    let applied = targeting
        .into_iter()
        .filter_map(|name| all.get(name)?.for_waypoints.as_ref())
        .chain(authorizations_in_scope(state, gateway));

    let denies =
        |policy: &&wire::Policy| policy.action() == wire::PolicyAction::Deny && !policy.dry_run;
    for policy in applied.filter(denies) {
        for rule in &policy.rules {
            let listeners = state.ingress.gateways.served_listeners(gateway).iter();
            let mut listeners = listeners
                .filter(|listener| !matches!(listener.kind(), Protocol::Http | Protocol::Https));
            let Some(listener) = listeners.find(|listener| loses_http_conditions(rule, listener))
            else {
                continue;
            };

            let reason = format!(
                "its HTTP fields are ignored for TCP and TLS connections, so it also denies those to listener {} of \
                 {gateway}; limit the rule to the HTTP ports with to.operation.ports",
                listener.name
            );
            let name = NamespacedName::new(policy.namespace.as_str(), policy.name.as_str());
            add_finding(
                findings,
                Code::RuleTooBroad,
                name.key(Kind::AuthorizationPolicy),
                Problem::new(format!("spec.rules[{}]", rule.index), reason),
            );
        }
    }
}

/// Whether a rule has conditions on HTTP requests, and its ports do not exclude the listener.
fn loses_http_conditions(rule: &wire::PolicyRule, listener: &wire::Listener) -> bool {
    use wire::Attribute;
    let port = match listener.target_port {
        0 => listener.port,
        target => target,
    };
    let admits_port = |entry: &wire::PolicyMatch| {
        entry.conditions.iter().all(|condition| {
            condition.attribute() != Attribute::DestinationPort
                || condition.ports.contains(&port) != condition.negated
        })
    };
    let mut clauses = rule.clauses.iter();
    let entries = clauses.clone().flat_map(|clause| &clause.matches);
    let entries = entries.filter(|entry| admits_port(entry));
    let mut conditions = entries.flat_map(|entry| &entry.conditions);
    clauses.all(|clause| clause.matches.iter().any(admits_port))
        && conditions
            .any(|condition| (Attribute::Host..=Attribute::Claim).contains(&condition.attribute()))
}
