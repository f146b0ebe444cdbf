// SPDX-License-Identifier: Apache-2.0
//! Applies DestinationRules and WasmPlugins to the store. A change marks the target services and the routes to them.

use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;

use super::{DirtyKey, Index};
use crate::index::hosts::Claimants;
use crate::model::plugin::{Plugin, Target};
use crate::model::{Labels, NamespacedName};
use crate::translate::destination_rule::DestinationRule;
use crate::translate::route::{Host, ParentKey, matching_names, specificity};

type Names<K> = HashMap<K, BTreeSet<NamespacedName>>;

impl Index {
    pub(super) fn set_destination_rule(
        &mut self,
        name: &NamespacedName,
        after: Option<DestinationRule>,
    ) {
        let ns = self
            .store
            .namespaces
            .entry(name.namespace.clone())
            .or_default();
        let before = ns.rules.remove(&name.name);
        if before != after {
            self.dirty.insert(DirtyKey::DestinationRule(name.clone()));
            let hosts = before
                .iter()
                .chain(&after)
                .filter_map(|rule| rule.host.clone());
            let hosts: Vec<Host> = hosts.collect();
            if let Some(host) = before.and_then(|rule| rule.host) {
                unlink(&mut self.store.rules_by_host, &host, name);
            }
            if let Some(host) = after.as_ref().and_then(|rule| rule.host.as_ref()) {
                link(&mut self.store.rules_by_host, host, name);
            }
            for host in hosts {
                self.mark_host(&host);
                self.mark_routes_matching(&host);
            }
        }
        if let Some(after) = after {
            let ns = self
                .store
                .namespaces
                .entry(name.namespace.clone())
                .or_default();
            ns.rules.insert(name.name.clone(), after);
        }
        self.prune_namespace(&name.namespace);
    }

    pub(super) fn set_plugin(&mut self, name: &NamespacedName, after: Option<Plugin>) {
        let ns = self
            .store
            .namespaces
            .entry(name.namespace.clone())
            .or_default();
        let before = ns.plugins.remove(&name.name);
        if before != after {
            self.dirty.insert(DirtyKey::Plugin(name.clone()));
            let targets = before
                .iter()
                .chain(&after)
                .flat_map(|plugin| &plugin.targets);
            let targets: Vec<Target> = targets.cloned().collect();
            for target in before.iter().flat_map(|plugin| &plugin.targets) {
                unlink(&mut self.store.plugins_by_target, target, name);
            }
            for target in after.iter().flat_map(|plugin| &plugin.targets) {
                link(&mut self.store.plugins_by_target, target, name);
            }
            for target in &targets {
                self.mark_target(target);
            }
        }
        if let Some(after) = after {
            let ns = self
                .store
                .namespaces
                .entry(name.namespace.clone())
                .or_default();
            ns.plugins.insert(name.name.clone(), after);
        }
        self.prune_namespace(&name.namespace);
    }

    fn mark_target(&mut self, target: &Target) {
        match target {
            Target::Service(name) => {
                self.dirty.insert(DirtyKey::Service(name.clone()));
            }
            Target::Entry(name) => {
                self.dirty.insert(DirtyKey::Entry(name.clone()));
            }
            Target::Gateway(name) => self.mark_served_by(name),
            Target::Class(class) => {
                let gateways = self.store.gateways_by_class.get(class);
                let gateways: Vec<_> = gateways.into_iter().flatten().cloned().collect();
                for gateway in &gateways {
                    self.mark_served_by(gateway);
                }
            }
        }
    }

    /// Marks a waypoint and the objects that it serves.
    fn mark_served_by(&mut self, waypoint: &NamespacedName) {
        let dependents = self.gateway_dependents.get(waypoint).into_iter().flatten();
        self.dirty.extend(dependents.cloned());
        self.dirty.insert(DirtyKey::Waypoint(waypoint.clone()));
    }

    /// Marks the conditions of the DestinationRules for exactly this host.
    pub(super) fn mark_rules_of(&mut self, host: &str) {
        let rules = self.store.rules_by_host.get(host).into_iter().flatten();
        self.dirty
            .extend(rules.cloned().map(DirtyKey::DestinationRule));
    }

    /// Marks the conditions of the VirtualServices and DestinationRules whose host may have gained or lost a waypoint.
    pub(in crate::index) fn mark_host_conditions(&mut self) {
        if self.store.rules_by_host.is_empty() && self.store.virtual_services_by_host.is_empty() {
            return;
        }
        let mut hosts = self.dirty_hosts.clone();
        for key in &self.dirty {
            let parent = match key {
                DirtyKey::Service(name) => ParentKey::Service(name.clone()),
                DirtyKey::Entry(name) => ParentKey::ServiceEntry(name.clone()),
                _ => continue,
            };
            hosts.extend(self.hostnames_of(&parent));
        }
        for host in &hosts {
            self.mark_rules_of(host);
            let routes = self
                .store
                .virtual_services_by_host
                .get(host)
                .into_iter()
                .flatten();
            self.dirty.extend(routes.cloned().map(DirtyKey::Route));
        }
    }

