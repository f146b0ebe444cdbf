// SPDX-License-Identifier: Apache-2.0
//! Multi-network support: the gateway of each network, and the identities of endpoints on other networks.

use std::collections::BTreeSet;
use std::sync::Arc;

use proto::workload as wire;
use spiffe::SpiffeId;

use super::derive::workload_resource;
use super::kubernetes::namespace::mark_namespace;
use super::links::{link, unlink};
use super::remote::Topology;
use super::store::NamespaceObjects;
use super::{Derived, DirtyKey, Index};
use crate::input::gateway_api::network_gateway::{GatewayRole, NetworkGateway};
use crate::input::istio::endpoint::Endpoint;
use crate::input::istio::service_entry::ServiceEntry;
use crate::object::{Labels, NamespacedName, Problem};
use crate::output::xds::network_gateway;

impl Index {
    /// The network of this cluster's pods.
    pub(super) fn network(&self) -> &str {
        let root = self.store.objects_in(&self.startup.installation.namespace);
        root.map_or("", |ns| &ns.namespace.network)
    }

    /// Derives a workload for each address of a network's gateways. If two Gateways have the same address, the first
    /// wins.
    pub(super) fn derive_network(&self, network: &str) -> Option<Derived> {
        let mut seen = BTreeSet::new();
        let mut derived = Derived::default();
        for (name, gateway) in self.network_gateways(network) {
            for address in &gateway.addresses {
                if seen.insert(network_gateway::uid(gateway, address)) {
                    let message =
                        network_gateway::workload(&self.mesh, &name.namespace, gateway, address);
                    derived.resources.push(workload_resource(message));
                }
            }
        }
        Some(derived)
    }

    /// Sets the gateway through which other networks reach a workload.
    pub(super) fn with_network_gateway(&self, message: wire::Workload) -> wire::Workload {
        wire::Workload {
            network_gateway: self.gateway_address(&message.network),
            ..message
        }
    }

    /// The gateway address for workloads on `network`: that of the first remote Gateway. For a network other than ours,
    /// falls back to an east-west Gateway.
    pub(super) fn gateway_address(&self, network: &str) -> Option<wire::GatewayAddress> {
        let is_remote = network != self.network();
        let (name, gateway) = self
            .network_gateways(network)
            .filter(|(_, gateway)| is_remote || gateway.role == GatewayRole::Remote)
            .min_by_key(|(name, gateway)| (gateway.role, *name))?;
        network_gateway::reference(&name.namespace, gateway)
    }

    /// This cluster's network, and its east-west gateways.
    pub(super) fn topology(&self) -> Topology {
        let gateways = self.network_gateways(self.network());
        let own = gateways.filter(|(_, gateway)| gateway.role == GatewayRole::EastWest);
        Topology {
            network: self.network().to_owned(),
            gateways: own
                .map(|(name, gateway)| (name.clone(), gateway.clone()))
                .collect(),
        }
    }

    /// The gateways of a network: those of this cluster, sorted by name, then those of remote clusters.
    pub(super) fn network_gateways(
        &self,
        network: &str,
    ) -> impl Iterator<Item = (&NamespacedName, &NetworkGateway)> {
        let names = self.store.gateways_by_network.get(network);
        let local = names.into_iter().flatten().filter_map(|name| {
            let ns = self.store.objects_in(&name.namespace)?;
            let gateway = ns.gateways.get(&name.name)?;
            Some((name, gateway.network_gateway.as_ref()?))
        });
        local.chain(self.remote_gateways(network))
    }

    /// The problem for an endpoint on a network that has no gateway.
    pub(super) fn missing_gateway(&self, field: &str, endpoint: &Endpoint) -> Option<Problem> {
        let network = self.remote_network(endpoint)?;
        self.gateway_address(network).is_none().then(|| {
            Problem::new(
                field,
                format!(
                    "no Gateway of class istio-remote exists for network {network:?}: clients can't reach it"
                ),
            )
        })
    }

