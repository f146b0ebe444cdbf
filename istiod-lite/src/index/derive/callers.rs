// SPDX-License-Identifier: Apache-2.0
//! The policies that Istio's ztunnel and Culvert's decide differently, because they apply to a pod behind a waypoint.
//!
//! They are found by a scan, not incrementally: they are only of interest while both kinds of ztunnel run.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use proto::security::Authorization;
use spiffe::SpiffeId;

use super::{Index, Life, Subject};
use crate::{
    facts::{NamespacedName, mesh_config::SourceBehindWaypoint, policy::Reach},
    index::Changes,
    translate::callers::depends_on_caller,
};

impl Index {
    /// A policy as ztunnels get it under the mesh's `sourceBehindWaypoint`.
    pub fn for_ztunnels(&self, policy: &Authorization) -> Authorization {
        Authorization {
            peer_only: self.is_peer_only(),
            ..policy.clone()
        }
    }

    fn is_peer_only(&self) -> bool {
        self.world.mesh_config.settings.source_behind_waypoint == SourceBehindWaypoint::Waypoint
    }

    /// The policies whose decision can depend on which ztunnel a pod's node runs, each with an explanation.
    pub fn caller_dependent_policies(&self) -> BTreeMap<NamespacedName, String> {
        let mut found = BTreeMap::<_, String>::new();
        if self.is_peer_only() {
            return found;
        }
        let root = self.world.namespaces.get_key_value(self.root_namespace());
        let mut identities = BTreeMap::new();
        for (namespace, here) in &self.world.namespaces {
            // Pods of one workload need only one look.
            let mut seen = BTreeSet::new();
            for (name, pod) in here.pods.iter().filter(|(_, pod)| pod.life == Life::Live) {
                let name = NamespacedName::new(namespace.clone(), name.clone());
                for waypoint in self.waypoints_of((&name, pod), here, &mut Vec::new()) {
                    if !seen.insert((&pod.labels, waypoint.clone())) {
                        continue;
                    }
                    let identities = identities
                        .entry(waypoint.clone())
                        .or_insert_with(|| self.identities_of(&waypoint));
                    let policies =
                        [(namespace, here)]
                            .into_iter()
                            .chain(root)
                            .flat_map(|(namespace, of)| {
                                of.policies
                                    .iter()
                                    .map(move |(name, policy)| (namespace, name, policy))
                            });
                    for (namespace, name, policy) in policies {
                        let applies = match &policy.reach {
                            Reach::All => true,
                            Reach::Selected(labels) => labels
                                .iter()
                                .all(|(key, value)| pod.labels.get(key) == Some(value)),
                        };
                        let sent = policy.authorization.as_ref().filter(|_| applies);
                        if sent.is_some_and(|sent| {
                            identities.iter().any(|id| depends_on_caller(sent, id))
                        }) {
                            let policy = NamespacedName::new(namespace.clone(), name.clone());
                            let least = found
                                .entry(policy)
                                .or_insert_with(|| explanation(&waypoint));
                            *least = mem::take(least).min(explanation(&waypoint));
                        }
                    }
                }
            }
        }
        found
    }

    fn identities_of(&self, waypoint: &NamespacedName) -> Vec<SpiffeId> {
        let domain = &self.mesh.trust_domain;
        let accounts = self.accounts_of(waypoint).into_iter();
        let ids = accounts
            .map(|(namespace, account)| format!("spiffe://{domain}/ns/{namespace}/sa/{account}"));
        ids.filter_map(|id| id.parse().ok()).collect()
    }

    /// Replaces the policies that carry the condition for this.
    pub fn set_caller_dependent(&mut self, now: BTreeMap<NamespacedName, String>) -> Changes {
        let before = mem::replace(&mut self.caller_dependent, now);
        let changed = before.keys().chain(self.caller_dependent.keys());
        let changed = changed.filter(|name| before.get(name) != self.caller_dependent.get(name));
        self.dirty.extend(changed.cloned().map(Subject::Policy));
        self.derive_all(Changes::default())
    }
}

fn explanation(waypoint: &NamespacedName) -> String {
    format!(
        "behind waypoint {waypoint}, Istio's ztunnel matches sources against the waypoint only, and Culvert's also against \
         the original caller; set sourceBehindWaypoint: WAYPOINT in the mesh configuration for Istio's behaviour on all nodes"
    )
}
