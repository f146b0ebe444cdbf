// SPDX-License-Identifier: Apache-2.0
//! Misconfigurations of ingress gateways that no condition reports: a server that clients cannot use, and a DENY rule
//! for HTTP that also denies TCP connections.

use std::collections::BTreeSet;

use kinds::Kind;
use proto::waypoint as wire;
use proto::waypoint::listener::Kind as Protocol;

use crate::index::{Findings, Index};
use crate::input::istio::target_refs::{Target, TargetKey};
use crate::input::kubernetes::service::TargetPort;
use crate::object::{NamespacedName, Problem};

impl Index {
    pub(in crate::index) fn check_gateway_workloads(&self, findings: &mut Findings) {
        let store = &self.store.istio_ingress;
        for (gateway, workload) in &store.workloads {
            self.check_deny_rules(gateway, findings);
            let exposed = self.exposed_ports(gateway);
            for (name, servers) in &workload.listeners.objects {
                for server in servers {
                    let listeners = || workload.listeners.of(server);
                    let port = listeners().next().map(|listener| listener.target_port);
                    let port = port.filter(|port| !exposed.is_empty() && !exposed.contains(port));
                    let port = port.map(|port| format!("no Service exposes port {port}"));
                    let hosts =
                        listeners().filter_map(|listener| self.uncovered_hostname(listener));
                    for reason in port.into_iter().chain(hosts) {
                        let field = format!("spec.servers[{}]", server.index);
                        let problems = findings.entry(name.key(Kind::IstioGateway)).or_default();
                        problems.push(Problem::new(field, format!("at {gateway}: {reason}")));
                    }
                }
            }
        }
    }

    /// The pod ports that Services target. Empty for a Gateway API Gateway, whose Service follows its listeners.
    fn exposed_ports(&self, gateway: &NamespacedName) -> BTreeSet<u32> {
        let mut ports = BTreeSet::new();
        let ns = self.store.objects_in(&gateway.namespace);
        let Some(ns) = ns.filter(|_| self.is_workload_gateway(gateway)) else {
            return ports;
        };
        let names = self.store.istio_ingress.pods.get(gateway).into_iter();
        for pod in names.flatten().filter_map(|name| ns.pods.get(name)) {
            let services = ns.services_selecting(&pod.labels);
            let entries = services.flat_map(|(_, service)| &service.ports);
            let targets = entries.filter_map(|entry| match &entry.target {
                TargetPort::Number(number) => Some(*number),
                TargetPort::Named(name) => pod.port(name),
            });
            ports.extend(targets.map(u32::from));
        }
        ports
    }

    fn check_deny_rules(&self, gateway: &NamespacedName, findings: &mut Findings) {
        let class = self.store.gateway(gateway).map(|(found, _)| &found.class);
        let names_gateway = |target: &Target| match &target.key {
            Ok(TargetKey::Gateway(name)) => name == gateway,
            Ok(TargetKey::GatewayClass(name)) => Some(name) == class,
            _ => false,
        };
        let namespaces = self.policy_namespaces(gateway);
        let policies = namespaces.flat_map(|(_, ns)| ns.policies.values());
        let applied =
            policies.filter_map(|policy| match policy.targets.iter().any(names_gateway) {
                true => policy.for_waypoints.as_ref(),
                false if self.is_in_scope(Some(&policy.scope), gateway) => {
                    policy.for_gateways.as_ref()
                }
                false => None,
            });
        let denies =
            |policy: &&wire::Policy| policy.action() == wire::PolicyAction::Deny && !policy.dry_run;
        for policy in applied.filter(denies) {
            for rule in &policy.rules {
                let listeners = self.served_listeners(gateway).iter();
                let mut listeners = listeners.filter(|listener| {
                    !matches!(listener.kind(), Protocol::Http | Protocol::Https)
                });
                let Some(listener) =
                    listeners.find(|listener| loses_http_conditions(rule, listener))
                else {
                    continue;
                };
                let reason = format!(
                    "its HTTP fields are ignored for TCP and TLS connections, so it also denies those to listener {} of \
                     {gateway}; limit the rule to the HTTP ports with to.operation.ports",
                    listener.name
                );
                let name = NamespacedName::new(policy.namespace.as_str(), policy.name.as_str());
                let problems = findings
                    .entry(name.key(Kind::AuthorizationPolicy))
                    .or_default();
                problems.push(Problem::new(format!("spec.rules[{}]", rule.index), reason));
            }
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
