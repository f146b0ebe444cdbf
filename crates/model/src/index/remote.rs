// SPDX-License-Identifier: Apache-2.0
//! Multi-cluster: merges the services that remote clusters share into the index.
//!
//! ```text
//!  remote events ─► Reducer ─► Update ─► Index::apply_remote ─► merge: which name has which members ─► derive
//! ```
//!
//! A Service is shared if it is global, or has Linkerd's label for export or federation. Remote objects never enter the
//! store. A name that no local Service has, such as `<service>-<cluster>`, gets a generated Service there, so that
//! routes and policies can refer to it.

mod allocate;
mod derive;
mod exports;
mod findings;
mod merge;
mod reducer;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use kinds::Kind;

pub(super) use self::exports::Topology;
pub use self::exports::Update;
use self::exports::{Endpoint, ExportedService};
pub use self::findings::{GatewaySummary, Summary};
use self::merge::Merged;
pub use self::reducer::{KINDS, Reducer, Relist};
use super::addresses::{Claim, Rank};
use super::links::{link, unlink};
use super::store::replace;
use super::{Changes, DirtyKey, Index};
use crate::input::gateway_api::network_gateway::NetworkGateway;
pub use crate::input::istio::mesh_config::service_scope::ServiceScope;
use crate::object::{Labels, NamespacedName};

/// The state of multi-cluster support. Empty while that is off.
#[derive(Debug, Default)]
pub(super) struct MultiCluster {
    enabled: bool,
    clusters: BTreeMap<Arc<str>, Cluster>,
    /// The labels of each Service of this cluster. Generated Services have no entry.
    labels: BTreeMap<NamespacedName, Labels>,
    /// The members of each shared service, by the name that clients use.
    merged: BTreeMap<NamespacedName, Merged>,
    /// The keys of `merged`, by the name of their members.
    published_as: HashMap<NamespacedName, BTreeSet<NamespacedName>>,
    /// The position of each generated Service in the address ranges.
    offsets: BTreeMap<NamespacedName, u32>,
    /// This cluster's network at the last merge.
    network: String,
    /// The Services, of any cluster, that have changed since the last merge.
    stale: BTreeSet<NamespacedName>,
    all_stale: bool,
}

/// An object of a remote cluster.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct RemoteObject {
    cluster: Arc<str>,
    kind: Kind,
    name: NamespacedName,
}

/// The exports of one remote cluster.
#[derive(Debug, Default)]
struct Cluster {
    topology: Topology,
    /// Whether it is on this cluster's network. Only then are its addresses claimed.
    is_flat: bool,
    services: BTreeMap<NamespacedName, ExportedService>,
    endpoints: BTreeMap<Arc<RemoteObject>, Vec<Endpoint>>,
    endpoints_by_service: HashMap<NamespacedName, BTreeSet<Arc<RemoteObject>>>,
}

impl Cluster {
    /// The endpoints of a service, each with the object that defines it.
    fn endpoints_of<'a>(
        &'a self,
        service: &'a NamespacedName,
    ) -> impl Iterator<Item = (&'a Arc<RemoteObject>, &'a Endpoint)> {
        let objects = self.endpoints_by_service.get(service).into_iter().flatten();
        objects.flat_map(|object| {
            let endpoints = self.endpoints.get(object).into_iter().flatten();
            endpoints.map(move |endpoint| (object, endpoint))
        })
    }

    /// The objects that have addresses.
    fn objects(&self, cluster: &Arc<str>) -> Vec<Arc<RemoteObject>> {
        let services = self.services.keys().cloned();
        let services = services.map(|name| RemoteObject::new(cluster, Kind::Service, name));
        services.chain(self.endpoints.keys().cloned()).collect()
    }

    fn claims(&self, object: &RemoteObject) -> Vec<Claim> {
        let mut addresses: Vec<IpAddr> = Vec::new();
        if self.is_flat && object.kind == Kind::Service {
            let service = self.services.get(&object.name);
            addresses.extend(service.iter().flat_map(|service| &service.model.vips));
        } else if self.is_flat {
            let endpoints = self.endpoints.get(object).into_iter().flatten();
            addresses.extend(endpoints.flat_map(Endpoint::addresses));
        }
        let claim = |ip: IpAddr| (ip.into(), Rank::Remote);
        addresses.into_iter().map(claim).collect()
    }
}

impl RemoteObject {
    fn new(cluster: &Arc<str>, kind: Kind, name: NamespacedName) -> Arc<Self> {
        Arc::new(Self {
            cluster: cluster.clone(),
            kind,
            name,
        })
    }
}

impl Index {
    /// Turns multi-cluster support on or off. Must precede the first event.
    #[must_use]
    pub fn with_multi_cluster(mut self, enabled: bool) -> Self {
        self.multi.enabled = enabled;
        self
    }

    /// Whether multi-cluster support is on.
    pub fn is_multi_cluster(&self) -> bool {
        self.multi.enabled
    }

    /// The mesh configuration's rules for global Services, which each [`Reducer`] needs.
    pub fn service_scope(&self) -> &ServiceScope {
        &self.store.mesh_config.service_scope
    }

