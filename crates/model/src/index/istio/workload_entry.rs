// SPDX-License-Identifier: Apache-2.0
//! WorkloadEntries in the index: what a change marks dirty, and their Workloads and conditions.

use proto::workload as wire;

use crate::index::addresses::Rank;
use crate::index::derive::workload_resource;
use crate::index::{Derived, DirtyKey, Index};
use crate::input::istio::workload_entry::WorkloadEntry;
use crate::input::kubernetes::pod::Tunnel;
use crate::input::waypoint::WaypointChoice;
use crate::input::waypoint::binding::{Binding, DestinationKind};
use crate::input::waypoint::status::waypoint_bound;
use crate::object::{NamespacedName, Problem};
use crate::output::xds::workload::{EndpointInput, EndpointSource};
use crate::output::xds::{ports, workload};
use crate::status;

impl Index {
    /// The service account of a WorkloadEntry whose traffic ztunnel captures. `None` for any other entry.
    pub fn machine_service_account(&self, namespace: &str, name: &str) -> Option<&str> {
        let entry = self
            .store
            .objects_in(namespace)?
            .workload_entries
            .get(name)?;
        let account = match entry.endpoint.service_account.as_str() {
            "" => "default",
            account => account,
        };
        (entry.tunnel == Tunnel::Captured).then_some(account)
    }

    pub(in crate::index) fn set_workload_entry(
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

    pub(in crate::index) fn derive_workload_entry(&self, name: &NamespacedName) -> Option<Derived> {
        let ns = self.store.objects_in(&name.namespace)?;
        let model = ns.workload_entries.get(&name.name)?;
        let (endpoint, labels) = (&model.endpoint, &model.endpoint.labels);
        let mut gateways = Vec::new();
        let instance = self.instance_of(labels, name, &mut gateways);
        let waypoint = match instance {
            Some(_) => Binding::Unbound,
            None => self.bind_workload(&WaypointChoice::parse(labels), name, &mut gateways),
        };
        let services = ns.services_selecting(labels).map(|(service, model)| {
            let service = NamespacedName::new(name.namespace.clone(), service.clone());
            let ports = ports::service_at_endpoint(model, endpoint);
            (workload::service_key(&self.mesh, &service), ports)
        });
        let entries = self.entries_selecting(&name.namespace, ns, labels);
        let entries = entries.map(|(key, entry)| (key, ports::entry_at_endpoint(entry, endpoint)));
        let bound = waypoint_bound(&waypoint, None, DestinationKind::Workload);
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
        if let Some(external) = &model.external {
            self.complete_external(external, &mut message);
        }
        let conflict_message = self.address_conflict(name, endpoint);
        if conflict_message.is_some() {
            // It stays an endpoint of its services, but no proxy finds it by this address.
            message.set_network_mode(wire::NetworkMode::HostNetwork);
        }
        let address_field = match model.external {
            Some(_) => "spec.workloadIPs",
            None => "spec.address",
        };
        let conflict = status::address_conflict(conflict_message.as_slice());
        Some(Derived {
            resources: vec![workload_resource(message)],
            conditions: bound.into_iter().chain(conflict).collect(),
            problems: self
                .missing_gateway("spec.network", endpoint)
                .into_iter()
                .chain(conflict_message.map(|reason| Problem::new(address_field, reason)))
                .collect(),
            gateways,
            ..Derived::default()
        })
    }
}
