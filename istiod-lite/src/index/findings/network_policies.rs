// SPDX-License-Identifier: Apache-2.0
//! NetworkPolicies that block HBONE. Mesh traffic reaches a pod at port 15008, whichever port it is for.

use std::{collections::BTreeMap, sync::Arc};

use cluster::Kind;

use super::{Findings, Index, Inhabitants, add};
use crate::{
    facts::{
        NamespacedName, Problem,
        gateway::selector_matches,
        network_policy::NetworkPolicy,
        pod::{Life, Pod, PodNetwork, Tunnel},
    },
    translate::waypoint::HBONE_PORT,
    wellknown,
};

type Policies<'i> = Vec<(&'i NamespacedName, &'i NetworkPolicy)>;

impl Index {
    pub(super) fn check_network_policies(&self, findings: &mut Findings) {
        // Policies add up, so a pod is judged by all that select it.
        let mut by_pod: BTreeMap<_, (&Inhabitants, &Pod, Policies<'_>)> = BTreeMap::new();
        for (name, policy) in &self.world.network_policies {
            let Some(here) = self.world.inhabitants(&name.namespace) else {
                continue;
            };
            for (pod_name, pod) in selected(here, policy).filter(|(_, pod)| takes_hbone(here, pod))
            {
                let isolated = by_pod.entry((&name.namespace, pod_name));
                isolated
                    .or_insert_with(|| (here, pod, Vec::new()))
                    .2
                    .push((name, policy));
            }
        }
        let mut blocked = BTreeMap::new();
        for (here, pod, mut policies) in by_pod.into_values() {
            if policies
                .iter()
                .any(|(_, policy)| policy.allows(pod, HBONE_PORT))
            {
                continue;
            }
            if policies.iter().any(|(_, policy)| policy.allows_tcp()) {
                // The fix belongs in the policy that opens ports, not in a default deny.
                policies.retain(|(_, policy)| policy.allows_tcp());
            } else if here.services_selecting(&pod.labels).next().is_none() {
                // It is only a client.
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
    here: &'a Inhabitants,
    policy: &'a NetworkPolicy,
) -> impl Iterator<Item = (&'a Arc<str>, &'a Pod)> {
    let labels = policy.selector.match_labels.as_ref();
    let candidates: Vec<_> = match labels.filter(|labels| !labels.is_empty()) {
        Some(labels) => here.selected_pods(labels).collect(),
        None => here.pods.keys().collect(),
    };
    let pods = candidates
        .into_iter()
        .filter_map(|name| here.pods.get_key_value(name));
    pods.filter(|(_, pod)| selector_matches(&policy.selector, &pod.labels))
}

/// A pod that is in the mesh, that its labels will put there, or that is a waypoint.
fn takes_hbone(here: &Inhabitants, pod: &Pod) -> bool {
    let modes = [&*pod.labels, &here.namespace.labels];
    let mode = modes
        .iter()
        .find_map(|labels| labels.get(wellknown::DATAPLANE_MODE));
    let gateway = pod.labels.get(wellknown::GATEWAY_NAME);
    let gateway = gateway.and_then(|name| here.gateways.get(name.as_str()));
    pod.life == Life::Live
        && pod.network == PodNetwork::Own
        && (pod.tunnel != Tunnel::None
            || mode.is_some_and(|mode| mode == "ambient")
            || gateway.is_some_and(|gateway| gateway.class == wellknown::WAYPOINT_CLASS))
}
