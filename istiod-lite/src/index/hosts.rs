// SPDX-License-Identifier: Apache-2.0
//! Who has a host name that several objects claim.
//!
//! Within a namespace a Kubernetes service comes before any ServiceEntry, and the
//! older entry before the younger. Each namespace keeps what it has; clients of the
//! others mean the one that is canonical: the Kubernetes service, or else the oldest
//! entry that they may see.

use std::{collections::BTreeSet, sync::Arc};

use super::{Index, Subject};
use crate::{
    facts::{
        Labels, NamespacedName, Problem, mesh_config::Visibility, namespace::Namespace,
        service::ServicePort, service_entry::ServiceEntry,
    },
    translate::service::Canonical,
    wellknown,
};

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

    /// The oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = &NamespacedName> {
        self.by_age.iter().map(|(_, name)| name)
    }
}

impl Index {
    /// The oldest entry of a namespace that claims a host.
    pub(super) fn oldest_claimant(&self, host: &str, namespace: &str) -> Option<NamespacedName> {
        let claimants = &self.world.hosts.get(host)?.by_namespace;
        let (found, _, name) = claimants
            .range((namespace.into(), None, "".into())..)
            .next()?;
        (**found == *namespace).then(|| NamespacedName::new(found.clone(), name.clone()))
    }

    /// Who sees the ServiceEntries of a namespace.
    pub(super) fn visibility(&self, namespace: &str) -> Visibility {
        let known = self.world.inhabitants(namespace);
        let labels = known.map(|here| with_name(&here.namespace, namespace));
        let labels = labels.unwrap_or_else(|| with_name(&Namespace::default(), namespace));
        self.world.mesh_config.visibility(&labels)
    }

    /// Whether clients of all namespaces see an entry.
    pub(super) fn is_public(&self, name: &NamespacedName, entry: &ServiceEntry) -> bool {
        entry.export_to.is_none() && self.visibility(&name.namespace) == Visibility::Public
    }

    /// The hosts that an entry has, of those that it claims.
    pub(super) fn hosts_of<'a>(
        &'a self,
        name: &NamespacedName,
        entry: &'a ServiceEntry,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        let seen = self.visibility(&name.namespace) != Visibility::None
            && !entry.export_to.as_ref().is_some_and(BTreeSet::is_empty);
        let name = name.clone();
        entry.hosts.iter().filter(move |host| {
            seen && self
                .service_of_host(host)
                .is_none_or(|service| service.namespace != name.namespace)
                && self.oldest_claimant(host, &name.namespace).as_ref() == Some(&name)
        })
    }

    /// Whether clients of namespaces that don't have the host themselves mean this entry by it.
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

    /// What is to be said of a host that an entry claims and doesn't have.
    pub(super) fn lost(&self, name: &NamespacedName, host: &str) -> Problem {
        let service = self.service_of_host(host);
        let service = service.filter(|service| service.namespace == name.namespace);
        let older = || {
            let other = self.oldest_claimant(host, &name.namespace)?;
            Some(format!("the older ServiceEntry {other}"))
        };
        let holder = service
            .map(|service| format!("Service {service}"))
            .or_else(older);
        let holder = holder.unwrap_or_default();
        Problem::new(
            "spec.hosts",
            format!("{host} is that of {holder}; it is left out here"),
        )
    }

    /// The entries that claim a host, the oldest first.
    pub(super) fn claimants(
        &self,
        host: &str,
    ) -> impl Iterator<Item = (&NamespacedName, &ServiceEntry)> {
        let named = self
            .world
            .hosts
            .get(host)
            .into_iter()
            .flat_map(Claimants::iter);
        named.filter_map(|name| {
            let here = self.world.inhabitants(&name.namespace)?;
            Some((name, here.entries.get(&name.name)?))
        })
    }

    /// The Kubernetes service that would have a host name, if it is of the form that they have.
    pub(super) fn name_of_host(&self, host: &str) -> Option<NamespacedName> {
        let rest = host.strip_suffix(self.mesh.cluster_domain.as_str())?;
        let (name, namespace) = rest.strip_suffix(".svc.")?.split_once('.')?;
        Some(NamespacedName::new(namespace, name))
    }

    /// The Kubernetes service that has a host name.
    pub(super) fn service_of_host(&self, host: &str) -> Option<NamespacedName> {
        let named = self.name_of_host(host)?;
        let here = self.world.inhabitants(&named.namespace)?;
        here.services.contains_key(&named.name).then_some(named)
    }

    /// The hosts that a host stands for through ExternalName Services, the nearest first.
    pub(super) fn alias_targets<'a>(
        &'a self,
        host: &str,
    ) -> impl Iterator<Item = &'a Arc<str>> + use<'a> {
        // This also ends a cycle.
        const MAX_CHAIN: usize = 8;
        let aliases = &self.world.aliases;
        std::iter::successors(aliases.get(host), |host| aliases.get(*host)).take(MAX_CHAIN)
    }

    /// The service that clients of a namespace mean by a host: its object's namespace, and its ports.
    pub(super) fn meant(
        &self,
        host: &str,
        namespace: &str,
    ) -> Option<(&Arc<str>, &Vec<ServicePort>)> {
        let service = self.service_of_host(host);
        let is_own = |object: &NamespacedName| *object.namespace == *namespace;
        let first = |wanted: &dyn Fn(&NamespacedName) -> bool| {
            self.claimants(host)
                .filter(|(name, entry)| wanted(name) && entry.is_exported_to(namespace))
                .min_by_key(|(name, entry)| {
                    let is_canonical = is_own(name) || entry.export_to.is_none();
                    (!is_canonical, entry.created, *name)
                })
                .map(|(name, entry)| (&name.namespace, &entry.ports))
        };
        let own = || first(&|name| is_own(name) && self.visibility(namespace) != Visibility::None);
        let of_service = |service: NamespacedName| {
            let (namespace, here) = self.world.namespaces.get_key_value(&service.namespace)?;
            Some((namespace, &here.services.get(&service.name)?.ports))
        };
        match service {
            Some(service) if is_own(&service) => of_service(service),
            Some(service) => own().or_else(|| of_service(service)),
            None => own()
                .or_else(|| first(&|name| self.visibility(&name.namespace) == Visibility::Public)),
        }
    }

    /// Marks the entries that claim a dirty host, the workloads that back them, and the routes that lead there.
    pub(super) fn expand_dirty_hosts(&mut self) {
        let mut touched = BTreeSet::new();
        let mut entries = BTreeSet::new();
        for host in &std::mem::take(&mut self.dirty_hosts) {
            self.mark_routes_to_host(host);
            for (name, entry) in self.claimants(host) {
                if entries.insert(name.clone()) {
                    self.mark_entry(name, entry, &mut touched);
                }
            }
        }
        self.dirty.extend(touched);
    }

    /// Marks an entry and the workloads that back it.
    pub(super) fn mark_entry(
        &self,
        name: &NamespacedName,
        entry: &ServiceEntry,
        touched: &mut BTreeSet<Subject>,
    ) {
        touched.insert(Subject::Entry(name.clone()));
        if let Some(here) = self.world.inhabitants(&name.namespace)
            && !entry.selector.is_empty()
        {
            super::fold::mark_selected(&name.namespace, here, &entry.selector, touched);
        }
    }
}

/// Kubernetes gives each namespace its name as a label; manifests may leave that out.
pub(super) fn with_name(namespace: &Namespace, name: &str) -> Labels {
    let mut labels = namespace.labels.clone();
    labels
        .entry(wellknown::NAMESPACE_NAME.to_owned())
        .or_insert_with(|| name.to_owned());
    labels
}
