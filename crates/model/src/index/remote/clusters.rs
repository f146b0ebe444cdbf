// SPDX-License-Identifier: Apache-2.0
//! The exports of each remote cluster.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use kinds::Kind;

use super::derive::RemoteWorkloads;
use super::exports::{Endpoint, ExportedService, Topology, Update};
use super::mesh_pods::{Bucket, MeshPod, MeshPods};
use super::object::RemoteObject;
use super::shared::SharedNames;
use crate::index::engine::{AddressIndex, Links, Table, Work};
use crate::index::state::{Component, State};
use crate::index::workloads::networks::NetworkResources;
use crate::input::gateway_api::network_gateway::NetworkGateway;
use crate::object::NamespacedName;

/// What the remote clusters export.
#[derive(Debug, Default)]
pub(crate) struct RemoteClusters {
    topologies: Table<Arc<str>, Topology>,
    services: Table<Arc<RemoteObject>, ExportedService>,
    /// By the Pod, WorkloadEntry or EndpointSlice that defines them.
    endpoints: Table<Arc<RemoteObject>, Vec<Endpoint>>,
    mesh_pods: MeshPods,
    /// The keys of `endpoints`, by Service.
    by_service: Links<RemoteObject, Arc<RemoteObject>>,
    by_address: AddressIndex<Arc<RemoteObject>>,
}

impl Component for RemoteClusters {}

impl RemoteClusters {
    pub(crate) fn ids(&self) -> impl Iterator<Item = &Arc<str>> {
        self.topologies.keys()
    }

    pub(crate) fn has_network(&self, network: &str) -> bool {
        self.topologies
            .values()
            .any(|topology| topology.network == network)
    }

    pub(crate) fn count_on(&self, network: &str) -> usize {
        self.topologies
            .values()
            .filter(|topology| topology.network == network)
            .count()
    }

    /// The identities of the clusters' ingress gateways.
    pub(crate) fn ingresses(&self) -> Vec<String> {
        let all = BTreeSet::from_iter(
            self.topologies
                .values()
                .flat_map(|topology| &topology.ingresses),
        );
        all.into_iter().cloned().collect()
    }

    pub(crate) fn mesh_pods(&self) -> &MeshPods {
        &self.mesh_pods
    }

    /// Whether proxies find an object by its addresses.
    pub(crate) fn owns_addresses(&self, object: &RemoteObject) -> bool {
        self.mesh_pods.get(object).is_some()
            || self
                .endpoints
                .get(object)
                .into_iter()
                .flatten()
                .any(Endpoint::owns_addresses)
    }

    fn addresses_of(&self, object: &RemoteObject) -> Vec<IpAddr> {
        let endpoints = self.endpoints.get(object).into_iter().flatten();
        let of_pod = self
            .mesh_pods
            .get(object)
            .into_iter()
            .flat_map(|pod| pod.addresses.iter().copied());
        endpoints
            .flat_map(Endpoint::addresses)
            .chain(of_pod)
            .collect()
    }

    /// The east-west gateways of the clusters on a network.
    pub(crate) fn gateways_of(&self, network: &str) -> Vec<(&NamespacedName, &NetworkGateway)> {
        let on_network = self
            .topologies
            .values()
            .filter(|topology| topology.network == network);
        on_network.flat_map(|topology| &topology.gateways).collect()
    }

    pub(crate) fn services(&self) -> &Table<Arc<RemoteObject>, ExportedService> {
        &self.services
    }

    pub(crate) fn service(
        &self,
        cluster: &Arc<str>,
        name: &NamespacedName,
    ) -> Option<&ExportedService> {
        self.services.get(&RemoteObject::service(cluster, name))
    }

    pub(crate) fn endpoints(&self) -> &Table<Arc<RemoteObject>, Vec<Endpoint>> {
        &self.endpoints
    }

