// SPDX-License-Identifier: Apache-2.0
//! Finds NetworkPolicies that block HBONE. Mesh traffic reaches a pod on port 15008 regardless of its destination port.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinds::Kind;

use super::{Findings, add};
use crate::index::Index;
use crate::index::store::NamespaceObjects;
use crate::input::gateway_api::gateway::selector_matches;
use crate::input::kubernetes::network_policy::NetworkPolicy;
use crate::input::kubernetes::pod::{Pod, PodNetwork, PodPhase, Tunnel};
use crate::input::waypoint::binding::HBONE_PORT;
use crate::object::{NamespacedName, Problem};
use crate::wellknown;

type Policies<'i> = Vec<(&'i NamespacedName, &'i NetworkPolicy)>;

impl Index {
    pub(super) fn check_network_policies(&self, findings: &mut Findings) {
        // NetworkPolicies are additive, so evaluate all that select a pod together.
        let mut by_pod: BTreeMap<_, (&NamespaceObjects, &Pod, Policies<'_>)> = BTreeMap::new();
        for (name, policy) in &self.store.network_policies {
            let Some(ns) = self.store.objects_in(&name.namespace) else {
                continue;
            };
            for (pod_name, pod) in
                selected(ns, policy).filter(|(_, pod)| accepts_hbone(self, ns, pod))
            {
                let isolated = by_pod.entry((&name.namespace, pod_name));
                isolated
                    .or_insert_with(|| (ns, pod, Vec::new()))
                    .2
                    .push((name, policy));
            }
        }
        let mut blocked = BTreeMap::new();
        for (ns, pod, mut policies) in by_pod.into_values() {
            if policies
                .iter()
                .any(|(_, policy)| policy.allows(pod, HBONE_PORT))
            {
                continue;
            }
            if policies.iter().any(|(_, policy)| policy.allows_tcp()) {
                // The fix belongs in the policy that opens ports, not in a default deny.
                policies.retain(|(_, policy)| policy.allows_tcp());
            } else if ns.services_selecting(&pod.labels).next().is_none() {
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
            add(
                findings,
                Kind::NetworkPolicy,
                name,
                Problem::new("spec.ingress", reason),
            );
        }
    }
}

fn selected<'a>(
    ns: &'a NamespaceObjects,
    policy: &'a NetworkPolicy,
) -> impl Iterator<Item = (&'a Arc<str>, &'a Pod)> {
    let labels = policy.selector.match_labels.as_ref();
    let candidates: Vec<_> = match labels.filter(|labels| !labels.is_empty()) {
        Some(labels) => ns.selected_pods(labels).collect(),
        None => ns.pods.keys().collect(),
    };
    let pods = candidates
        .into_iter()
        .filter_map(|name| ns.pods.get_key_value(name));
    pods.filter(|(_, pod)| selector_matches(&policy.selector, &pod.labels))
}

/// Whether a pod is in the mesh, is labelled to join it, or is a waypoint.
fn accepts_hbone(index: &Index, ns: &NamespaceObjects, pod: &Pod) -> bool {
    let gateway = pod.labels.get(wellknown::GATEWAY_NAME);
    let gateway = gateway.and_then(|name| ns.gateways.get(name.as_str()));
    pod.phase == PodPhase::Active
        && pod.network == PodNetwork::Own
        && (pod.tunnel != Tunnel::None
            || index.is_enrolled(&ns.namespace, pod)
            || gateway.is_some_and(|gateway| gateway.class == wellknown::WAYPOINT_CLASS))
}
