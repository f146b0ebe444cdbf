// SPDX-License-Identifier: Apache-2.0
//! The policy index: by key, by namespace and mesh-wide.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use spiffe::SpiffeId;

use crate::authorize::PolicySet;
use crate::policy::{Policy, PolicyScope};
use crate::workload::Workload;

#[derive(Debug, Default)]
pub(super) struct PolicyIndex {
    by_key: HashMap<Arc<str>, Arc<Policy>>,
    /// Namespace-scoped policies, by namespace. One with an empty namespace is treated as global.
    by_namespace: HashMap<Arc<str>, BTreeMap<Arc<str>, Arc<Policy>>>,
    global: BTreeMap<Arc<str>, Arc<Policy>>,
    /// Keys of the policies that match on the source identity.
    identity_based: HashSet<Arc<str>>,
    /// How many policies have request rules.
    with_request_rules: usize,
}

impl PolicyIndex {
    /// Adds or replaces a policy. Returns whether anything changed.
    pub(super) fn insert(&mut self, key: Arc<str>, policy: Policy) -> bool {
        let existing = self.by_key.get(&key);
        if existing.is_some_and(|existing| **existing == policy) {
            return false;
        }
        self.remove(&key);
        let policy = Arc::new(policy);
        if policy.has_identity_conditions() {
            self.identity_based.insert(key.clone());
        }
        self.with_request_rules += usize::from(policy.request_rules.is_some());
        match policy.scope {
            PolicyScope::WorkloadSelector => {}
            PolicyScope::Namespace if !policy.namespace.is_empty() => {
                let namespace = self.by_namespace.entry(policy.namespace.clone());
                namespace.or_default().insert(key.clone(), policy.clone());
            }
            PolicyScope::Namespace | PolicyScope::Global => {
                self.global.insert(key.clone(), policy.clone());
            }
        }
        self.by_key.insert(key, policy);
        true
    }

    /// Removes a policy. Returns whether it existed.
    pub(super) fn remove(&mut self, key: &str) -> bool {
        let Some(policy) = self.by_key.remove(key) else {
            return false;
        };
        self.global.remove(key);
        self.identity_based.remove(key);
        self.with_request_rules -= usize::from(policy.request_rules.is_some());
        if let Some(namespace) = self.by_namespace.get_mut(&policy.namespace) {
            namespace.remove(key);
            if namespace.is_empty() {
                self.by_namespace.remove(&policy.namespace);
            }
        }
        true
    }

    pub(super) fn get(&self, key: &str) -> Option<&Arc<Policy>> {
        self.by_key.get(key)
    }

    pub(super) fn has_request_rules(&self) -> bool {
        self.with_request_rules > 0
    }

    /// All policies that apply to connections to a workload.
    pub(super) fn for_workload(&self, workload: &Workload) -> PolicySet {
        let mut set = PolicySet::default();
        let scoped = self.by_namespace.get(&workload.namespace);
        for policy in std::iter::once(&self.global)
            .chain(scoped)
            .flat_map(BTreeMap::values)
        {
            set.add(policy);
        }
        self.add_referenced(workload, set)
    }

    /// Adds the policies that a workload references itself.
    pub(super) fn add_referenced(&self, workload: &Workload, mut set: PolicySet) -> PolicySet {
        for key in &workload.authorization_policies {
            match self.by_key.get(key) {
                Some(policy) => set.add(policy),
                None => set.missing.push(key.clone()),
            }
        }
        set
    }

    /// Whether a policy that applies to the workload references an identity other than `peer`.
    pub(super) fn need_caller(&self, workload: &Workload, peer: &SpiffeId) -> bool {
        // Fast path for the common case; this runs for every request.
        if self.identity_based.is_empty() {
            return false;
        }
        let needs_caller = |policy: &Policy| policy.references_other_identity(peer);
        let scoped = self.by_namespace.get(&workload.namespace);
        let scoped = scoped.into_iter().chain([&self.global]).flatten();
        let referenced = workload.authorization_policies.iter();
        let referenced = referenced.filter_map(|key| self.by_key.get_key_value(key));
        scoped
            .chain(referenced)
            .any(|(key, policy)| self.identity_based.contains(key) && needs_caller(policy))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<Policy>)> {
        self.by_key.iter()
    }
}
