// SPDX-License-Identifier: Apache-2.0
//! Resolves conflicts between objects that claim the same hostname.
//!
//! Within a namespace, a Service wins over any ServiceEntry, and an older entry over a newer one. Clients use their own
//! namespace's definition if there is one. Otherwise they use the canonical one: the Service, or else the oldest entry
//! that is visible to them.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::kubernetes::pod::mark_selected;
use super::{DirtyKey, Index};
use crate::input::istio::mesh_config::Visibility;
use crate::input::istio::service_entry::ServiceEntry;
use crate::input::kubernetes::service::ServicePort;
use crate::input::route::{Host, specificity};
use crate::object::{Labels, NamespacedName, Problem};
use crate::output::xds::service::Canonical;
use crate::wellknown;

/// The ServiceEntries that claim one host.
#[derive(Debug, Default)]
pub(super) struct Claimants {
    by_age: BTreeSet<(Option<i64>, NamespacedName)>,
    by_namespace: BTreeSet<(Arc<str>, Option<i64>, Arc<str>)>,
}

impl Claimants {
    pub(super) fn insert(&mut self, name: &NamespacedName, created: Option<i64>) {
        self.by_age.insert((created, name.clone()));
        self.by_namespace
            .insert((name.namespace.clone(), created, name.name.clone()));
    }

    pub(super) fn remove(&mut self, name: &NamespacedName, created: Option<i64>) {
        self.by_age.remove(&(created, name.clone()));
        self.by_namespace
            .remove(&(name.namespace.clone(), created, name.name.clone()));
    }

    /// Iterates from oldest to newest.
    pub(super) fn iter(&self) -> impl Iterator<Item = &NamespacedName> {
        self.by_age.iter().map(|(_, name)| name)
    }
}

impl Index {
    /// The oldest entry of a namespace that claims a host.
    pub(super) fn oldest_claimant(&self, host: &str, namespace: &str) -> Option<NamespacedName> {
        let claimants = &self.store.hosts.get(host)?.by_namespace;
        let (first_ns, _, name) = claimants
            .range((namespace.into(), None, "".into())..)
            .next()?;
        (**first_ns == *namespace).then(|| NamespacedName::new(first_ns.clone(), name.clone()))
    }

    /// The visibility of a namespace's ServiceEntries.
    pub(super) fn visibility(&self, namespace: &str) -> Visibility {
        let labels = self.namespace_labels(namespace);
        self.store.mesh_config.visibility(&labels)
    }

    /// A namespace's labels, including the name label that Kubernetes adds and that manifests may omit.
    pub(super) fn namespace_labels(&self, name: &str) -> Labels {
        let ns = self.store.objects_in(name);
        let mut labels = ns.map(|ns| ns.namespace.labels.clone()).unwrap_or_default();
        labels
            .entry(wellknown::NAMESPACE_NAME.to_owned())
            .or_insert_with(|| name.to_owned());
        labels
    }

    /// Whether clients of all namespaces see an entry.
    pub(super) fn is_public(&self, name: &NamespacedName, entry: &ServiceEntry) -> bool {
        entry.export_to.is_none() && self.visibility(&name.namespace) == Visibility::Public
    }

