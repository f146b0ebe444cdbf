// SPDX-License-Identifier: Apache-2.0
//! Finds policies that Istio's ztunnel and Culvert's evaluate differently because they apply to a pod behind a
//! waypoint.
//!
//! This is a full scan, not incremental: the result matters only while both kinds of ztunnel run.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use proto::security::Authorization;
use spiffe::SpiffeId;

use crate::index::{Changes, DirtyKey, Index};
use crate::input::istio::authorization_policy::callers::depends_on_caller;
use crate::input::istio::mesh_config::SourceBehindWaypoint;
use crate::input::istio::selector::WorkloadScope;
use crate::input::kubernetes::pod::PodPhase;
use crate::object::{NamespacedName, selects};

impl Index {
    /// A policy as sent to ztunnels, with the mesh's `sourceBehindWaypoint` applied.
    pub fn for_ztunnels(&self, policy: &Authorization) -> Authorization {
        Authorization {
            peer_only: self.is_peer_only(),
            ..policy.clone()
        }
    }

    fn is_peer_only(&self) -> bool {
        self.store.mesh_config.settings.source_behind_waypoint == SourceBehindWaypoint::Waypoint
    }

    /// The policies whose decision can depend on which ztunnel a pod's node runs, each with an explanation.
    pub fn caller_dependent_policies(&self) -> BTreeMap<NamespacedName, String> {
        let mut dependent = BTreeMap::<_, String>::new();
        if self.is_peer_only() {
            return dependent;
        }
        let root = self.store.namespaces.get_key_value(self.root_namespace());
        let mut identities = BTreeMap::new();
        for (namespace, ns) in &self.store.namespaces {
            // Check pods with the same labels and waypoint only once.
            let mut seen = BTreeSet::new();
            for (name, pod) in ns
                .pods
                .iter()
                .filter(|(_, pod)| pod.phase == PodPhase::Active)
            {
                let name = NamespacedName::new(namespace.clone(), name.clone());
                for waypoint in self.waypoints_of((&name, pod), ns, &mut Vec::new()) {
                    if !seen.insert((&pod.labels, waypoint.clone())) {
                        continue;
                    }
                    let identities = identities
                        .entry(waypoint.clone())
                        .or_insert_with(|| self.identities_of(&waypoint));
                    let policies = [(namespace, ns)].into_iter().chain(root).flat_map(
                        |(namespace, objects)| {
                            objects
                                .policies
                                .iter()
                                .map(move |(name, policy)| (namespace, name, policy))
                        },
                    );
                    for (namespace, name, policy) in policies {
                        let applies = match &policy.scope {
                            WorkloadScope::All => true,
                            WorkloadScope::Selected(labels) => selects(labels, &pod.labels),
                        };
                        let sent = policy.authorization.as_ref().filter(|_| applies);
                        if sent.is_some_and(|sent| {
                            identities.iter().any(|id| depends_on_caller(sent, id))
                        }) {
                            let policy = NamespacedName::new(namespace.clone(), name.clone());
                            let message = dependent
                                .entry(policy)
                                .or_insert_with(|| explanation(&waypoint));
                            *message = mem::take(message).min(explanation(&waypoint));
                        }
                    }
                }
            }
        }
        dependent
    }

    fn identities_of(&self, waypoint: &NamespacedName) -> Vec<SpiffeId> {
        let domain = &self.mesh.trust_domain;
        let accounts = self.accounts_of(waypoint).into_iter();
        let ids = accounts
            .map(|(namespace, account)| format!("spiffe://{domain}/ns/{namespace}/sa/{account}"));
        ids.filter_map(|id| id.parse().ok()).collect()
    }

    /// Replaces the set of caller-dependent policies, which get a status condition.
    pub fn set_caller_dependent(&mut self, after: BTreeMap<NamespacedName, String>) -> Changes {
        let before = mem::replace(&mut self.caller_dependent, after);
        let changed = before.keys().chain(self.caller_dependent.keys());
        let changed = changed.filter(|name| before.get(name) != self.caller_dependent.get(name));
        self.dirty.extend(changed.cloned().map(DirtyKey::Policy));
        self.derive_all(Changes::default())
    }
}

fn explanation(waypoint: &NamespacedName) -> String {
    format!(
        "behind waypoint {waypoint}, Istio's ztunnel matches sources against the waypoint only, and Culvert's also against \
         the original caller; set sourceBehindWaypoint: WAYPOINT in the mesh configuration for Istio's behaviour on all nodes"
    )
}
