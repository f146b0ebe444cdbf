// SPDX-License-Identifier: Apache-2.0
//! ServiceEntries, by their claims on hosts and addresses.

mod allocate;
mod listed;
pub(crate) mod merged_ports;
mod resources;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::mem;
use std::net::IpAddr;
use std::sync::Arc;

use kinds::{Kind, ServiceEntryAddress};

use self::allocate::Allocator;
use self::listed::ListedAddresses;
use self::merged_ports::host_ports;
use self::resources::EntryResources;
use super::addresses::single_ip;
use super::hosts::owned_hosts;
use super::workload_entry::has_workload;
use crate::finding::Code;
use crate::index::engine::{AddressIndex, LabelIndex, Links, SelectorIndex, Table, Work};
use crate::index::findings::{Findings, add_finding, unmatched_selector};
use crate::index::remote::derive::has_remote_endpoints;
use crate::index::remote::entries::{is_global, shared_name};
use crate::index::state::{Change, Component, State};
use crate::index::statuses::{Origin, Status, Statuses};
use crate::input::istio::endpoint::Endpoint;
use crate::input::istio::service_entry::{ServiceEntry, addresses_of};
use crate::input::kubernetes::service::ServicePort;
use crate::input::route::Host;
use crate::mesh::VipRanges;
use crate::object::{Labels, NamespacedName, Problem};
use crate::output::xds::workload;

/// An object with its creation time. The oldest sorts first.
pub(crate) type ByAge = (Option<i64>, NamespacedName);

/// The ServiceEntries, by what they claim and select.
#[derive(Debug, Default)]
pub(crate) struct ServiceEntries {
    objects: Table<NamespacedName, ServiceEntry>,
    /// Their own labels, which their inline endpoints have for policies.
    labels: LabelIndex,
    selectors: SelectorIndex,
    by_host: Links<Host, ByAge>,
    /// By `namespace/host`.
    by_own_host: Links<String, ByAge>,
    by_address: AddressIndex<ByAge>,
    by_allocated_address: AddressIndex<ByAge>,
    by_endpoint_address: AddressIndex<ByAge>,
    /// Those that are visible to any client and within their namespace's budget.
    admitted: Table<NamespacedName, ()>,
    /// `None` unless auto-allocation is enabled.
    allocator: Option<Allocator>,
    listed: ListedAddresses,
    /// The entries whose addresses must be allocated again. That waits for the end of a batch, when all claims are known.
    unallocated: BTreeSet<NamespacedName>,
}

impl ServiceEntries {
    pub(crate) fn get(&self, name: &NamespacedName) -> Option<&ServiceEntry> {
        self.objects.get(name)
    }

    pub(crate) fn objects(&self) -> &Table<NamespacedName, ServiceEntry> {
        &self.objects
    }

    pub(crate) fn labels(&self) -> &LabelIndex {
        &self.labels
    }

    pub(crate) fn selectors(&self) -> &SelectorIndex {
        &self.selectors
    }

    /// The entries by their single addresses.
    pub(crate) fn by_address(&self) -> &AddressIndex<ByAge> {
        &self.by_address
    }

    /// The entries by the addresses that were allocated to their hosts.
    pub(crate) fn by_allocated_address(&self) -> &AddressIndex<ByAge> {
        &self.by_allocated_address
    }

    /// The entries by the addresses of their inline endpoints.
    pub(crate) fn by_endpoint_address(&self) -> &AddressIndex<ByAge> {
        &self.by_endpoint_address
    }

