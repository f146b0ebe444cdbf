// SPDX-License-Identifier: Apache-2.0
//! ServiceEntries, WorkloadEntries and the mesh's configuration into the facts.

use std::{collections::BTreeSet, sync::Arc};

use super::{Index, Subject};
use crate::{
    facts::{NamespacedName, service_entry::ServiceEntry, workload_entry::WorkloadEntry},
    index::addresses::{Claim, Rank},
    translate::route::ParentKey,
};

impl Index {
    pub(super) fn set_entry(&mut self, name: &NamespacedName, facts: Option<ServiceEntry>) {
        let here = self
            .world
            .namespaces
            .entry(name.namespace.clone())
            .or_default();
        let before = here.entries.remove(&name.name);
        if before == facts {
            if let Some(facts) = facts {
                here.entries.insert(name.name.clone(), facts);
            }
            self.forget_deserted(&name.namespace);
            return;
        }
        let mut touched = BTreeSet::from([Subject::Entry(name.clone())]);
        let mut claimed: BTreeSet<Arc<str>> = BTreeSet::new();
        let mut unallocated = BTreeSet::from([name.clone()]);
        if let Some(before) = &before {
            here.entries_by_labels.remove(&name.name, &before.labels);
            here.entries_by_selector
                .remove(&name.name, &before.selector);
            claimed.extend(before.hosts.iter().cloned());
            for host in &before.hosts {
                if let Some(claimants) = self.world.hosts.get_mut(host) {
                    claimants.remove(name, before.created);
                    if claimants.iter().next().is_none() {
                        self.world.hosts.remove(host);
                    }
                }
            }
            self.mark_entry(name, before, &mut touched);
            if let Some(allocator) = &mut self.allocator {
                allocator.release(name, before);
            }
        }
        let (old, new) = (claims(before.as_ref()), claims(facts.as_ref()));
        let subject = Subject::Entry(name.clone());
        self.world.addresses.replace(&subject, &old, &new);
        if let Some(facts) = facts {
            self.world.addresses.reconsider(&facts);
            self.mark_entry(name, &facts, &mut touched);
            claimed.extend(facts.hosts.iter().cloned());
            for host in &facts.hosts {
                let claimants = self.world.hosts.entry(host.clone()).or_default();
                claimants.insert(name, facts.created);
            }
            if let Some(allocator) = &mut self.allocator {
                unallocated.extend(allocator.claim(name, &facts));
            }
            if let Some(here) = self.world.namespaces.get_mut(&name.namespace) {
                here.entries_by_labels.insert(&name.name, &facts.labels);
                here.entries_by_selector.insert(&name.name, &facts.selector);
                here.entries.insert(name.name.clone(), facts);
            }
        }
        self.dirty.extend(touched);
        self.unallocated.extend(unallocated);
        self.dirty_hosts.extend(claimed);
        self.mark_routes_for(&ParentKey::Entry(name.clone()));
        self.forget_deserted(&name.namespace);
    }

    pub(super) fn set_workload_entry(
        &mut self,
        name: &NamespacedName,
        facts: Option<WorkloadEntry>,
    ) {
        let here = self
            .world
            .namespaces
            .entry(name.namespace.clone())
            .or_default();
        let before = here.workload_entries.remove(&name.name);
        let labels = [before.as_ref(), facts.as_ref()];
        let labels = labels.map(|entry| entry.map(|entry| entry.endpoint.labels.clone()));
        let mut selected_by = Vec::new();
        if before != facts {
            let subject = Subject::WorkloadEntry(name.clone());
            let [old, new] = [&before, &facts].map(|entry| {
                let entry = entry.as_ref()?;
                Some((entry.endpoint.ip()?.into(), Rank::Declared(entry.created)))
            });
            // In two steps, so that the other claimants also hear of a new network.
            self.world.addresses.replace(&subject, old.as_slice(), &[]);
            self.world.addresses.replace(&subject, &[], new.as_slice());
            self.dirty.insert(subject);
            // Services name the identities of those on other networks.
            let named = before.iter().chain(&facts);
            let named = named.filter(|facts| facts.endpoint.network.is_some());
            selected_by.extend(named.map(|facts| facts.endpoint.labels.clone()));
        }
        if let Some(before) = before {
            here.workload_entries_by_labels
                .remove(&name.name, &before.endpoint.labels);
        }
        if let Some(facts) = facts {
            here.workload_entries_by_labels
                .insert(&name.name, &facts.endpoint.labels);
            here.workload_entries.insert(name.name.clone(), facts);
        }
        for labels in selected_by {
            self.mark_services_selecting(&name.namespace, &labels);
        }
        if labels[0] != labels[1] {
            let labels = labels.each_ref().map(Option::as_ref);
            self.mark_subsets_of(&name.namespace, &labels);
        }
        self.forget_deserted(&name.namespace);
    }

    /// Marks all that depends on who sees the ServiceEntries of a namespace.
    pub(super) fn mark_entries_of(&mut self, namespace: &str) {
        let Some(here) = self.world.namespaces.get(namespace) else {
            return;
        };
        for entry in here.entries.values() {
            self.world.addresses.reconsider(entry);
        }
        let hosts = here
            .entries
            .values()
            .flat_map(|entry| entry.hosts.iter().cloned());
        let hosts: BTreeSet<Arc<str>> = hosts.collect();
        let entries = here.entries.keys();
        let entries = entries.map(|entry| NamespacedName::new(namespace, entry.clone()));
        self.dirty.extend(entries.map(Subject::Entry));
        self.dirty_hosts.extend(hosts);
        self.mark_routes_into(namespace);
    }
}

fn claims(entry: Option<&ServiceEntry>) -> Vec<Claim> {
    entry.map_or_else(Vec::new, |entry| {
        let rank = Rank::Declared(entry.created);
        entry.vips.iter().map(|vip| (*vip, rank)).collect()
    })
}
