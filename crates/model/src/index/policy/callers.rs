// SPDX-License-Identifier: Apache-2.0
//! Finds policies that Istio's ztunnel and Culvert's evaluate differently because they apply to a pod behind a
//! waypoint.
//!
//! This is a full scan, not incremental: the result matters only while both kinds of ztunnel run.

use std::collections::{BTreeMap, BTreeSet};

use spiffe::SpiffeId;

use super::targets::policy_namespaces;
use crate::index::state::State;
use crate::index::workloads::binding::waypoints_of;
use crate::input::istio::authorization_policy::callers::depends_on_caller;
use crate::input::istio::mesh_config::SourceBehindWaypoint;
use crate::input::kubernetes::pod::PodPhase;
use crate::object::{NamespacedName, selects};

pub(crate) fn is_peer_only(state: &State) -> bool {
    state.mesh_config().settings.source_behind_waypoint == SourceBehindWaypoint::Waypoint
}

/// The policies whose decision can depend on which ztunnel a pod's node runs, each with an explanation.
pub(crate) fn caller_dependent_policies(state: &State) -> BTreeMap<NamespacedName, String> {
    if is_peer_only(state) {
        return BTreeMap::new();
    }

    // Pods with the same labels and waypoint are checked only once.
    let mut behind_waypoints = BTreeMap::<_, BTreeSet<_>>::new();
    for (name, pod) in state.workloads.pods.objects().iter() {
        if pod.phase == PodPhase::Active {
            for waypoint in waypoints_of(state, name, pod) {
                behind_waypoints
                    .entry(waypoint)
                    .or_default()
                    .insert((&name.namespace, &pod.labels));
            }
        }
    }

    let policies = state.policy.authorizations.objects();
    let mut dependent = BTreeMap::new();
    for (waypoint, pods) in behind_waypoints {
        let identities = identities_of(state, &waypoint);
        for (namespace, labels) in pods {
            for (name, policy) in policy_namespaces(state, namespace)
                .flat_map(|namespace| policies.in_namespace(namespace))
            {
                let applies = policy
                    .scope
                    .selector()
                    .is_none_or(|selector| selects(selector, labels));
                let sent = policy.authorization.as_ref().filter(|_| applies);
                if sent.is_some_and(|sent| identities.iter().any(|id| depends_on_caller(sent, id)))
                {
                    dependent
                        .entry(name.clone())
                        .or_insert_with(|| explanation(&waypoint));
                }
            }
        }
    }
    dependent
}

fn identities_of(state: &State, waypoint: &NamespacedName) -> Vec<SpiffeId> {
    let domain = &state.mesh().trust_domain;
    let accounts = state.workloads.pods.gateway_accounts(waypoint).into_iter();
    let ids = accounts
        .map(|(namespace, account)| format!("spiffe://{domain}/ns/{namespace}/sa/{account}"));
    ids.filter_map(|id| id.parse().ok()).collect()
}

fn explanation(waypoint: &NamespacedName) -> String {
    format!(
        "behind waypoint {waypoint}, Istio's ztunnel matches sources against the waypoint only, and Culvert's also against \
         the original caller; set sourceBehindWaypoint: WAYPOINT in the mesh configuration for Istio's behaviour on all nodes"
    )
}
