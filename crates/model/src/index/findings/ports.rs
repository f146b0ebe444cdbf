// SPDX-License-Identifier: Apache-2.0
//! The declared protocols of the Services that a waypoint serves.

use kinds::Kind;
use proto::waypoint::Protocol;

use super::{Findings, add_finding};
use crate::finding::Code;
use crate::index::state::State;
use crate::index::workloads::binding::waypoint_of;
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::service::{ServicePort, TargetPort};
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

pub(super) fn check(state: &State, findings: &mut Findings) {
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
