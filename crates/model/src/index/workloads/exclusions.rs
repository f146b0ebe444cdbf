// SPDX-License-Identifier: Apache-2.0
//! A pod's exclusions from capture. They bypass policy, and old manifests still carry them, so they count only in the
//! namespaces that the operator lists. The node agent makes the same decision for its rules.

use kinds::Kind;
use proto::workload as wire;

use crate::finding::Code;
use crate::index::findings::{Findings, add_finding};
use crate::index::linkerd::workload::wire_ports;
use crate::index::state::State;
use crate::input::kubernetes::pod::{Pod, PodPhase, Tunnel};
use crate::object::{NamespacedName, Problem};

pub(super) fn are_allowed(state: &State, pod: &NamespacedName) -> bool {
    let listed = &state.settings.startup.installation.exclusion_namespaces;
    listed.iter().any(|namespace| **namespace == *pod.namespace)
}

/// The field of the pod's Workload.
pub(super) fn in_effect(
    state: &State,
    name: &NamespacedName,
    pod: &Pod,
) -> Option<Box<wire::Exclusions>> {
    let excluded = &pod.exclusions.as_ref()?.parsed;
    (pod.tunnel == Tunnel::Captured && are_allowed(state, name)).then(|| {
        Box::new(wire::Exclusions {
            inbound_ports: wire_ports(&excluded.inbound_ports),
            outbound_ports: wire_ports(&excluded.outbound_ports),
            sources: excluded.sources.iter().map(ToString::to_string).collect(),
            destinations: excluded
                .destinations
                .iter()
                .map(ToString::to_string)
                .collect(),
            interfaces: excluded.interfaces.clone(),
        })
    })
}

pub(super) fn check(state: &State, name: &NamespacedName, pod: &Pod, findings: &mut Findings) {
    if pod.phase == PodPhase::Terminated || are_allowed(state, name) {
        return;
    }

    for annotation in pod.exclusions.iter().flat_map(|own| &own.annotations) {
        let reason = "has no effect, so the traffic is captured: the namespace is not in the chart's \
                      capture.trafficExclusionNamespaces. To admit plaintext on a port, a PeerAuthentication's portLevelMtls is enough";
        let problem = Problem::new(format!("metadata.annotations[{annotation:?}]"), reason);
        add_finding(findings, Code::NoEffect, name.key(Kind::Pod), problem);
    }
}
