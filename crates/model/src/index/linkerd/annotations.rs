// SPDX-License-Identifier: Apache-2.0
//! Checks Linkerd's annotations on workloads, Services and namespaces, and finds sidecars behind a waypoint.

use kinds::linkerd::PortSet;
use kinds::linkerd::annotations::{Annotations, OPAQUE_PORTS};
use kinds::{Kind, Object};
use proto::waypoint::Protocol;

use super::workload::with_opaque_ports;
use crate::finding::Code;
use crate::index::findings::{Findings, add_finding};
use crate::index::state::{Change, Component, State};
use crate::index::workloads::binding::waypoints_of;
use crate::input::kubernetes::pod::{Pod, PodPhase};
use crate::input::kubernetes::service::{self, Service, TargetPort};
use crate::input::linkerd::workload;
use crate::object::{NamespacedName, Problem};

/// Stores nothing: each annotation is kept with its object.
#[derive(Debug, Default)]
pub(crate) struct AnnotationChecks;

impl Component for AnnotationChecks {
    const KINDS: &[Kind] = &[
        Kind::Pod,
        Kind::Service,
        Kind::Namespace,
        Kind::ExternalWorkload,
    ];

    fn apply(&mut self, change: &mut Change<'_>) {
        let Some(object) = change.object else {
            return;
        };
        let annotations = Annotations::of(object.metadata());
        let check =
            |port_named: &dyn Fn(&str) -> Option<u16>| workload::check(&annotations, port_named);

        change.problems.extend(match object {
            Object::Pod(pod) => check(&|port| kinds::linkerd::named_port(pod, port)),
            Object::Service(object) => {
                let parsed = service::parse(object);
                check(&|port| parsed.as_ref()?.value.port_named(port))
            }
            // Each pod resolves the names, so any entry that starts with a letter may be valid.
            Object::Namespace(_) => check(&|port| {
                port.starts_with(|c: char| c.is_ascii_lowercase())
                    .then_some(1)
            }),
            _ => check(&|_| None),
        });
    }

    fn check(&self, state: &State, findings: &mut Findings) {
        for (name, service) in state.workloads.services.objects().iter() {
            check_opaque_ports(state, name, service, findings);
        }

        // Such a pod has no ztunnel that would report or refuse a bypass.
        for (name, pod) in running_sidecars(state) {
            if let Some(waypoint) = waypoints_of(state, name, pod).first() {
                let reason = format!(
                    "until this pod has no Linkerd sidecar, a call to its address bypasses the waypoint {waypoint}, \
                     and only Linkerd's policies apply to it"
                );
                add_finding(
                    findings,
                    Code::Unprotected,
                    name.key(Kind::Pod),
                    Problem::new("spec", reason),
                );
            }
        }
    }
}

pub(crate) fn running_sidecars(state: &State) -> impl Iterator<Item = (&NamespacedName, &Pod)> {
    let pods = state.workloads.pods.objects().iter();
    pods.filter(|(_, pod)| pod.sidecar().is_some() && pod.phase == PodPhase::Active)
}

/// Reports the ports that a pod's annotation makes opaque, but that are parsed for its Service.
fn check_opaque_ports(
    state: &State,
    name: &NamespacedName,
    service: &Service,
    findings: &mut Findings,
) {
    let pods = state
        .workloads
        .pods
        .selected(&name.namespace, &service.selector);
    let ports = with_opaque_ports(state, &name.namespace, service);

    for port in ports
        .iter()
        .filter(|port| port.waypoint_protocol == Some(Protocol::Detect))
    {
        if let Some((_, pod)) = pods.iter().find(|(_, pod)| is_opaque(pod, &port.target)) {
            let reason = format!(
                "lacks port {}, which the pods of {} list as opaque: a waypoint still detects its protocol",
                port.port, pod.workload_name
            );
            let problem = Problem::new(format!("metadata.annotations[{OPAQUE_PORTS:?}]"), reason);
            add_finding(findings, Code::NoEffect, name.key(Kind::Service), problem);
        }
    }
}

fn is_opaque(pod: &Pod, target: &TargetPort) -> bool {
    let target = match target {
        TargetPort::Number(number) => Some(*number),
        TargetPort::Named(name) => pod.port(name),
    };
    let listed = pod.linkerd_annotations().get(OPAQUE_PORTS).zip(target);
    listed.is_some_and(|(list, target)| {
        PortSet::parse(list, &|name| pod.port(name))
            .0
            .contains(target)
    })
}
