// SPDX-License-Identifier: Apache-2.0
//! Applies BackendTLSPolicies and their CA bundles to the store. A change marks the target services, the routes to
//! them, and the other policies for them.

use std::collections::BTreeSet;

use super::{DirtyKey, Index};
use crate::model::NamespacedName;
use crate::translate::backend_tls::{BackendTls, CaCerts};
use crate::translate::route::ParentKey;

impl Index {
    pub(super) fn set_tls_policy(&mut self, name: &NamespacedName, policy: Option<BackendTls>) {
        let policies = &mut self.store.tls_policies;
        let before = match &policy {
            Some(policy) => policies.insert(name.clone(), policy.clone()),
            None => policies.remove(name),
        };
        if before == policy {
            return;
        }
        let keys = |policy: Option<&BackendTls>| -> BTreeSet<ParentKey> {
            let targets = policy.into_iter().flat_map(|policy| &policy.targets);
            targets
                .filter_map(|target| target.key.clone().ok())
                .collect()
        };
        let (before, after) = (keys(before.as_ref()), keys(policy.as_ref()));
        let by_target = &mut self.store.tls_policies_by_target;
        super::policies::relink(by_target, name, &before, &after);
        self.dirty.insert(DirtyKey::TlsPolicy(name.clone()));
        for key in before.union(&after) {
            self.mark_tls_target(key);
        }
    }

    /// Applies the CA bundle of a ConfigMap. `None` means that the ConfigMap does not exist.
    pub(in crate::index) fn apply_bundle(
        &mut self,
        name: &NamespacedName,
        bundle: Option<Result<String, String>>,
    ) {
        let bundles = &mut self.store.bundles;
        let before = match &bundle {
            Some(bundle) => bundles.insert(name.clone(), bundle.clone()),
            None => bundles.remove(name),
        };
        if before == bundle {
            return;
        }
        let policies = self.store.tls_policies.iter();
        let dependents = policies.filter(|(_, policy)| policy.bundles().any(|used| used == name));
        let dependents: Vec<(NamespacedName, Vec<ParentKey>)> = dependents
            .map(|(policy, model)| {
                let targets = model.targets.iter();
                let keys = targets.filter_map(|target| target.key.clone().ok());
                (policy.clone(), keys.collect())
            })
            .collect();
        for (policy, keys) in dependents {
            self.dirty.insert(DirtyKey::TlsPolicy(policy));
            for key in &keys {
                self.mark_tls_target(key);
            }
        }
    }

    /// The ConfigMaps that policies reference.
    pub fn referenced_bundles(&self) -> BTreeSet<NamespacedName> {
        let policies = self.store.tls_policies.values();
        policies.flat_map(BackendTls::bundles).cloned().collect()
    }

    /// Marks the status of the BackendTLSPolicies for a service.
    pub(super) fn mark_tls_policies_for(&mut self, key: &ParentKey) {
        let policies = self.store.tls_policies_by_target.get(key);
        let policies = policies.into_iter().flatten().cloned();
        self.dirty.extend(policies.map(DirtyKey::TlsPolicy));
    }

    /// Marks a service, its BackendTLSPolicies and the routes to it.
    fn mark_tls_target(&mut self, key: &ParentKey) {
        self.mark_tls_policies_for(key);
        self.dirty.insert(DirtyKey::from_parent(key));
        for host in self.hostnames_of(key) {
            self.mark_routes_matching(&host);
        }
    }
}

impl BackendTls {
    fn bundles(&self) -> impl Iterator<Item = &NamespacedName> {
        let listed = match &self.ca_certs {
            CaCerts::System => [].as_slice(),
            CaCerts::ConfigMaps(listed) => listed,
        };
        listed
            .iter()
            .filter_map(|reference| reference.as_ref().ok())
    }
}
