// SPDX-License-Identifier: Apache-2.0
//! ServiceEntries: their claims on hosts and addresses, and their services, inline endpoints and conditions.

mod allocate;

use std::collections::BTreeSet;
use std::mem;
use std::net::IpAddr;
use std::sync::Arc;

use kinds::{Kind, ObjectKey, ServiceEntryAddress};
use proto::workload::NetworkMode;

use self::allocate::Allocator;
use super::addresses::{Claimant, older_endpoint, resolve_vips, single_ip};
use super::binding::{bind_service, bind_workload, instance_of};
use super::hosts::{self, entry_visibility, host_conflict, owned_hosts};
use super::networks::{
    add_sans, identities_on_other_networks, missing_gateway, remote_identities, remote_network,
    with_network_gateway,
};
use super::workload_entry::has_workload;
use crate::index::budget::Item;
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{
    AddressIndex, Derivation, LabelIndex, Links, SelectorIndex, Table, Work,
};
use crate::index::findings::{Findings, add_finding, unmatched_selector};
use crate::index::policy::authorization::policy_names;
use crate::index::routes::waypoint::{WaypointService, waypoint_resources};
use crate::index::state::{Change, Component, State};
use crate::index::statuses::{Origin, Status, Statuses};
use crate::input::istio::endpoint::Endpoint;
use crate::input::istio::mesh_config::Visibility;
use crate::input::istio::service_entry::status::{visibility_applied, waypoint_missing};
use crate::input::istio::service_entry::{Resolution, ServiceEntry, addresses_of, is_wildcard};
use crate::input::route::{Host, ParentKey};
use crate::input::waypoint::WaypointChoice;
use crate::input::waypoint::binding::{Binding, DestinationKind};
use crate::input::waypoint::status::waypoint_bound;
use crate::object::{Labels, NamespacedName, Problem};
use crate::output::xds::service::EntryHost;
use crate::output::xds::workload::{EndpointInput, EndpointSource};
use crate::output::xds::{ports, service, workload};
use crate::status;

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
    /// The entries whose addresses must be allocated again. That waits for the end of a batch, when all claims are known.
    unallocated: BTreeSet<NamespacedName>,
}

impl ServiceEntries {
    pub(crate) fn get(&self, name: &NamespacedName) -> Option<&ServiceEntry> {
        self.objects.get(name)
    }

    pub(crate) fn labels(&self) -> &LabelIndex {
        &self.labels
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

    /// The entries of one namespace that claim a host, the oldest first.
    pub(crate) fn claimants_in<'s>(
        &'s self,
        host: &str,
        namespace: &str,
    ) -> impl Iterator<Item = (&'s NamespacedName, &'s ServiceEntry)> + use<'s> {
        let names = self.by_own_host.get(&workload::host_key(namespace, host));
        names.filter_map(|(_, name)| self.objects.get_key_value(name))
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
                    format!("{range} has no address left for {host}"),
                )
            });
            statuses.set(&object, Origin::Allocation, Vec::from_iter(failures).into());
        }
    }
}

impl Component for ServiceEntries {
    const KINDS: &[Kind] = &[Kind::ServiceEntry];