    /// The endpoints of a cluster's Service, each with the object that defines it.
    pub(crate) fn endpoints_of<'c>(
        &'c self,
        cluster: &Arc<str>,
        service: &NamespacedName,
    ) -> impl Iterator<Item = (&'c Arc<RemoteObject>, &'c Endpoint)> + use<'c> {
        self.by_service
            .get(&RemoteObject::service(cluster, service))
            .flat_map(|object| {
                let endpoints = self.endpoints.get(object).into_iter().flatten();
                endpoints.map(move |endpoint| (object, endpoint))
            })
    }

    pub(crate) fn update(&mut self, id: &Arc<str>, update: Update, work: &mut Work) {
        if update.replaces_all {
            self.remove(id, work);
        }
        if update.topology.is_some() || !self.topologies.contains_key(id) {
            let topology = update.topology.unwrap_or_default();
            work.ensure(NetworkResources(topology.network.clone()));
            self.topologies.set(id, Some(topology), work);
        }

        for (name, service) in update.services {
            self.set_service(RemoteObject::service(id, &name).into(), service, work);
        }
        for ((kind, name), endpoints) in update.endpoints {
            self.set_endpoints(RemoteObject::new(id, kind, &name).into(), endpoints, work);
        }
        for (object, pod) in update.mesh_pods {
            self.set_mesh_pod(object, pod, work);
        }
    }

    pub(crate) fn remove(&mut self, id: &Arc<str>, work: &mut Work) {
        let all = self
            .services
            .keys()
            .chain(self.endpoints.keys())
            .chain(self.mesh_pods.iter().map(|(object, _)| object));
        let own: Vec<_> = all
            .filter(|object| object.cluster == *id)
            .cloned()
            .collect();
        for object in own {
            match object.kind {
                Kind::Service => self.set_service(object, None, work),
                _ => {
                    self.set_endpoints(object.clone(), Vec::new(), work);
                    self.set_mesh_pod(object, None, work);
                }
            }
        }
        self.topologies.set(id, None, work);
    }

    fn set_service(
        &mut self,
        object: Arc<RemoteObject>,
        after: Option<ExportedService>,
        work: &mut Work,
    ) {
        let old_vips = self
            .services
            .get(&object)
            .map_or(&[][..], |service| &service.model.vips);
        let new_vips = after
            .as_ref()
            .map_or(&[][..], |service| &service.model.vips);
        self.by_address.replace(&object, old_vips, new_vips, work);
        self.services.set(&object, after, work);
        work.ensure(SharedNames(object.name.clone()));
    }

    fn set_endpoints(&mut self, object: Arc<RemoteObject>, after: Vec<Endpoint>, work: &mut Work) {
        let before = self.addresses_of(&object);
        let services = after.iter().flat_map(|endpoint| &endpoint.services);
        self.by_service.set(
            &object,
            services.map(|(name, _)| RemoteObject::service(&object.cluster, name)),
            work,
        );
        self.endpoints.set(
            &object,
            Some(after).filter(|endpoints| !endpoints.is_empty()),
            work,
        );
        self.finish_change(object, &before, work);
    }

    fn set_mesh_pod(&mut self, object: Arc<RemoteObject>, after: Option<MeshPod>, work: &mut Work) {
        let before = self.addresses_of(&object);
        self.mesh_pods.set(&object, after, work);
        self.finish_change(object, &before, work);
    }

    fn finish_change(
        &mut self,
        object: Arc<RemoteObject>,
        old_addresses: &[IpAddr],
        work: &mut Work,
    ) {
        let addresses = self.addresses_of(&object);
        self.by_address
            .replace(&object, old_addresses, &addresses, work);
        if self.endpoints.contains_key(&object) {
            work.ensure(RemoteWorkloads(object));
        } else {
            work.ensure(Bucket::of(&object));
        }
    }
}

/// One remote cluster.
#[derive(Clone, Copy)]
pub(crate) struct Cluster<'a> {
    pub(crate) id: &'a Arc<str>,
    pub(crate) topology: &'a Topology,
    /// Whether it is on this cluster's network.
    pub(crate) is_flat: bool,
}

pub(crate) fn find_cluster<'s>(state: &'s State, id: &str) -> Option<Cluster<'s>> {
    let (id, topology) = state.remote.clusters.topologies.get_key_value(id)?;
    Some(Cluster {
        id,
        topology,
        is_flat: topology.network == state.network(),
    })
}

/// The remote objects that claim an address. Only those on this cluster's network do.
pub(crate) fn remote_claimants(
    state: &State,
    ip: IpAddr,
) -> impl Iterator<Item = &Arc<RemoteObject>> {
    let objects = state.remote.clusters.by_address.get(ip).iter();
    objects.filter(|object| {
        find_cluster(state, &object.cluster).is_some_and(|cluster| cluster.is_flat)
    })
}