    /// The network of an endpoint, if it is not the cluster's.
    fn remote_network<'a>(&self, endpoint: &'a Endpoint) -> Option<&'a str> {
        let network = endpoint.network.as_deref();
        network.filter(|network| *network != self.network())
    }

    /// The identities of a Kubernetes service's endpoints on other networks.
    pub(super) fn remote_identities(
        &self,
        namespace: &str,
        ns: &NamespaceObjects,
        selector: &Labels,
    ) -> BTreeSet<String> {
        if selector.is_empty() {
            return BTreeSet::new();
        }
        let selected = ns.selected_workload_entries(selector);
        let endpoints = selected.filter_map(|name| ns.workload_entries.get(name));
        self.identities(namespace, endpoints.map(|entry| &entry.endpoint))
    }

    /// The identities of a ServiceEntry's endpoints on other networks.
    pub(super) fn entry_remote_identities(
        &self,
        namespace: &str,
        ns: &NamespaceObjects,
        entry: &ServiceEntry,
    ) -> BTreeSet<String> {
        let mut accounts = self.remote_identities(namespace, ns, &entry.selector);
        accounts.extend(self.identities(namespace, entry.endpoints.iter()));
        accounts
    }

    fn identities<'a>(
        &self,
        namespace: &str,
        endpoints: impl Iterator<Item = &'a Endpoint>,
    ) -> BTreeSet<String> {
        let remote = endpoints.filter(|endpoint| self.remote_network(endpoint).is_some());
        // Skip endpoints without a service account: any pod may run as the default account.
        let accounts = remote.map(|endpoint| endpoint.service_account.as_str());
        let accounts = accounts.filter(|account| !account.is_empty());
        let identity =
            |account: &str| SpiffeId::new(&self.mesh.trust_domain, namespace, account).ok();
        accounts
            .filter_map(identity)
            .map(|id| id.to_string())
            .collect()
    }

    /// Moves a Gateway from the network `before` to `after`, and marks its dependents. `update` stores the new Gateway.
    pub(super) fn change_network_gateway(
        &mut self,
        name: &NamespacedName,
        before: Option<&str>,
        after: Option<&str>,
        update: impl FnOnce(&mut Self),
    ) {
        let networks: BTreeSet<Arc<str>> = before.into_iter().chain(after).map(Arc::from).collect();
        let addresses = |index: &Self| -> Vec<_> {
            networks
                .iter()
                .map(|network| index.gateway_address(network))
                .collect()
        };
        let old = addresses(self);
        if let Some(network) = before {
            unlink(&mut self.store.gateways_by_network, network, name);
        }
        if let Some(network) = after {
            link(&mut self.store.gateways_by_network, network, name);
        }
        update(self);
        let new = addresses(self);
        for ((network, old), new) in networks.iter().zip(old).zip(new) {
            self.dirty.insert(DirtyKey::Network(network.clone()));
            self.mark_shared_services();
            if old != new {
                self.mark_network(network);
            }
        }
    }

    /// Marks all workloads of a network.
    pub(super) fn mark_network(&mut self, network: &str) {
        let mut dirty = BTreeSet::new();
        let local = network == self.network();
        for (namespace, ns) in &self.store.namespaces {
            if local {
                mark_namespace(namespace, ns, &mut dirty);
                continue;
            }
            let on_network = |endpoint: &Endpoint| endpoint.network.as_deref() == Some(network);
            let qualify = |name: &Arc<str>| NamespacedName::new(namespace.clone(), name.clone());
            let workloads = ns
                .workload_entries
                .iter()
                .filter(|(_, w)| on_network(&w.endpoint));
            dirty.extend(workloads.map(|(name, _)| DirtyKey::WorkloadEntry(qualify(name))));
            let entries = ns.entries.iter();
            let entries = entries.filter(|(_, entry)| entry.endpoints.iter().any(on_network));
            dirty.extend(entries.map(|(name, _)| DirtyKey::Entry(qualify(name))));
        }
        self.dirty.extend(dirty);
    }

    /// Marks the services that select a workload with these labels, because their remote identities may change.
    pub(super) fn mark_services_selecting(&mut self, namespace: &Arc<str>, labels: &Labels) {
        let Some(ns) = self.store.objects_in(namespace) else {
            return;
        };
        let qualify = |name: &Arc<str>| NamespacedName::new(namespace.clone(), name.clone());
        let services = ns.services_selecting(labels);
        let services = services.map(|(name, _)| DirtyKey::Service(qualify(name)));
        let entries = ns.entries_selecting(labels);
        let entries = entries.map(|(name, _)| DirtyKey::Entry(qualify(name)));
        let dirty: BTreeSet<DirtyKey> = services.chain(entries).collect();
        self.dirty.extend(dirty);
    }
}

/// Adds identities to a service's subject alternative names, skipping duplicates.
pub(super) fn add_sans(service: &mut wire::Service, names: BTreeSet<String>) {
    let existing = std::mem::take(&mut service.subject_alt_names);
    let added = names.into_iter().filter(|name| !existing.contains(name));
    let added: Vec<_> = added.collect();
    service.subject_alt_names = existing.into_iter().chain(added).collect();
}
