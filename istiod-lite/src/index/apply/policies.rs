// SPDX-License-Identifier: Apache-2.0
//! Applies AuthorizationPolicies, RequestAuthentications and PeerAuthentications to the store. Workloads refer to
//! policies only by name, so a change of rules marks no workload.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::{DirtyKey, Index, mark_selected, mark_workloads};
use crate::model::NamespacedName;
use crate::model::policy::{PeerAuthentication, WorkloadScope};
use crate::translate::authentication::{Authentication, JwksSource};
use crate::translate::policy::{self as authorization, TargetKey};

impl Index {
    pub(super) fn set_policy(
        &mut self,
        name: &NamespacedName,
        after: Option<authorization::Policy>,
    ) {
        let ns = self
            .store
            .namespaces
            .entry(name.namespace.clone())
            .or_default();
        let before = ns.policies.get(&name.name).cloned();
        if before != after {
            self.dirty.insert(DirtyKey::Policy(name.clone()));
            if let Some(WorkloadScope::Selected(labels)) =
                before.as_ref().map(|policy| &policy.scope)
            {
                ns.policies_by_selector.remove(&name.name, labels);
            }
            if let Some(WorkloadScope::Selected(labels)) =
                after.as_ref().map(|policy| &policy.scope)
            {
                ns.policies_by_selector.insert(&name.name, labels);
            }
            self.link_targets(name, before.as_ref(), after.as_ref());
            let Some(ns) = self.store.namespaces.get_mut(&name.namespace) else {
                return;
            };
            // Workloads refer to the policy only by name, so only its scope affects them.
            let selecting_scope = |policy: &Option<authorization::Policy>| {
                policy
                    .as_ref()
                    .filter(|p| p.authorization.is_some())
                    .map(|p| p.scope.clone())
            };
            let (old, new) = (selecting_scope(&before), selecting_scope(&after));
            match after {
                Some(after) => ns.policies.insert(name.name.clone(), after),
                None => ns.policies.remove(&name.name),
            };
            if old != new {
                for scope in old.iter().chain(&new) {
                    self.mark_scope(&name.namespace, scope);
                }
            }
        }
        self.prune_namespace(&name.namespace);
    }

    /// Indexes a policy by its targetRefs, and marks the old and new targets.
    fn link_targets(
        &mut self,
        name: &NamespacedName,
        before: Option<&authorization::Policy>,
        after: Option<&authorization::Policy>,
    ) {
        let keys = |policy: Option<&authorization::Policy>| -> BTreeSet<TargetKey> {
            let targets = policy.into_iter().flat_map(|policy| &policy.targets);
            targets
                .filter_map(|target| target.key.clone().ok())
                .collect()
        };
        let (before, after) = (keys(before), keys(after));
        relink(&mut self.store.policies_by_target, name, &before, &after);
        self.mark_targets(before.union(&after));
    }

    pub(super) fn set_authentication(
        &mut self,
        name: &NamespacedName,
        policy: Option<Authentication>,
    ) {
        let ns = self.store.namespaces.entry(name.namespace.clone());
        let policies = &mut ns.or_default().authentications;
        let before = match &policy {
            Some(policy) => policies.insert(name.name.clone(), policy.clone()),
            None => policies.remove(&name.name),
        };
        if before != policy {
            let keys = |policy: Option<&Authentication>| -> BTreeSet<TargetKey> {
                let targets = policy.into_iter().flat_map(|policy| &policy.targets);
                targets
                    .filter_map(|target| target.key.clone().ok())
                    .collect()
            };
            let (before, after) = (keys(before.as_ref()), keys(policy.as_ref()));
            relink(
                &mut self.store.authentications_by_target,
                name,
                &before,
                &after,
            );
            self.mark_targets(before.union(&after));
            self.dirty.insert(DirtyKey::Authentication(name.clone()));
        }
        self.prune_namespace(&name.namespace);
    }

    /// Returns the JWKS sources in use, and evicts the cached JWKS of all others.
    pub fn jwks_sources(&mut self) -> BTreeSet<JwksSource> {
        let policies = self.store.namespaces.values();
        let policies = policies.flat_map(|ns| ns.authentications.values());
        let rules = policies.flat_map(|authentication| &authentication.rules);
        let sources = rules.filter_map(|rule| rule.jwks_source.clone());
        let sources: BTreeSet<JwksSource> = sources.collect();
        self.store.jwks.retain(|source, _| sources.contains(source));
        sources
    }

