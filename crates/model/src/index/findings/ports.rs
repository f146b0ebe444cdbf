// SPDX-License-Identifier: Apache-2.0
//! The declared protocols of the Services that a waypoint serves, and the ports that routes leave open.

use std::collections::{BTreeMap, BTreeSet};

use kinds::Kind;
use proto::waypoint::Protocol;

use super::{Findings, add_finding};
use crate::finding::Code;
use crate::index::state::State;
use crate::index::workloads::binding::waypoint_of;
use crate::index::workloads::hosts::service_of_host;
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::service::{ServicePort, TargetPort};
use crate::input::route::Reference;
use crate::object::Problem;

const NOT_HTTP: [(u16, &str); 10] = [
    (25, "SMTP"),
    (1433, "SQL Server"),
    (1883, "MQTT"),
    (3306, "MySQL"),
    (4222, "NATS"),
    (5432, "PostgreSQL"),
    (5672, "AMQP"),
    (6379, "Redis"),
    (11211, "memcached"),
    (27017, "MongoDB"),
];

/// The pod's port that a Service's port leads to.
pub(super) fn at_pod(entry: &ServicePort, pod: &Pod) -> Option<u16> {
    match &entry.target {
        TargetPort::Number(number) => Some(*number),
        TargetPort::Named(name) => pod.port(name),
    }
}

/// A VirtualService's destination with several ports gets the one that the client has called.
fn check_destinations(state: &State, findings: &mut Findings) {
    let ports_of = |host: &str| {
        let service =
            service_of_host(state, host).and_then(|name| state.workloads.services.get(&name));
        BTreeSet::from_iter(
            service
                .iter()
                .flat_map(|service| &service.ports)
                .map(|entry| u32::from(entry.port)),
        )
    };
    for (id, route) in state.routes.virtual_services.objects().iter() {
        let listeners = state
            .ingress
            .routes
            .gateways_of(id)
            .flat_map(|gateway| state.ingress.gateways.served_listeners(gateway));
        let called = BTreeSet::from_iter(
            route
                .hosts
                .iter()
                .flat_map(|host| ports_of(host))
                .chain(listeners.map(|listener| listener.port)),
        );
        for (_, target) in route.targets() {
            if let Reference::Destination {
                host, port: None, ..
            } = &target.reference
                && let own = ports_of(host)
                && own.len() > 1
                && own.is_disjoint(&called)
                && let Some(port) = called.first()
            {
                let reason = format!(
                    "needs a port: {host} has several, but not the port {port} that clients call"
                );
                add_finding(
                    findings,
                    Code::UnresolvedReference,
                    id.name.key(id.kind),
                    Problem::new(&*target.field, reason),
                );
            }
        }
    }
}

fn check_tls_origination(state: &State, findings: &mut Findings) {
    let mut of_entries = BTreeMap::<_, Vec<&ServicePort>>::new();
    for (name, entry) in state.workloads.entries.objects().iter() {
        for host in &entry.hosts {
            of_entries
                .entry((&name.namespace, host))
                .or_default()
                .extend(&entry.ports);
        }
    }

    for (name, rule) in state.routes.destination_rules.objects().iter() {
        let Some(host) = &rule.host else { continue };
        let service =
            service_of_host(state, host).and_then(|name| state.workloads.services.get(&name));
        let ports = service.iter().flat_map(|service| &service.ports).chain(
            of_entries
                .get(&(&name.namespace, host))
                .into_iter()
                .flatten()
                .copied(),
        );
        for entry in ports.filter(|entry| rule.tls(entry.port, None).is_some()) {
            if let TargetPort::Number(target @ (80 | 8080)) = entry.target {
                let reason = format!(
                    "originates TLS for port {} of {host}, whose targetPort {target} usually serves plaintext",
                    entry.port
                );
                add_finding(
                    findings,
                    Code::WrongProtocol,
                    name.key(Kind::DestinationRule),
                    Problem::new("spec.trafficPolicy", reason),
                );
            }
        }
    }
}

pub(super) fn check(state: &State, findings: &mut Findings) {
    check_destinations(state, findings);
    check_tls_origination(state, findings);

    for (name, service) in state.workloads.services.objects().iter() {
        if waypoint_of(state, name, service).is_none() {
            continue;
        }
        for ServicePort {
            port,
            target,
            waypoint_protocol,
            ..
        } in &service.ports
        {
            let usual = NOT_HTTP
                .iter()
                .find(|(number, _)| number == port || *target == TargetPort::Number(*number));
            let (code, reason) = match (waypoint_protocol, usual) {
                (Some(Protocol::Detect), _) => (
                    Code::UndeclaredProtocol,
                    format!("port {port} declares no protocol"),
                ),
                (None | Some(Protocol::Tcp | Protocol::Tls), _) | (_, None) => continue,
                (_, Some((_, usual))) => (
                    Code::WrongProtocol,
                    format!(
                        "port {port} is declared as HTTP, so the waypoint refuses {usual} clients"
                    ),
                ),
            };
            add_finding(
                findings,
                code,
                name.key(Kind::Service),
                Problem::new("spec.ports", reason),
            );
        }
    }
}
