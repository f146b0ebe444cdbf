// SPDX-License-Identifier: Apache-2.0
//! ServiceEntries in the index: what a change marks dirty, and their services, inline endpoints and conditions.

pub(crate) mod allocate;

use std::collections::BTreeSet;
use std::sync::Arc;

use proto::workload as wire;

use crate::index::addresses::{Claim, Rank};
use crate::index::derive::{service_resource, workload_resource};
use crate::index::store::NamespaceObjects;
use crate::index::{Derived, DirtyKey, Index, networks};
use crate::input::istio::endpoint::Endpoint;
use crate::input::istio::mesh_config::Visibility;
use crate::input::istio::service_entry::status::{visibility_applied, waypoint_missing};
use crate::input::istio::service_entry::{Resolution, ServiceEntry, is_wildcard};
use crate::input::route::ParentKey;
use crate::input::waypoint::WaypointChoice;
use crate::input::waypoint::binding::{Binding, DestinationKind};
use crate::input::waypoint::status::waypoint_bound;
use crate::object::{Labels, NamespacedName, Problem};
use crate::output::xds::service::EntryHost;
use crate::output::xds::workload::{EndpointInput, EndpointSource};
use crate::output::xds::{ports, service, workload};
use crate::status;

impl Index {
    pub(in crate::index) fn set_entry(
        &mut self,
        name: &NamespacedName,
        after: Option<ServiceEntry>,
    ) {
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

    /// Marks everything that depends on the visibility of a namespace's ServiceEntries.
    pub(in crate::index) fn mark_entries_of(&mut self, namespace: &str) {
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

    /// Derives a service for each host that the entry owns, and a workload for each inline endpoint.
    pub(in crate::index) fn derive_entry(&self, name: &NamespacedName) -> Option<Derived> {
        let ns = self.store.objects_in(&name.namespace)?;
        let entry = ns.entries.get(&name.name)?;
        let visibility = self.visibility(&name.namespace);
        let mut derived = Derived::default();
        // Even without resources, the entry tracks its Gateways: the status of other objects depends on its binding.
        let binding = self.bind_service(&entry.waypoint, name, visibility, &mut derived.gateways);
        if visibility == Visibility::None
            || entry.export_to.as_ref().is_some_and(BTreeSet::is_empty)
        {
            return Some(derived);
        }
        let input = service::ServiceInput {
            name,
            namespace: &ns.namespace,
            network: self.network(),
            waypoint: &binding,
        };
        let parent = ParentKey::ServiceEntry(name.clone());
        let hosts: Vec<&Arc<str>> = self.owned_hosts(name, entry).collect();
        let remote_identities = self.entry_remote_identities(&name.namespace, ns, entry);
        let resolved = self.resolve_vips(name, entry);
        for host in &hosts {
            let mut message = service::host(
                EntryHost {
                    host,
                    entry,
                    canonical: self.canonical(name, entry, host),
                    visibility,
                    vips: &resolved.vips,
                },
                input,
            );
            networks::add_sans(&mut message, remote_identities.clone());
            let resources = self.waypoint_resources(&parent, host, &entry.ports, &binding);
            derived.waypoint_resources.extend(resources);
            let key = workload::host_key(&name.namespace, host);
            derived.resources.push(service_resource(key, message));
        }
        let host_endpoints: Vec<_> = hosts
            .iter()
            .map(|host| Endpoint::from_hostname(host))
            .collect();
        let endpoints: Vec<(&Endpoint, &[&Arc<str>])> = if entry.hosts_are_endpoints() {
            // A waypoint connects to any name under a wildcard endpoint, which is intended only for DYNAMIC_DNS.
            let is_dynamic = entry.resolution == Resolution::DynamicDns;
            let pairs = host_endpoints.iter().zip(hosts.chunks(1));
            pairs
                .filter(|(_, host)| is_dynamic || !is_wildcard(host[0]))
                .collect()
        } else if hosts.is_empty() {
            Vec::new()
        } else {
            entry
                .endpoints
                .iter()
                .map(|endpoint| (endpoint, &*hosts))
                .collect()
        };
        for (endpoint, backed) in endpoints {
            let waypoint = if entry.hosts_are_endpoints() {
                Binding::Unbound
            } else {
                let choice = WaypointChoice::parse(&endpoint.labels);
                self.bind_workload(&choice, name, &mut derived.gateways)
            };
            let inline = InlineEndpoint {
                name,
                ns,
                entry,
                endpoint,
                waypoint,
                hosts: backed,
            };
            let message = self.inline_workload(inline, &mut derived.gateways);
            let message = self.with_network_gateway(message);
            derived.resources.push(workload_resource(message));
        }
        let ingress = entry.ingress.or(ns.namespace.ingress);
        let bound = waypoint_bound(&binding, ingress, DestinationKind::Service);
        let missing = waypoint_missing(entry, &binding);
        let has_visibility_rules = self.store.mesh_config.visibility.is_some();
        let applied = visibility_applied(visibility).filter(|_| has_visibility_rules);
        derived.conditions = bound.into_iter().chain(missing).chain(applied).collect();
        derived
            .conditions
            .extend(status::address_conflict(&resolved.conflicts));
        let conflicts = resolved.conflicts.iter();
        derived.problems = conflicts
            .map(|reason| Problem::new("spec.addresses", reason))
            .collect();
        let unreachable = entry
            .endpoints
            .iter()
            .filter_map(|endpoint| self.missing_gateway("spec.endpoints.network", endpoint));
        derived.problems.extend(unreachable);
        let owned: BTreeSet<_> = hosts.into_iter().collect();
        let not_owned = entry.hosts.iter().filter(|host| !owned.contains(host));
        derived
            .problems
            .extend(not_owned.map(|host| self.host_conflict(name, host)));
        Some(derived)
    }

    /// Builds the Workload message of an inline endpoint.
    fn inline_workload(
        &self,
        inline: InlineEndpoint<'_>,
        gateways: &mut Vec<NamespacedName>,
    ) -> wire::Workload {
        let InlineEndpoint {
            name,
            ns,
            entry,
            endpoint,
            waypoint,
            hosts,
        } = inline;
        let instance = self.instance_of(&endpoint.labels, name, gateways);
        let ports = ports::entry_at_endpoint(entry, endpoint);
        let service = |host: &&Arc<str>| (workload::host_key(&name.namespace, host), ports.clone());
        let input = EndpointInput {
            source: EndpointSource::ServiceEntry(name),
            endpoint,
            labels: &entry.labels,
            workload_name: &name.name,
            tunnel: entry.tunnel,
            network: self.network(),
            services: hosts.iter().map(service).collect(),
            policies: self.policy_names(&name.namespace, ns, &entry.labels),
            waypoint,
            application_tunnel: instance.and_then(|gateway| gateway.application_tunnel()),
        };
        workload::endpoint(&self.mesh, input)
    }

    /// The entries that select a workload with these labels, once per owned host, with that host's resource name.
    pub(in crate::index) fn entries_selecting<'a>(
        &'a self,
        namespace: &'a Arc<str>,
        ns: &'a NamespaceObjects,
        labels: &'a Labels,
    ) -> impl Iterator<Item = (String, &'a ServiceEntry)> {
        ns.entries_selecting(labels).flat_map(move |(name, entry)| {
            let name = NamespacedName::new(namespace.clone(), name.clone());
            let hosts: Vec<_> = self.owned_hosts(&name, entry).collect();
            let key = move |host: &Arc<str>| (workload::host_key(namespace, host), entry);
            hosts.into_iter().map(key)
        })
    }
}

fn claims(entry: Option<&ServiceEntry>) -> Vec<Claim> {
    entry.map_or_else(Vec::new, |entry| {
        let rank = Rank::Declared(entry.created);
        entry.vips.iter().map(|vip| (*vip, rank)).collect()
    })
}

/// An inline endpoint of a ServiceEntry.
struct InlineEndpoint<'a> {
    name: &'a NamespacedName,
    ns: &'a NamespaceObjects,
    entry: &'a ServiceEntry,
    endpoint: &'a Endpoint,
    waypoint: Binding,
    /// The hosts that it backs.
    hosts: &'a [&'a Arc<str>],
}