    /// The hosts that an entry owns, out of those that it claims.
    pub(super) fn owned_hosts<'a>(
        &'a self,
        name: &NamespacedName,
        entry: &'a ServiceEntry,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        let is_visible = self.visibility(&name.namespace) != Visibility::None
            && !entry.export_to.as_ref().is_some_and(BTreeSet::is_empty);
        let name = name.clone();
        entry.hosts.iter().filter(move |host| {
            is_visible
                && self
                    .service_of_host(host)
                    .is_none_or(|service| service.namespace != name.namespace)
                && self.oldest_claimant(host, &name.namespace).as_ref() == Some(&name)
        })
    }

    /// Whether this entry is the canonical definition of `host`, used by namespaces that have none of their own.
    pub(super) fn canonical(
        &self,
        name: &NamespacedName,
        entry: &ServiceEntry,
        host: &str,
    ) -> Canonical {
        if !self.is_public(name, entry) || self.service_of_host(host).is_some() {
            return Canonical::No;
        }
        let first = self
            .claimants(host)
            .find(|(other, entry)| self.is_public(other, entry));
        match first {
            Some((first, _)) if first == name => Canonical::Yes,
            _ => Canonical::No,
        }
    }

    /// The problem for a host that an entry claims but does not own.
    pub(super) fn host_conflict(&self, name: &NamespacedName, host: &str) -> Problem {
        let service = self.service_of_host(host);
        let service = service.filter(|service| service.namespace == name.namespace);
        let older = || {
            let other = self.oldest_claimant(host, &name.namespace)?;
            Some(format!("the older ServiceEntry {other}"))
        };
        let owner = service
            .map(|service| format!("Service {service}"))
            .or_else(older);
        let owner = owner.unwrap_or_default();
        Problem::new(
            "spec.hosts",
            format!("{host} belongs to {owner}; it is left out here"),
        )
    }

    /// The entries that claim a host, the oldest first.
    pub(super) fn claimants(
        &self,
        host: &str,
    ) -> impl Iterator<Item = (&NamespacedName, &ServiceEntry)> {
        let claimants = self.store.hosts.get(host);
        let names = claimants.into_iter().flat_map(Claimants::iter);
        names.filter_map(|name| {
            let ns = self.store.objects_in(&name.namespace)?;
            Some((name, ns.entries.get(&name.name)?))
        })
    }

    /// Parses `<name>.<namespace>.svc.<cluster domain>` into a Service name. The Service need not exist.
    pub(super) fn parse_service_host(&self, host: &str) -> Option<NamespacedName> {
        let rest = host.strip_suffix(self.mesh.cluster_domain.as_str())?;
        let (name, namespace) = rest.strip_suffix(".svc.")?.split_once('.')?;
        Some(NamespacedName::new(namespace, name))
    }

    /// The existing Service with this hostname.
    pub(super) fn service_of_host(&self, host: &str) -> Option<NamespacedName> {
        let name = self.parse_service_host(host)?;
        let ns = self.store.objects_in(&name.namespace)?;
        ns.services.contains_key(&name.name).then_some(name)
    }

    /// The chain of ExternalName targets of a host, in resolution order.
    pub(super) fn alias_targets<'a>(
        &'a self,
        host: &str,
    ) -> impl Iterator<Item = &'a Arc<str>> + use<'a> {
        // This also ends a cycle.
        const MAX_ALIAS_CHAIN: usize = 8;
        let aliases = &self.store.aliases;
        std::iter::successors(aliases.get(host), |host| aliases.get(*host)).take(MAX_ALIAS_CHAIN)
    }

    /// Resolves a host for clients in `namespace` to the namespace and ports of its Service or ServiceEntry.
    pub(super) fn resolve_host(
        &self,
        host: &str,
        namespace: &str,
    ) -> Option<(&Arc<str>, &Vec<ServicePort>)> {
        let service = self.service_of_host(host);
        let is_own = |object: &NamespacedName| *object.namespace == *namespace;
        let first = |filter: &dyn Fn(&NamespacedName) -> bool| {
            self.claimants(host)
                .filter(|(name, entry)| filter(name) && entry.is_exported_to(namespace))
                .min_by_key(|(name, entry)| {
                    let is_canonical = is_own(name) || entry.export_to.is_none();
                    (!is_canonical, entry.created, *name)
                })
                .map(|(name, entry)| (&name.namespace, &entry.ports))
        };
        let own = || first(&|name| is_own(name) && self.visibility(namespace) != Visibility::None);
        let from_service = |service: NamespacedName| {
            let (namespace, ns) = self.store.namespaces.get_key_value(&service.namespace)?;
            Some((namespace, &ns.services.get(&service.name)?.ports))
        };
        match service {
            Some(service) if is_own(&service) => from_service(service),
            Some(service) => own().or_else(|| from_service(service)),
            None => own()
                .or_else(|| first(&|name| self.visibility(&name.namespace) == Visibility::Public)),
        }
    }

    /// Marks the entries that claim a dirty host, their workloads, and the routes to the host.
    pub(super) fn expand_dirty_hosts(&mut self) {
        let mut dirty = BTreeSet::new();
        let mut entries = BTreeSet::new();
        for host in &std::mem::take(&mut self.dirty_hosts) {
            self.mark_routes_to_host(host);
            for (name, entry) in self.claimants(host) {
                if entries.insert(name.clone()) {
                    self.mark_entry(name, entry, &mut dirty);
                }
            }
        }
        self.dirty.extend(dirty);
    }

    /// Marks an entry and the workloads that back it.
    pub(super) fn mark_entry(
        &self,
        name: &NamespacedName,
        entry: &ServiceEntry,
        dirty: &mut BTreeSet<DirtyKey>,
    ) {
        dirty.insert(DirtyKey::Entry(name.clone()));
        if let Some(ns) = self.store.objects_in(&name.namespace)
            && !entry.selector.is_empty()
        {
            mark_selected(&name.namespace, ns, &entry.selector, dirty);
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
            let claimants = self.store.hosts.get(name);
            let entries = claimants.into_iter().flat_map(Claimants::iter);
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
}