    /// The entries of a namespace that select a workload with these labels.
    pub(crate) fn selecting<'s>(
        &'s self,
        namespace: &str,
        labels: &Labels,
    ) -> impl Iterator<Item = (&'s NamespacedName, &'s ServiceEntry)> + use<'s> {
        let names = self.selectors.selecting(namespace, labels).into_iter();
        names.filter_map(|name| self.objects.get_key_value(name))
    }

    /// The entries that claim a host, the oldest first.
    pub(crate) fn claimants<'s>(
        &'s self,
        host: &str,
    ) -> impl Iterator<Item = (&'s NamespacedName, &'s ServiceEntry)> + use<'s> {
        self.by_host
            .get(host)
            .filter_map(|(_, name)| self.objects.get_key_value(name))
    }

    /// The entries of one namespace that claim a host, the oldest first, up to [`Self::MAX_CLAIMANTS`].
    pub(crate) fn claimants_in<'s>(
        &'s self,
        host: &str,
        namespace: &str,
    ) -> impl Iterator<Item = (&'s NamespacedName, &'s ServiceEntry)> + use<'s> {
        let names = self.by_own_host.get(&workload::host_key(namespace, host));
        names
            .take(Self::MAX_CLAIMANTS)
            .filter_map(|(_, name)| self.objects.get_key_value(name))
    }

    /// Each route to a host reads its entries.
    pub(crate) const MAX_CLAIMANTS: usize = 128;

    pub(crate) fn has_excess_claimants(&self, host: &str, namespace: &str) -> bool {
        self.by_own_host
            .get(&workload::host_key(namespace, host))
            .len()
            > Self::MAX_CLAIMANTS
    }

    /// The oldest entry of a namespace that claims a host.
    pub(crate) fn oldest_claimant(&self, host: &str, namespace: &str) -> Option<&NamespacedName> {
        let (_, name) = self
            .by_own_host
            .get(&workload::host_key(namespace, host))
            .next()?;
        Some(name)
    }

    /// Allocates VIPs to the entries that have changed. They take effect when they are read back from the status.
    pub(crate) fn allocate(&mut self, statuses: &mut Statuses) {
        let Some(allocator) = &mut self.allocator else {
            return;
        };
        for name in mem::take(&mut self.unallocated) {
            let object = name.key(Kind::ServiceEntry);
            let Some(entry) = self.objects.get(&name) else {
                allocator.remove_pending(&name);
                statuses.set_allocation(&object, None);
                statuses.set(&object, Origin::Allocation, Status::default());
                continue;
            };
            let allocated = allocator.allocate(&name, entry);

            let addresses = allocated
                .addresses
                .iter()
                .map(|(host, ip)| ServiceEntryAddress {
                    value: ip.to_string(),
                    host: host.to_string(),
                });
            statuses.set_allocation(&object, Some(addresses.collect()));

            let failures = allocated.exhausted.iter().map(|(host, range)| {
                Problem::new(
                    "status.addresses",
                    format!(
                        "{range} has no address left for {host} in namespace {}",
                        name.namespace
                    ),
                )
            });
            statuses.set(&object, Origin::Allocation, Vec::from_iter(failures).into());
        }
    }

    fn set(
        &mut self,
        name: &NamespacedName,
        after: Option<ServiceEntry>,
        ranges: Option<VipRanges>,
        work: &mut Work,
    ) {
        let before = self.objects.get(name);
        if before == after.as_ref() {
            return;
        }

        if let Some(ranges) = ranges {
            let allocator = self.allocator.get_or_insert_with(|| Allocator::new(ranges));
            if let Some(before) = before {
                allocator.release(name, before);
            }
            if let Some(after) = &after {
                self.unallocated.extend(allocator.claim(name, after));
            }
            self.unallocated.insert(name.clone());
        }

        if let Some(before) = before {
            let claimant = (before.created, name.clone());
            self.by_allocated_address
                .replace(&claimant, &allocated_addresses(before), &[], work);
            self.by_endpoint_address
                .replace(&claimant, &endpoint_addresses(before), &[], work);
        }
        if let Some(after) = &after {
            let claimant = (after.created, name.clone());
            self.by_allocated_address
                .replace(&claimant, &[], &allocated_addresses(after), work);
            self.by_endpoint_address
                .replace(&claimant, &[], &endpoint_addresses(after), work);
        }

        // An entry that was created again ranks differently, so its previous claims end.
        let mut claimed_addresses = before.map_or_else(Vec::new, single_addresses);
        if let Some(before) = before
            && after
                .as_ref()
                .is_none_or(|after| after.created != before.created)
        {
            let claimant = (before.created, name.clone());
            self.by_host.set(&claimant, [], work);
            self.by_own_host.set(&claimant, [], work);
            self.by_address
                .replace(&claimant, &mem::take(&mut claimed_addresses), &[], work);
        }

        if let Some(after) = &after {
            let claimant = (after.created, name.clone());
            let own_hosts = after
                .hosts
                .iter()
                .map(|host| workload::host_key(&name.namespace, host));
            self.by_host
                .set(&claimant, after.hosts.iter().cloned(), work);
            self.by_own_host.set(&claimant, own_hosts, work);
            self.by_address.replace(
                &claimant,
                &claimed_addresses,
                &single_addresses(after),
                work,
            );
        }

        self.labels.set(
            name,
            after.as_ref().map(|entry| Arc::new(entry.labels.clone())),
            work,
        );
        self.selectors
            .set(name, after.as_ref().map(|entry| &entry.selector), work);
        self.objects.set(name, after, work);
        work.ensure(EntryResources(name.clone()));
    }
}

