// SPDX-License-Identifier: Apache-2.0
//! NetworkPolicies, which are stored only to find those that block HBONE. Mesh traffic reaches a pod on port 15008
//! regardless of its destination port.

use std::collections::BTreeMap;

use kinds::Kind;

use super::binding::instance_of;
use crate::index::findings::{Findings, add_finding};
use crate::index::linkerd::workload::is_enrolled;
use crate::index::state::{Change, Component, State};
use crate::input::kubernetes::network_policy::{self, NetworkPolicy};
use crate::input::kubernetes::pod::{Pod, PodNetwork, PodPhase, Tunnel};
use crate::input::waypoint::binding::HBONE_PORT;
use crate::object::{NamespacedName, Problem};
use crate::wellknown;

/// The NetworkPolicies that restrict ingress. No derivation reads them.
#[derive(Debug, Default)]
pub(crate) struct NetworkPolicies {
    objects: BTreeMap<NamespacedName, NetworkPolicy>,
}

impl Component for NetworkPolicies {
    const KINDS: &[Kind] = &[Kind::NetworkPolicy];

    fn apply(&mut self, change: &mut Change<'_>) {
        match change
            .object::<kinds::NetworkPolicy>()
            .and_then(|object| network_policy::parse(object, &mut change.problems))
        {
            Some(policy) => self.objects.insert(change.name.clone(), policy),
            None => self.objects.remove(change.name),
        };
    }

    fn check(&self, state: &State, findings: &mut Findings) {
        // NetworkPolicies are additive, so all that select a pod are evaluated together.
        let mut by_pod = BTreeMap::new();
        for (name, policy) in &self.objects {
            for (pod_name, pod) in selected_pods(state, &name.namespace, policy) {
                if accepts_hbone(state, pod_name, pod) {
                    let (_, policies) = by_pod.entry(pod_name).or_insert_with(|| (pod, Vec::new()));
                    policies.push((name, policy));
                }
            }
        }

        let mut blocked = BTreeMap::new();
        for (pod_name, (pod, mut policies)) in by_pod {
            if policies
                .iter()
                .any(|(_, policy)| policy.allows(pod, HBONE_PORT))
            {
                continue;
            }

            if policies.iter().any(|(_, policy)| policy.allows_tcp()) {
                // The fix belongs in the policy that opens ports, not in a default deny.
                policies.retain(|(_, policy)| policy.allows_tcp());
            } else if state
                .workloads
                .services
                .selecting(&pod_name.namespace, &pod.labels)
                .next()
                .is_none()
            {
                // The pod is only a client.
                continue;
            }
            for (name, _) in policies {
                blocked.entry(name).or_insert(&pod.workload_name);
            }
        }

        for (name, workload) in blocked {
            let reason = format!(
                "does not allow TCP port {HBONE_PORT}, so no mesh traffic reaches {workload}"
            );
            add_finding(
                findings,
                name.key(Kind::NetworkPolicy),
                Problem::new("spec.ingress", reason),
            );
        }
    }
}

fn selected_pods<'s>(
    state: &'s State,
    namespace: &str,
    policy: &NetworkPolicy,
) -> Vec<(&'s NamespacedName, &'s Pod)> {
    let pods = &state.workloads.pods;
    let mut candidates = if policy.match_labels.is_empty() {
        pods.objects().in_namespace(namespace).collect()
    } else {
        pods.selected(namespace, &policy.match_labels)
    };
    candidates.retain(|(_, pod)| policy.selector.matches(&pod.labels));
    candidates
}

/// Whether a pod is in the mesh, is labelled to join it, or is a waypoint.
fn accepts_hbone(state: &State, name: &NamespacedName, pod: &Pod) -> bool {
    if pod.phase != PodPhase::Active || pod.network != PodNetwork::Own {
        return false;
    }
    let is_waypoint = instance_of(state, &pod.labels, name)
        .is_some_and(|own| own.gateway.class == wellknown::WAYPOINT_CLASS);
    pod.tunnel != Tunnel::None
        || is_waypoint
        || is_enrolled(state, state.workloads.namespaces.get(&name.namespace), pod)
}
