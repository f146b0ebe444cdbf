// SPDX-License-Identifier: Apache-2.0
//! The NetworkPolicies of the cluster, by namespace.

use std::collections::BTreeMap;
use std::sync::Arc;

use foldhash::HashMap;
use network_policy::{Direction, Flow, Policy, Verdict};

#[derive(Debug, Default)]
pub struct NetworkPolicies {
    /// Each policy is under the name of its xDS resource, which starts with `namespace/`.
    by_namespace: HashMap<Arc<str>, BTreeMap<Arc<str>, Policy>>,
    generation: u64,
}

impl NetworkPolicies {
    /// Returns whether anything changed.
    pub(crate) fn insert(&mut self, key: Arc<str>, policy: Policy) -> bool {
        let policies = self
            .by_namespace
            .entry(policy.namespace.clone())
            .or_default();
        if policies.get(&key) == Some(&policy) {
            return false;
        }
        policies.insert(key, policy);
        self.generation += 1;
        true
    }

    /// Returns whether it existed.
    pub(crate) fn remove(&mut self, key: &str) -> bool {
        let namespace = key.split('/').next().unwrap_or_default();
        let Some(policies) = self.by_namespace.get_mut(namespace) else {
            return false;
        };
        let existed = policies.remove(key).is_some();
        if policies.is_empty() {
            self.by_namespace.remove(namespace);
        }
        self.generation += u64::from(existed);
        existed
    }

    /// Counts the changes.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    pub fn iter(&self) -> impl Iterator<Item = &Policy> {
        self.by_namespace.values().flat_map(BTreeMap::values)
    }

    /// Ordered by name.
    pub fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &Policy> + use<'_> {
        self.by_namespace
            .get(namespace)
            .into_iter()
            .flat_map(BTreeMap::values)
    }

    pub fn evaluate(&self, flow: &Flow, direction: Direction) -> Verdict<'_> {
        let subject = flow.subject(direction).pod.iter();
        network_policy::evaluate(
            subject.flat_map(|pod| self.in_namespace(&pod.namespace)),
            flow,
            direction,
        )
    }
}