impl Component for ServiceEntries {
    const KINDS: &[Kind] = &[Kind::ServiceEntry];

    fn apply(&mut self, change: &mut Change<'_>) {
        let name = change.name;
        let after = change.parse(crate::input::istio::service_entry::parse);
        let ranges = change.settings.mesh.auto_allocate;
        let changed = match ranges {
            Some(ranges) => self.listed.set(name, after, ranges),
            None => vec![(name.clone(), after)],
        };
        for (name, after) in changed {
            self.set(&name, after, ranges, change.work);
        }
    }

    fn check(&self, state: &State, findings: &mut Findings) {
        if let Some(ranges) = state.mesh().auto_allocate {
            for (name, problem) in self.listed.problems(ranges) {
                add_finding(
                    findings,
                    Code::Conflict,
                    name.key(Kind::ServiceEntry),
                    problem,
                );
            }
        }
        for (name, entry) in self.objects.iter() {
            if !entry.selector.is_empty()
                && !has_workload(state, &name.namespace, &entry.selector)
                && !has_remote_endpoints(state, &shared_name(name))
            {
                let mut problem = unmatched_selector("spec.workloadSelector", &entry.selector);
                if is_global(entry) {
                    problem.reason +=
                        ", and no linked cluster has a global entry of this name with endpoints";
                }
                add_finding(
                    findings,
                    Code::NoMatchingWorkload,
                    name.key(Kind::ServiceEntry),
                    problem,
                );
            }
        }
    }
}

fn allocated_addresses(entry: &ServiceEntry) -> Vec<IpAddr> {
    let hosts = entry.hosts_needing_vips();
    hosts
        .flat_map(|host| addresses_of(&entry.allocated, host))
        .collect()
}

fn endpoint_addresses(entry: &ServiceEntry) -> Vec<IpAddr> {
    entry.endpoints.iter().filter_map(Endpoint::ip).collect()
}

fn single_addresses(entry: &ServiceEntry) -> Vec<IpAddr> {
    entry.vips.iter().filter_map(single_ip).collect()
}

/// The resource name of each host whose endpoints an entry selects.
pub(crate) fn served_hosts(state: &State, name: &NamespacedName) -> Vec<String> {
    let entries = &state.workloads.entries;
    let entry = entries
        .get(name)
        .filter(|_| entries.admitted.contains_key(name));
    let hosts = entry
        .into_iter()
        .flat_map(|entry| owned_hosts(state, name, entry));
    hosts
        .map(|host| workload::host_key(&name.namespace, host))
        .collect()
}

/// The resource name and the ports of each host whose entry selects a workload with these labels.
pub(crate) fn entries_selecting<'s>(
    state: &'s State,
    namespace: &str,
    labels: &Labels,
) -> Vec<(String, Cow<'s, [ServicePort]>)> {
    let mut selecting = Vec::new();
    let entries = &state.workloads.entries;
    for (name, entry) in entries.selecting(namespace, labels) {
        if !entries.admitted.contains_key(name) {
            continue;
        }
        let hosts = owned_hosts(state, name, entry).into_iter();
        selecting.extend(hosts.map(|host| {
            let ports = host_ports(state, name, entry, host);
            (workload::host_key(namespace, host), ports)
        }));
    }
    selecting
}
