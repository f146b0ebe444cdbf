// SPDX-License-Identifier: Apache-2.0
//! The egress modes of a pod: the operator's for the mesh, and that of its namespace's label.

use kinds::linkerd::annotations::SKIP_OUTBOUND_PORTS;
use kinds::restriction::resembles;
use kinds::{Kind, ObjectKey};
use proto::workload as wire;
use proto::workload::egress::Mode;

use crate::finding::Code;
use crate::index::findings::{Findings, add_finding};
use crate::index::state::State;
use crate::input::kubernetes::pod::{Pod, PodPhase, Tunnel};
use crate::input::lints::label_field;
use crate::installation::egress_mode;
use crate::object::{Labels, NamespacedName, Problem};
use crate::wellknown::EGRESS;

fn mesh_mode(state: &State) -> Mode {
    state.settings.startup.installation.egress.mode
}

/// The label exists to restrict, so an invalid value denies.
fn namespace_mode(labels: &Labels) -> Option<Mode> {
    Some(egress_mode(labels.get(EGRESS)?).unwrap_or(Mode::Deny))
}

/// The strictest of the modes that apply to the pods of a namespace.
pub(super) fn mode_in(state: &State, namespace: &str) -> Mode {
    if state.mesh_configs.is_registry_only() {
        return Mode::Deny;
    }
    let labels = &state.workloads.namespaces.get(namespace).labels;
    mesh_mode(state).max(namespace_mode(labels).unwrap_or(Mode::Allow))
}

/// The field of the pod's Workload.
pub(super) fn in_effect(
    state: &State,
    name: &NamespacedName,
    pod: &Pod,
) -> Option<Box<wire::Egress>> {
    if pod.tunnel == Tunnel::Native {
        return None;
    }
    let mesh = mesh_mode(state);
    let labels = &state.workloads.namespaces.get(&name.namespace).labels;
    let namespace = namespace_mode(labels).unwrap_or(Mode::Allow);
    let registry_only = state.mesh_configs.is_registry_only();
    if mesh.max(namespace) == Mode::Allow && !registry_only {
        return None;
    }

    let root = state.root_namespace();
    let listed = &state.settings.startup.installation.egress.entry_namespaces;
    let mut entry_namespaces = vec![root.to_owned()];
    entry_namespaces.extend(listed.iter().filter(|listed| *listed != root).cloned());
    Some(Box::new(wire::Egress {
        mesh: mesh.into(),
        namespace: namespace.into(),
        entry_namespaces,
        registry_only,
    }))
}

pub(super) fn check_namespace(
    state: &State,
    object: &ObjectKey,
    labels: &Labels,
    findings: &mut Findings,
) {
    let mut report = |code: Code, key: &str, reason: String| {
        let problem = Problem::new(label_field(key), reason);
        add_finding(findings, code, object.clone(), problem);
    };

    for (key, value) in labels {
        if key != EGRESS {
            if key.contains('/') && resembles(key, EGRESS) {
                let reason = format!("has no effect; did you mean {EGRESS}?");
                report(Code::NoEffect, key, reason);
            }
            continue;
        }
        match egress_mode(value) {
            None => {
                let reason = format!("{value:?} is not allow, audit or deny, and counts as deny");
                report(Code::InvalidField, key, reason);
            }
            Some(mode) if mode < mesh_mode(state) => {
                let reason = "has no effect: a namespace cannot loosen the mesh's egress mode";
                report(Code::NoEffect, key, reason.to_owned());
            }
            Some(_) => {}
        }
    }
}

pub(super) fn check_pod(state: &State, name: &NamespacedName, pod: &Pod, findings: &mut Findings) {
    if pod.phase == PodPhase::Terminated {
        return;
    }
    let mut report = |field: String, reason: &str| {
        let problem = Problem::new(field, reason);
        add_finding(findings, Code::NoEffect, name.key(Kind::Pod), problem);
    };

    if pod.labels.contains_key(EGRESS) {
        let reason = "has no effect here: move it to the Namespace";
        report(label_field(EGRESS), reason);
    }

    // The node agent makes this decision.
    let namespace = &state.workloads.namespaces.get(&name.namespace).linkerd;
    let skipped = pod
        .linkerd_annotations()
        .inherited(namespace, SKIP_OUTBOUND_PORTS);
    if skipped.is_some_and(|ports| !ports.is_empty())
        && pod.tunnel == Tunnel::Captured
        && mesh_mode(state) != Mode::Allow
        && !super::exclusions::are_allowed(state, name)
    {
        report(
            format!("metadata.annotations[{SKIP_OUTBOUND_PORTS:?}]"),
            "has no effect while the mesh's egress mode is deny, because the namespace is not in the chart's \
             capture.trafficExclusionNamespaces. An audit does not see these ports",
        );
    }
}
