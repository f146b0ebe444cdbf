// SPDX-License-Identifier: Apache-2.0
//! Reports the backends of routes whose NetworkPolicies deny the route's waypoint. A pod trusts only its own waypoints to name
//! the caller, so any other is an ordinary client.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinds::network_policies::GATEWAY_LABEL;
use network_policy::{Endpoint, Policy, Rule};

use crate::finding::Code;
use crate::index::findings::{Findings, add_finding};
use crate::index::routes::hops::{WaypointHop, waypoint_hops};
use crate::index::state::State;
use crate::index::workloads::binding::waypoints_of;
use crate::object::{Labels, NamespacedName, Problem};

pub(super) fn check(state: &State, findings: &mut Findings) {
    let mut decided = BTreeMap::new();
    for hop in waypoint_hops(state) {
        let WaypointHop {
            waypoint, backend, ..
        } = &hop;
        let known = decided.entry((backend.clone(), waypoint.clone()));

        if let Some(policy) = known.or_insert_with(|| denying_policy(state, backend, waypoint)) {
            let reason = format!(
                "NetworkPolicy {policy} denies the waypoint {waypoint} at the pods of Service {backend}; give that Service the same waypoint"
            );
            add_finding(
                findings,
                Code::TunnelBlocked,
                hop.route,
                Problem::new(hop.field, reason),
            );
        }
    }
}

/// A policy that isolates the backend, if none allows the waypoint on any port. One replica of each stands for all.
fn denying_policy<'s>(
    state: &'s State,
    backend: &NamespacedName,
    waypoint: &NamespacedName,
) -> Option<&'s Policy> {
    let workloads = &state.workloads;
    let selector = &workloads.services.get(backend)?.selector;
    let (name, pod) = workloads
        .pods
        .selected(&backend.namespace, selector)
        .pop()?;
    if waypoints_of(state, name, pod).contains(waypoint) {
        return None;
    }

    let stored = workloads
        .network_policies
        .objects
        .in_namespace(&backend.namespace);
    let isolating: Vec<_> = stored
        .filter(|(_, stored)| !stored.only_opens_tunnel)
        .map(|(_, stored)| &stored.policy)
        .filter(|policy| policy.ingress.is_some() && policy.selector.matches(&pod.labels))
        .collect();

    let client = endpoint_of(state, waypoint)?;
    let has_client = |rule: &Rule| rule.peers.iter().any(|peer| peer.contains(&client));
    let is_allowed = isolating
        .iter()
        .any(|policy| policy.ingress.iter().flatten().any(has_client));
    isolating.first().copied().filter(|_| !is_allowed)
}

fn endpoint_of(state: &State, waypoint: &NamespacedName) -> Option<Endpoint> {
    let workloads = &state.workloads;
    let selector = Labels::from([(GATEWAY_LABEL.to_owned(), waypoint.name.to_string())]);
    let (_, pod) = workloads
        .pods
        .selected(&waypoint.namespace, &selector)
        .pop()?;

    Some(Endpoint {
        is_in_mesh: false,
        ip: *pod.addresses.first()?,
        pod: Some(Arc::new(network_policy::Pod {
            namespace: Arc::from(&*waypoint.namespace),
            namespace_labels: Arc::new(workloads.namespaces.labels(&waypoint.namespace)),
            labels: Labels::clone(&pod.labels),
            ..Default::default()
        })),
    })
}
