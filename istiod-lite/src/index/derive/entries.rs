// SPDX-License-Identifier: Apache-2.0
//! Derives the resources and conditions of ServiceEntries and WorkloadEntries.

use std::collections::BTreeSet;
use std::sync::Arc;

use proto::workload as wire;

use super::{Derived, Index, NamespaceObjects, networks, service_resource};
use crate::model::endpoint::Endpoint;
use crate::model::mesh_config::Visibility;
use crate::model::service_entry::{Resolution, ServiceEntry, is_wildcard};
use crate::model::waypoint::WaypointChoice;
use crate::model::{Labels, NamespacedName, Problem};
use crate::status;
use crate::translate::ports;
use crate::translate::route::ParentKey;
use crate::translate::service::{self, EntryHost};
use crate::translate::waypoint::{Binding, DestinationKind};
use crate::translate::workload::{self, EndpointInput, EndpointSource};

impl Index {
    /// Derives a service for each host that the entry owns, and a workload for each inline endpoint.
    pub(super) fn derive_entry(&self, name: &NamespacedName) -> Option<Derived> {
        let ns = self.store.objects_in(&name.namespace)?;
        let entry = ns.entries.get(&name.name)?;
        let visibility = self.visibility(&name.namespace);
        if visibility == Visibility::None
            || entry.export_to.as_ref().is_some_and(BTreeSet::is_empty)
        {
            return None;
        }
        let mut derived = Derived::default();
        let binding = self.bind_service(&entry.waypoint, name, visibility, &mut derived.gateways);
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
                self.bind(
                    &choice,
                    name,
                    DestinationKind::Workload,
                    &mut derived.gateways,
                )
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
            derived.resources.push(self.workload_resource(message));
        }
        let ingress = entry.ingress.or(ns.namespace.ingress);
        let bound = status::waypoint_bound(&binding, ingress, DestinationKind::Service);
        let missing = status::waypoint_missing(entry, &binding);
        let has_visibility_rules = self.store.mesh_config.visibility.is_some();
        let applied = status::visibility_applied(visibility).filter(|_| has_visibility_rules);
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

    pub(super) fn derive_workload_entry(&self, name: &NamespacedName) -> Option<Derived> {
        let ns = self.store.objects_in(&name.namespace)?;
        let model = ns.workload_entries.get(&name.name)?;
        let (endpoint, labels) = (&model.endpoint, &model.endpoint.labels);
        let mut gateways = Vec::new();
        let instance = self.instance_of(labels, name, &mut gateways);
        let waypoint = match instance {
            Some(_) => Binding::Unbound,
            None => {
                let choice = WaypointChoice::parse(labels);
                self.bind(&choice, name, DestinationKind::Workload, &mut gateways)
            }
        };
        let services = ns.services_selecting(labels).map(|(service, model)| {
            let service = NamespacedName::new(name.namespace.clone(), service.clone());
            let ports = ports::service_at_endpoint(model, endpoint);
            (workload::service_key(&self.mesh, &service), ports)
        });
        let entries = self.entries_selecting(&name.namespace, ns, labels);
        let entries = entries.map(|(key, entry)| (key, ports::entry_at_endpoint(entry, endpoint)));
        let bound = status::waypoint_bound(&waypoint, None, DestinationKind::Workload);
        let input = EndpointInput {
            source: EndpointSource::WorkloadEntry(name),
            endpoint,
            labels,
            workload_name: &model.workload_name,
            tunnel: model.tunnel,
            network: self.network(),
            services: services.chain(entries).collect(),
            policies: self.policy_names(&name.namespace, ns, labels),
            waypoint,
            application_tunnel: instance.and_then(|gateway| gateway.application_tunnel()),
        };
        let mut message = self.with_network_gateway(workload::endpoint(&self.mesh, input));
        let conflict_message = self.address_conflict(name, endpoint);
        if conflict_message.is_some() {
            // It stays an endpoint of its services, but no proxy finds it by this address.
            message.set_network_mode(wire::NetworkMode::HostNetwork);
        }
        let conflict = status::address_conflict(conflict_message.as_slice());
        Some(Derived {
            resources: vec![self.workload_resource(message)],
            conditions: bound.into_iter().chain(conflict).collect(),
            problems: self
                .missing_gateway("spec.network", endpoint)
                .into_iter()
                .chain(conflict_message.map(|reason| Problem::new("spec.address", reason)))
                .collect(),
            gateways,
            ..Derived::default()
        })
    }

    /// The entries that select a workload with these labels, once per owned host, with that host's resource name.
    pub(super) fn entries_selecting<'a>(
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