    pub(in crate::index) fn apply_jwks(
        &mut self,
        source: JwksSource,
        jwks: Result<String, String>,
    ) {
        if self.store.jwks.get(&source) == Some(&jwks) {
            return;
        }
        let policies = self.store.namespaces.values();
        let policies = policies.flat_map(|ns| ns.authentications.values());
        let dependents = policies.filter(|authentication| {
            let mut rules = authentication.rules.iter();
            rules.any(|rule| rule.jwks_source.as_ref() == Some(&source))
        });
        let targets = dependents.flat_map(|authentication| &authentication.targets);
        let targets: BTreeSet<TargetKey> = targets
            .filter_map(|target| target.key.clone().ok())
            .collect();
        if !targets.is_empty() {
            self.store.jwks.insert(source, jwks);
            self.mark_targets(targets.iter());
        }
    }

    /// Marks the waypoint configuration of these targets.
    fn mark_targets<'k>(&mut self, keys: impl Iterator<Item = &'k TargetKey>) {
        for key in keys {
            let dirty_key = match key {
                TargetKey::Gateway(name) => DirtyKey::Waypoint(name.clone()),
                TargetKey::Service(name) => DirtyKey::Service(name.clone()),
                TargetKey::ServiceEntry(name) => DirtyKey::Entry(name.clone()),
                TargetKey::GatewayClass(class) => {
                    let gateways = self.store.gateways_by_class.get(class);
                    let gateways = gateways.into_iter().flatten().cloned();
                    self.dirty.extend(gateways.map(DirtyKey::Waypoint));
                    continue;
                }
                TargetKey::Namespace(namespace) => {
                    self.mark_namespace_at_waypoints(namespace);
                    continue;
                }
            };
            self.dirty.insert(dirty_key);
        }
    }

    /// Marks all that [`TargetKey::Namespace`] covers.
    fn mark_namespace_at_waypoints(&mut self, namespace: &str) {
        let is_root = namespace == self.mesh.root_namespace;
        let gateways = self.store.gateways_by_class.values().flatten();
        let gateways = gateways.filter(|name| is_root || *name.namespace == *namespace);
        self.dirty.extend(gateways.cloned().map(DirtyKey::Waypoint));
        if let Some((namespace, ns)) = self.store.namespaces.get_key_value(namespace) {
            let name = |name: &Arc<str>| NamespacedName::new(namespace.clone(), name.clone());
            let services = ns.services.keys().map(name).map(DirtyKey::Service);
            let entries = ns.entries.keys().map(name).map(DirtyKey::Entry);
            self.dirty.extend(services.chain(entries));
        }
    }

    /// Marks the status of the AuthorizationPolicies, RequestAuthentications and Telemetries that attach to `target`.
    pub(in crate::index) fn mark_policies_for(&mut self, target: &TargetKey) {
        let names = self.store.policies_by_target.get(target);
        let names = names.into_iter().flatten().cloned();
        self.dirty.extend(names.map(DirtyKey::Policy));
        let names = self.store.authentications_by_target.get(target);
        let names = names.into_iter().flatten().cloned();
        self.dirty.extend(names.map(DirtyKey::Authentication));
        self.mark_telemetries_for(|key| key == target);
    }

    /// Marks the status of the AuthorizationPolicies, RequestAuthentications and Telemetries that attach to any object
    /// in a namespace.
    pub(in crate::index) fn mark_policies_in(&mut self, namespace: &str) {
        let in_namespace = |target: &TargetKey| match target {
            TargetKey::Gateway(name) | TargetKey::Service(name) | TargetKey::ServiceEntry(name) => {
                *name.namespace == *namespace
            }
            TargetKey::GatewayClass(_) | TargetKey::Namespace(_) => false,
        };
        let targets = self.store.policies_by_target.iter();
        let names = targets
            .filter(|(target, _)| in_namespace(target))
            .flat_map(|(_, names)| names);
        self.dirty.extend(names.cloned().map(DirtyKey::Policy));
        let targets = self.store.authentications_by_target.iter();
        let names = targets
            .filter(|(target, _)| in_namespace(target))
            .flat_map(|(_, names)| names);
        self.dirty
            .extend(names.cloned().map(DirtyKey::Authentication));
        self.mark_telemetries_for(in_namespace);
    }

    /// Marks the workloads that a policy's selector matches, in all namespaces for a policy in the root namespace.
    /// Workloads do not list namespace-wide or mesh-wide policies.
    fn mark_scope(&mut self, namespace: &Arc<str>, scope: &WorkloadScope) {
        let WorkloadScope::Selected(labels) = scope else {
            return;
        };
        let mut dirty = BTreeSet::new();
        let mesh_wide = **namespace == *self.mesh.root_namespace;
        let namespaces = self
            .store
            .namespaces
            .iter()
            .filter(|(name, _)| mesh_wide || *name == namespace);
        for (name, ns) in namespaces {
            mark_selected(name, ns, labels, &mut dirty);
            let entries = ns.selected_entries(labels).cloned();
            dirty.extend(
                entries.map(|entry| DirtyKey::Entry(NamespacedName::new(name.clone(), entry))),
            );
        }
        self.dirty.extend(dirty);
    }

    pub(super) fn set_peer_authentication(
        &mut self,
        name: &NamespacedName,
        after: Option<PeerAuthentication>,
    ) {
        let ns = self
            .store
            .namespaces
            .entry(name.namespace.clone())
            .or_default();
        let before = ns.peer_auths.get(&name.name).cloned();
        if before != after {
            if let Some(WorkloadScope::Selected(labels)) = before.as_ref().map(|peer| &peer.scope) {
                ns.peer_auths_by_selector.remove(&name.name, labels);
            }
            if let Some(WorkloadScope::Selected(labels)) = after.as_ref().map(|peer| &peer.scope) {
                ns.peer_auths_by_selector.insert(&name.name, labels);
            }
            let scopes: Vec<WorkloadScope> = before
                .iter()
                .chain(&after)
                .map(|p| p.scope.clone())
                .collect();
            let count = &mut self.store.peer_authentications;
            *count = *count + usize::from(after.is_some()) - usize::from(before.is_some());
            match after {
                Some(after) => ns.peer_auths.insert(name.name.clone(), after),
                None => ns.peer_auths.remove(&name.name),
            };
            self.dirty.insert(DirtyKey::StaticStrict);
            self.dirty
                .insert(DirtyKey::PeerAuthentication(name.clone()));
            for scope in &scopes {
                self.mark_peer_scope(&name.namespace, scope);
            }
        }
        self.prune_namespace(&name.namespace);
    }

    fn mark_peer_scope(&mut self, namespace: &Arc<str>, scope: &WorkloadScope) {
        let is_root = **namespace == *self.mesh.root_namespace;
        match scope {
            // In the root namespace, a policy with a selector is ignored.
            WorkloadScope::Selected(_) if is_root => {}
            WorkloadScope::Selected(_) => self.mark_scope(namespace, scope),
            WorkloadScope::All => {
                let mut dirty = BTreeSet::new();
                let namespaces = self
                    .store
                    .namespaces
                    .iter()
                    .filter(|(name, _)| is_root || *name == namespace);
                for (name, ns) in namespaces {
                    mark_workloads(name, ns, &mut dirty);
                    let peers = ns.peer_auths.keys();
                    dirty.extend(peers.map(|peer| {
                        DirtyKey::PeerAuthentication(NamespacedName::new(
                            name.clone(),
                            peer.clone(),
                        ))
                    }));
                }
                self.dirty.extend(dirty);
            }
        }
    }
}

/// Moves `name` in a reverse index from the keys `before` to the keys `after`.
pub(super) fn relink<K: Clone + Ord + std::hash::Hash>(
    by_target: &mut HashMap<K, BTreeSet<NamespacedName>>,
    name: &NamespacedName,
    before: &BTreeSet<K>,
    after: &BTreeSet<K>,
) {
    for key in before.difference(after) {
        if let Some(names) = by_target.get_mut(key) {
            names.remove(name);
            if names.is_empty() {
                by_target.remove(key);
            }
        }
    }
    for key in after {
        by_target
            .entry(key.clone())
            .or_default()
            .insert(name.clone());
    }
}