    /// Marks the Services and ServiceEntries that match a host.
    pub(super) fn mark_host(&mut self, host: &str) {
        let keys = self.keys_for_host(host);
        self.dirty.extend(keys);
    }

    /// The keys of the Services and ServiceEntries that match a host, which may be a wildcard.
    pub(super) fn keys_for_host(&self, name: &str) -> BTreeSet<DirtyKey> {
        if !name.starts_with('*') {
            let service = self.parse_service_host(name).map(DirtyKey::Service);
            let entries = self
                .store
                .hosts
                .get(name)
                .into_iter()
                .flat_map(Claimants::iter);
            let entries = entries.cloned().map(DirtyKey::Entry);
            return service.into_iter().chain(entries).collect();
        }
        let entries = self.store.hosts.iter();
        let entries = entries.filter(|(host, _)| specificity(name, host).is_some());
        let entries = entries.flat_map(|(_, entries)| entries.iter().cloned());
        let mut keys: BTreeSet<_> = entries.map(DirtyKey::Entry).collect();
        for (namespace, ns) in &self.store.namespaces {
            let services = ns.services.keys();
            let services = services.filter(|service| {
                specificity(name, &self.mesh.hostname(namespace, service)).is_some()
            });
            keys.extend(services.map(|service| {
                DirtyKey::Service(NamespacedName::new(namespace.clone(), service.clone()))
            }));
        }
        keys
    }

    /// Marks the routes that have a matching host as a backend, and their parents. `host` may be a wildcard.
    pub(super) fn mark_routes_matching(&mut self, host: &str) {
        if host.starts_with('*') {
            let hosts = self.store.routes_by_backend_host.keys();
            let hosts = hosts.filter(|backend| specificity(host, backend).is_some());
            let hosts: Vec<Host> = hosts.cloned().collect();
            let services = self.store.routes_by_service.keys();
            let services = services.filter(|name| {
                specificity(host, &self.mesh.hostname(&name.namespace, &name.name)).is_some()
            });
            let services: Vec<NamespacedName> = services.cloned().collect();
            for host in hosts {
                self.mark_routes_to_host(&host);
            }
            for service in services {
                self.mark_routes_to(&service);
            }
            return;
        }
        self.mark_routes_to_host(host);
        if let Some(service) = self.parse_service_host(host) {
            self.mark_routes_to(&service);
        }
    }

    /// Marks the routes whose subset membership may change because a workload has or had these labels.
    pub(super) fn mark_subsets_of(&mut self, namespace: &str, labels: &[Option<&Labels>]) {
        if self.store.rules_by_host.is_empty() {
            return;
        }
        let Some(ns) = self.store.objects_in(namespace) else {
            return;
        };
        let mut hosts: Vec<Host> = Vec::new();
        for labels in labels.iter().copied().flatten() {
            let services = ns.services_selecting(labels);
            hosts.extend(services.map(|(name, _)| Host::from(self.mesh.hostname(namespace, name))));
            let entries = ns.entries_selecting(labels);
            hosts.extend(entries.flat_map(|(_, entry)| entry.hosts.iter().cloned()));
        }
        hosts.sort_unstable();
        hosts.dedup();
        hosts.retain(|host| self.has_subsets(host));
        for host in hosts {
            self.mark_routes_matching(&host);
        }
    }

    fn has_subsets(&self, host: &str) -> bool {
        matching_names(host).any(|name| {
            let rules = self.store.rules_by_host.get(&*name).into_iter().flatten();
            let mut rules = rules.filter_map(|name| self.destination_rule(name));
            rules.any(DestinationRule::has_subsets)
        })
    }

    pub(in crate::index) fn destination_rule(
        &self,
        name: &NamespacedName,
    ) -> Option<&DestinationRule> {
        self.store
            .objects_in(&name.namespace)?
            .rules
            .get(&name.name)
    }
}

fn link<K: Hash + Eq + Clone>(names: &mut Names<K>, key: &K, name: &NamespacedName) {
    names.entry(key.clone()).or_default().insert(name.clone());
}

fn unlink<K: Hash + Eq>(names: &mut Names<K>, key: &K, name: &NamespacedName) {
    if let Some(set) = names.get_mut(key) {
        set.remove(name);
        if set.is_empty() {
            names.remove(key);
        }
    }
}
