// SPDX-License-Identifier: Apache-2.0
//! Applies ServiceEntries and WorkloadEntries to the store.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{DirtyKey, Index};
use crate::index::addresses::{Claim, Rank};
use crate::model::NamespacedName;
use crate::model::service_entry::ServiceEntry;
use crate::model::workload_entry::WorkloadEntry;
use crate::translate::route::ParentKey;

impl Index {
    pub(super) fn set_entry(&mut self, name: &NamespacedName, after: Option<ServiceEntry>) {
        let ns = self
            .store
            .namespaces
            .entry(name.namespace.clone())
            .or_default();
        let before = ns.entries.remove(&name.name);
        if before == after {
            if let Some(after) = after {
                ns.entries.insert(name.name.clone(), after);
            }
            self.prune_namespace(&name.namespace);
            return;
        }
        let mut dirty = BTreeSet::from([DirtyKey::Entry(name.clone())]);
        let mut claimed: BTreeSet<Arc<str>> = BTreeSet::new();
        let mut unallocated = BTreeSet::from([name.clone()]);
        if let Some(before) = &before {
            ns.entries_by_labels.remove(&name.name, &before.labels);
            ns.entries_by_selector.remove(&name.name, &before.selector);
            claimed.extend(before.hosts.iter().cloned());
            for host in &before.hosts {
                if let Some(claimants) = self.store.hosts.get_mut(host) {
                    claimants.remove(name, before.created);
                    if claimants.iter().next().is_none() {
                        self.store.hosts.remove(host);
                    }
                }
            }
            self.mark_entry(name, before, &mut dirty);
            if let Some(allocator) = &mut self.allocator {
                allocator.release(name, before);
            }
        }
        let (old, new) = (claims(before.as_ref()), claims(after.as_ref()));
        let key = DirtyKey::Entry(name.clone());
        self.store.addresses.replace(&key, &old, &new);
        if let Some(after) = after {
            self.store.addresses.invalidate(&after);
            self.mark_entry(name, &after, &mut dirty);
            claimed.extend(after.hosts.iter().cloned());
            for host in &after.hosts {
                let claimants = self.store.hosts.entry(host.clone()).or_default();
                claimants.insert(name, after.created);
            }
            if let Some(allocator) = &mut self.allocator {
                unallocated.extend(allocator.claim(name, &after));
            }
            if let Some(ns) = self.store.namespaces.get_mut(&name.namespace) {
                ns.entries_by_labels.insert(&name.name, &after.labels);
                ns.entries_by_selector.insert(&name.name, &after.selector);
                ns.entries.insert(name.name.clone(), after);
            }
        }
        self.dirty.extend(dirty);
        self.unallocated.extend(unallocated);
        self.dirty_hosts.extend(claimed);
        self.mark_routes_for(&ParentKey::ServiceEntry(name.clone()));
        self.prune_namespace(&name.namespace);
    }

    pub(super) fn set_workload_entry(
        &mut self,
        name: &NamespacedName,
        after: Option<WorkloadEntry>,
    ) {
        let ns = self
            .store
            .namespaces
            .entry(name.namespace.clone())
            .or_default();
        let before = ns.workload_entries.remove(&name.name);
        let labels = [before.as_ref(), after.as_ref()];
        let labels = labels.map(|entry| entry.map(|entry| entry.endpoint.labels.clone()));
        let mut selected_by = Vec::new();
        if before != after {
            let key = DirtyKey::WorkloadEntry(name.clone());
            let [old, new] = [&before, &after].map(|entry| {
                let entry = entry.as_ref()?;
                Some((entry.endpoint.ip()?.into(), Rank::Declared(entry.created)))
            });
            // Remove, then add, so that the other claimants are also marked when only the network changes.
            self.store.addresses.replace(&key, old.as_slice(), &[]);
            self.store.addresses.replace(&key, &[], new.as_slice());
            self.dirty.insert(key);
            // Services list the identities of their endpoints on other networks.
            let with_network = before.iter().chain(&after);
            let with_network = with_network.filter(|entry| entry.endpoint.network.is_some());
            selected_by.extend(with_network.map(|entry| entry.endpoint.labels.clone()));
        }
        if let Some(before) = before {
            ns.workload_entries_by_labels
                .remove(&name.name, &before.endpoint.labels);
        }
        if let Some(after) = after {
            ns.workload_entries_by_labels
                .insert(&name.name, &after.endpoint.labels);
            ns.workload_entries.insert(name.name.clone(), after);
        }
        for labels in selected_by {
            self.mark_services_selecting(&name.namespace, &labels);
        }
        if labels[0] != labels[1] {
            let labels = labels.each_ref().map(Option::as_ref);
            self.mark_subsets_of(&name.namespace, &labels);
        }
        self.prune_namespace(&name.namespace);
    }

    /// Marks everything that depends on the visibility of a namespace's ServiceEntries.
    pub(super) fn mark_entries_of(&mut self, namespace: &str) {
        let Some(ns) = self.store.namespaces.get(namespace) else {
            return;
        };
        for entry in ns.entries.values() {
            self.store.addresses.invalidate(entry);
        }
        let hosts = ns
            .entries
            .values()
            .flat_map(|entry| entry.hosts.iter().cloned());
        let hosts: BTreeSet<Arc<str>> = hosts.collect();
        let entries = ns.entries.keys();
        let entries = entries.map(|entry| NamespacedName::new(namespace, entry.clone()));
        self.dirty.extend(entries.map(DirtyKey::Entry));
        self.dirty_hosts.extend(hosts);
        self.mark_routes_in(namespace);
    }
}

fn claims(entry: Option<&ServiceEntry>) -> Vec<Claim> {
    entry.map_or_else(Vec::new, |entry| {
        let rank = Rank::Declared(entry.created);
        entry.vips.iter().map(|vip| (*vip, rank)).collect()
    })
}
