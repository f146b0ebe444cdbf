// SPDX-License-Identifier: Apache-2.0
//! The policy index: by key, by namespace and mesh-wide.

use std::collections::BTreeMap;
use std::sync::Arc;

use foldhash::{HashMap, HashSet};
use spiffe::SpiffeId;

use crate::authorize::PolicySet;
use crate::policy::{CallerNeed, Guard, Policy, PolicyScope};
use crate::workload::Workload;

#[derive(Debug, Default)]
pub(super) struct PolicyIndex {
    by_key: HashMap<Arc<str>, Arc<Policy>>,
    /// Namespace-scoped policies, by namespace. One with an empty namespace is treated as global.
    by_namespace: HashMap<Arc<str>, BTreeMap<Arc<str>, Arc<Policy>>>,
    global: BTreeMap<Arc<str>, Arc<Policy>>,
    /// Keys of the policies that match on the caller.
    caller_based: HashSet<Arc<str>>,
    guard_count: usize,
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
        if policy.has_caller_conditions() {
            self.caller_based.insert(key.clone());
        }
        self.guard_count += usize::from(policy.guard.is_some());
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
        self.caller_based.remove(key);
        self.guard_count -= usize::from(policy.guard.is_some());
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
        let mut set = self.add_referenced(workload, set);

        let named = self.guards(workload).flat_map(|(_, guard)| &guard.policies);
        let missing = named.filter(|key| !self.by_key.contains_key(*key));
        set.missing.extend(missing.cloned());
        set
    }

    /// The guards of a workload, with their keys. Waypoints and gateways have none.
    pub(super) fn guards<'p>(
        &'p self,
        workload: &'p Workload,
    ) -> impl Iterator<Item = (&'p Arc<str>, &'p Guard)> {
        let may_have_any = self.guard_count > 0 && workload.proxy_role.is_none();
        let policies = may_have_any.then(|| self.applying(workload));
        let policies = policies.into_iter().flatten();
        policies.filter_map(|(key, policy)| Some((key, policy.guard.as_deref()?)))
    }

    /// The policies of a workload that have arrived.
    fn applying<'p>(
        &'p self,
        workload: &'p Workload,
    ) -> impl Iterator<Item = (&'p Arc<str>, &'p Arc<Policy>)> {
        let scoped = self.by_namespace.get(&workload.namespace);
        let scoped = scoped.into_iter().chain([&self.global]).flatten();
        let referenced = workload.authorization_policies.iter();
        scoped.chain(referenced.filter_map(|key| self.by_key.get_key_value(key)))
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

    pub(super) fn caller_need(&self, workload: &Workload, waypoint: &SpiffeId) -> CallerNeed {
        // Fast path for the common case; this runs for every request.
        if self.caller_based.is_empty() {
            return CallerNeed::Nothing;
        }
        self.applying(workload)
            .filter(|(key, _)| self.caller_based.contains(*key))
            .map(|(_, policy)| policy.caller_need(waypoint))
            .max()
            .unwrap_or(CallerNeed::Nothing)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<Policy>)> {
        self.by_key.iter()
    }
}
