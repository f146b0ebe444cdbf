// SPDX-License-Identifier: Apache-2.0
//! Namespaces and pods that are not in the mesh, and subsets without pods.

use kinds::ProblemKind;
use kinds::{Kind, ObjectKey};

use super::{Findings, add_finding};
use crate::finding::Code;
use crate::index::state::State;
use crate::index::workloads::hosts::service_of_host;
use crate::index::workloads::network_policy::accepts_hbone;
use crate::index::workloads::workload_entry::has_workload;
use crate::input::kubernetes::pod::{Health, Pod, Tunnel};
use crate::input::waypoint::WaypointChoice;
use crate::object::{NamespacedName, Problem};
use crate::wellknown;

pub(super) fn check(state: &State, findings: &mut Findings) {
    let namespaces = &state.workloads.namespaces;
    for name in namespaces.names() {
        let namespace = namespaces.get(name);
        let is_system =
            name.starts_with("kube-") || **name == *state.settings.startup.installation.namespace;
        if is_system {
            continue;
        }
        let pods = || {
            state
                .workloads
                .pods
                .objects()
                .in_namespace(name)
                .filter(|(_, pod)| !pod.labels.contains_key(wellknown::GATEWAY_NAME))
        };

        // One pod stands for its namespace, because the cause is usually the same.
        if let Some((pod, _)) = pods().find(|(name, pod)| is_uncaptured(state, name, pod)) {
            let reason = "is labelled for the mesh, but its node's agent has not captured it";
            add_finding(
                findings,
                Code::Unprotected,
                pod.key(Kind::Pod),
                Problem::new("metadata.annotations", reason).of_kind(ProblemKind::NodeFault),
            );
        }

        let is_member =
            |(name, pod): (_, &Pod)| accepts_hbone(state, name, pod) || pod.linkerd.is_some();
        if namespace.labels.contains_key(wellknown::DATAPLANE_MODE)
            || pods().next().is_none()
            || pods().any(is_member)
        {
            continue;
        }
        let (code, reason) = match namespace.waypoint {
            WaypointChoice::Unset => (Code::NotInMesh, "is not in the mesh"),
            _ => (
                Code::Unprotected,
                "names a waypoint but lacks istio.io/dataplane-mode=ambient, so its pods' calls skip the waypoint",
            ),
        };
        add_finding(
            findings,
            code,
            ObjectKey::cluster_scoped(Kind::Namespace, &**name),
            Problem::new("metadata.labels", reason),
        );
    }
    check_subsets(state, findings);
}

fn is_uncaptured(state: &State, name: &NamespacedName, pod: &Pod) -> bool {
    pod.tunnel == Tunnel::None
        && pod.health == Health::Ready
        && pod.linkerd.is_none()
        && accepts_hbone(state, name, pod)
}

fn check_subsets(state: &State, findings: &mut Findings) {
    for (name, rule) in state.routes.destination_rules.objects().iter() {
        let owner = rule
            .host
            .as_ref()
            .and_then(|host| service_of_host(state, host));
        let Some((owner, service)) = owner
            .as_ref()
            .and_then(|owner| Some((owner, state.workloads.services.get(owner)?)))
        else {
            continue;
        };
        for (subset_name, subset) in &rule.subsets {
            // Topology labels come from the node or the cluster.
            let own = subset
                .labels
                .iter()
                .filter(|(key, _)| !key.starts_with("topology."));
            let selector = service
                .selector
                .iter()
                .chain(own)
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect();
            if !service.selector.is_empty() && !has_workload(state, &owner.namespace, &selector) {
                let reason = format!("no pod of {owner} has the labels of subset {subset_name:?}");
                add_finding(
                    findings,
                    Code::EmptySubset,
                    name.key(Kind::DestinationRule),
                    Problem::new("spec.subsets", reason),
                );
            }
        }
    }
}