    /// Applies a change of a remote cluster's exports. Ignored for this cluster's own name, whose workloads it would
    /// replace, and while multi-cluster support is off.
    pub fn apply_remote(&mut self, cluster: &str, update: Update) -> Changes {
        if !self.multi.enabled || cluster == self.mesh.cluster_id {
            return Changes::default();
        }
        let id: Arc<str> = cluster.into();
        if update.replaces_all {
            self.clear_cluster(&id);
        }
        self.multi.clusters.entry(id.clone()).or_default();
        if let Some(topology) = update.topology {
            self.set_topology(&id, topology);
        }
        self.update_claims(&id);
        for (name, service) in update.services {
            self.set_remote_service(&RemoteObject::new(&id, Kind::Service, name), service);
        }
        for ((kind, name), endpoints) in update.endpoints {
            self.set_remote_endpoints(&RemoteObject::new(&id, kind, name), endpoints);
        }
        self.derive_all(Changes::default())
    }

    /// Removes all that a remote cluster has exported.
    pub fn remove_remote(&mut self, cluster: &str) -> Changes {
        self.clear_cluster(&cluster.into());
        self.multi.clusters.remove(cluster);
        self.derive_all(Changes::default())
    }

    fn clear_cluster(&mut self, id: &Arc<str>) {
        let Some(cluster) = self.multi.clusters.get(id) else {
            return;
        };
        for object in cluster.objects(id) {
            match object.kind {
                Kind::Service => self.set_remote_service(&object, None),
                _ => self.set_remote_endpoints(&object, Vec::new()),
            }
        }
        self.set_topology(id, Topology::default());
    }

    fn set_topology(&mut self, id: &str, after: Topology) {
        let Some(cluster) = self.multi.clusters.get_mut(id) else {
            return;
        };
        if cluster.topology == after {
            return;
        }
        let network = after.network.clone();
        let before = std::mem::replace(&mut cluster.topology, after);
        self.multi.all_stale = true;
        for network in [before.network, network] {
            if network != self.network() {
                self.mark_network(&network);
            }
            self.dirty.insert(DirtyKey::Network(network.into()));
        }
    }

    /// Claims or releases a cluster's addresses if it has joined or left this cluster's network.
    fn update_claims(&mut self, id: &Arc<str>) {
        let network = self.network().to_owned();
        let Some(cluster) = self.multi.clusters.get_mut(id) else {
            return;
        };
        let is_flat = cluster.topology.network == network;
        if cluster.is_flat == is_flat {
            return;
        }
        self.multi.all_stale = true;
        cluster.is_flat = true;
        for object in cluster.objects(id) {
            let claims = cluster.claims(&object);
            let (before, after): (&[Claim], &[Claim]) = match is_flat {
                true => (&[], &claims),
                false => (&claims, &[]),
            };
            let key = DirtyKey::Remote(object);
            self.store.addresses.replace(&key, before, after);
            self.dirty.insert(key);
        }
        cluster.is_flat = is_flat;
    }

    fn set_remote_service(&mut self, object: &Arc<RemoteObject>, after: Option<ExportedService>) {
        let Some(cluster) = self.multi.clusters.get_mut(&object.cluster) else {
            return;
        };
        let before = cluster.claims(object);
        replace(&mut cluster.services, &object.name, after);
        let key = DirtyKey::Remote(object.clone());
        let after = cluster.claims(object);
        self.store.addresses.replace(&key, &before, &after);
        self.multi.stale.insert(object.name.clone());
    }

    fn set_remote_endpoints(&mut self, object: &Arc<RemoteObject>, after: Vec<Endpoint>) {
        let Some(cluster) = self.multi.clusters.get_mut(&object.cluster) else {
            return;
        };
        let key = DirtyKey::Remote(object.clone());
        // Remove, then add, so that the other claimants are also marked when only the network mode changes.
        let claims = cluster.claims(object);
        self.store.addresses.replace(&key, &claims, &[]);
        let before = cluster.endpoints.remove(object).unwrap_or_default();
        for (service, _) in before.iter().flat_map(|endpoint| &endpoint.services) {
            unlink(&mut cluster.endpoints_by_service, service, object);
            self.multi.stale.insert(service.clone());
        }
        for (service, _) in after.iter().flat_map(|endpoint| &endpoint.services) {
            link(&mut cluster.endpoints_by_service, service, object);
            self.multi.stale.insert(service.clone());
        }
        if !after.is_empty() {
            cluster.endpoints.insert(object.clone(), after);
        }
        let claims = cluster.claims(object);
        self.store.addresses.replace(&key, &[], &claims);
        self.dirty.insert(key);
    }

    /// Records the labels of a local Service. `None` if it is deleted.
    pub(super) fn set_service_labels(&mut self, name: &NamespacedName, after: Option<&Labels>) {
        if self.multi.enabled && self.multi.labels.get(name) != after {
            replace(&mut self.multi.labels, name, after.cloned());
            self.multi.stale.insert(name.clone());
        }
    }

    /// Marks all shared services, after a change that may affect any of them.
    pub(super) fn mark_shared_services(&mut self) {
        self.multi.all_stale = self.multi.enabled;
    }

    /// The east-west gateways of the remote clusters on `network`, unless that is this cluster's.
    pub(super) fn remote_gateways(
        &self,
        network: &str,
    ) -> impl Iterator<Item = (&NamespacedName, &NetworkGateway)> {
        let clusters = self.multi.clusters.values();
        clusters
            .filter(move |cluster| !cluster.is_flat && cluster.topology.network == network)
            .flat_map(|cluster| &cluster.topology.gateways)
    }
}