    fn apply(&mut self, change: &mut Change<'_>) {
        let name = change.name;
        let after = change
            .parse(crate::input::istio::service_entry::parse)
            .flatten();
        let before = self.objects.get(name);
        if before == after.as_ref() {
            return;
        }
        let work = &mut *change.work;

        if let Some(ranges) = change.settings.mesh.auto_allocate {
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

    fn check(&self, state: &State, findings: &mut Findings) {
        for (name, entry) in self.objects.iter() {
            if !entry.selector.is_empty() && !has_workload(state, &name.namespace, &entry.selector)
            {
                let problem = unmatched_selector("spec.workloadSelector", &entry.selector);
                add_finding(findings, name.key(Kind::ServiceEntry), problem);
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

/// A service for each host that an entry owns, a workload for each inline endpoint, and the entry's conditions.
#[derive(Debug, PartialEq, Eq, Hash)]
struct EntryResources(NamespacedName);

impl Derivation for EntryResources {
    /// Set if the entry is within its namespace's budget.
    type Stored = Option<()>;

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::ServiceEntry))
    }

    fn derive(&self, state: &State) -> Option<Derived<Option<()>>> {
        let name = &self.0;
        let entry = state.workloads.entries.get(name)?;
        let visibility = entry_visibility(state, &name.namespace);
        let mut derived = Derived::default();
        if visibility == Visibility::None
            || entry.export_to.as_ref().is_some_and(BTreeSet::is_empty)
        {
            return Some(derived);
        }

        let created = entry.created.unwrap_or_default();
        let item = Item::new(
            name.key(Kind::ServiceEntry),
            created,
            "to any client".to_owned(),
        );
        if !derived
            .charges
            .admit(state, item, expanded_bytes(state, name, entry))
        {
            return Some(derived);
        }
        derived.stored = Some(());

        let namespace = state.workloads.namespaces.get(&name.namespace);
        let binding = bind_service(state, &entry.waypoint, name, visibility);
        let hosts = owned_hosts(state, name, entry);
        let resolved = resolve_vips(state, name, entry);
        let mut identities = remote_identities(state, &name.namespace, &entry.selector);
        identities.extend(identities_on_other_networks(
            state,
            &name.namespace,
            &entry.endpoints,
        ));

        let input = service::ServiceInput {
            name,
            namespace,
            network: state.network(),
            waypoint: &binding,
        };

        for host in &hosts {
            let canonical = hosts::canonical(state, name, entry, host);
            let mut message = service::host(
                EntryHost {
                    host,
                    entry,
                    canonical,
                    visibility,
                    vips: &resolved.vips,
                },
                input,
            );

            add_sans(&mut message, identities.clone());
            derived.resources.push(Resource::service(
                &workload::host_key(&name.namespace, host),
                message,
            ));
        }

        let at_waypoints = WaypointService {
            parent: &ParentKey::ServiceEntry(name.clone()),
            created,
            hosts: &Vec::from_iter(hosts.iter().map(|host| &***host)),
            ports: &entry.ports,
            binding: &binding,
        };
        let resources = waypoint_resources(state, &at_waypoints, &mut derived.charges);
        derived.resources.extend(resources);
        derived
            .resources
            .extend(inline_workloads(state, name, entry, &hosts));

        let conditions = &mut derived.conditions;
        conditions.extend(waypoint_bound(
            &binding,
            entry.ingress.or(namespace.ingress),
            DestinationKind::Service,
        ));
        conditions.extend(waypoint_missing(entry, &binding));
        if state.mesh_config().visibility.is_some() {
            conditions.extend(visibility_applied(visibility));
        }
        conditions.extend(status::address_conflict(&resolved.conflicts));

        let problems = &mut derived.problems;
        problems.extend(
            resolved
                .conflicts
                .iter()
                .map(|reason| Problem::new("spec.addresses", reason)),
        );
        for endpoint in &entry.endpoints {
            problems.extend(missing_gateway(state, "spec.endpoints.network", endpoint));
        }
        let owned = BTreeSet::from_iter(hosts);
        for host in entry.hosts.iter().filter(|host| !owned.contains(host)) {
            problems.push(host_conflict(state, name, host));
        }
        Some(derived)
    }

    fn store(&self, admitted: Option<()>, state: &mut State, work: &mut Work) {
        state
            .workloads
            .entries
            .admitted
            .set(&self.0, admitted, work);
    }
}

/// An estimate of an entry's services, and of its hosts in the Workloads of its endpoints.
fn expanded_bytes(state: &State, name: &NamespacedName, entry: &ServiceEntry) -> usize {
    const RESOURCE_BYTES: usize = 256;
    const ADDRESS_BYTES: usize = 24;
    const PORT_BYTES: usize = 8;

    let workloads = &state.workloads;
    let endpoints = entry.endpoints.len()
        + workloads
            .pods
            .labels()
            .selected(&name.namespace, &entry.selector)
            .count()
        + workloads
            .workload_entries
            .selected(&name.namespace, &entry.selector)
            .count();
    let identities = entry
        .subject_alt_names
        .iter()
        .map(String::len)
        .sum::<usize>();
    let exports = entry
        .export_to
        .iter()
        .flatten()
        .map(String::len)
        .sum::<usize>();
    let service = RESOURCE_BYTES + entry.vips.len() * ADDRESS_BYTES + identities + exports;

    let hosts = entry.hosts.iter().map(|host| {
        let membership = name.namespace.len() + host.len() + entry.ports.len() * PORT_BYTES;
        service + membership * (endpoints + 1)
    });
    hosts.sum::<usize>() + entry.endpoints.len() * RESOURCE_BYTES
}

/// The Workloads of an entry's inline endpoints, or of its hosts if those are its endpoints.
fn inline_workloads(
    state: &State,
    name: &NamespacedName,
    entry: &ServiceEntry,
    hosts: &[&Host],
) -> Vec<Resource> {
    let resource = |endpoint: &Endpoint, backed: &[&Host], waypoint: Binding| {
        let ports = ports::entry_at_endpoint(entry, endpoint);
        let services = backed
            .iter()
            .map(|host| (workload::host_key(&name.namespace, host), ports.clone()));
        let own_gateway = instance_of(state, &endpoint.labels, name);
        let input = EndpointInput {
            source: EndpointSource::ServiceEntry(name),
            endpoint,
            labels: &entry.labels,
            workload_name: &name.name,
            tunnel: entry.tunnel,
            network: state.network(),
            services: services.collect(),
            policies: policy_names(state, &name.namespace, &entry.labels),
            waypoint,
            application_tunnel: own_gateway.and_then(|gateway| gateway.application_tunnel()),
        };

        let mut message = with_network_gateway(state, workload::endpoint(state.mesh(), input));

        // It stays an endpoint of its hosts, but no proxy finds it by an address that an older entry protects.
        let own = Claimant {
            kind: Kind::ServiceEntry,
            name,
        };
        let ip = endpoint
            .ip()
            .filter(|_| remote_network(state, endpoint).is_none());
        if ip
            .and_then(|ip| older_endpoint(state, own, entry.created, ip))
            .is_some()
        {
            message.set_network_mode(NetworkMode::HostNetwork);
        }
        Resource::workload(message)
    };

    let mut resources = Vec::new();
    if entry.hosts_are_endpoints() {
        // A waypoint connects to any name under a wildcard endpoint, which is intended only for DYNAMIC_DNS.
        let is_dynamic = entry.resolution == Resolution::DynamicDns;
        for host in hosts.iter().filter(|host| is_dynamic || !is_wildcard(host)) {
            resources.push(resource(
                &Endpoint::from_hostname(host),
                &[host],
                Binding::Unbound,
            ));
        }
    } else if !hosts.is_empty() {
        for endpoint in &entry.endpoints {
            let waypoint = bind_workload(state, &WaypointChoice::parse(&endpoint.labels), name);
            resources.push(resource(endpoint, hosts, waypoint));
        }
    }
    resources
}

/// The entries that select a workload with these labels, once per owned host, with that host's resource name.
pub(crate) fn entries_selecting<'s>(
    state: &'s State,
    namespace: &str,
    labels: &Labels,
) -> Vec<(String, &'s ServiceEntry)> {
    let mut selecting = Vec::new();
    let entries = &state.workloads.entries;
    for (name, entry) in entries.selecting(namespace, labels) {
        if !entries.admitted.contains_key(name) {
            continue;
        }
        let hosts = owned_hosts(state, name, entry).into_iter();
        selecting.extend(hosts.map(|host| (workload::host_key(namespace, host), entry)));
    }
    selecting
}
