// SPDX-License-Identifier: Apache-2.0
//! The mesh pods and machines of a cluster on this network, whether or not they back a shared service. Proxies must know
//! them, or they would dial their addresses in plaintext. There are many, so only what a tunnel needs is kept.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use kinds::{Kind, Object};
use proto::workload as wire;

use xxhash_rust::xxh64::xxh64;

use super::object::RemoteObject;
use super::workload_waypoints::WaypointService;
use crate::index::engine::{Tracker, Work};
use crate::input::istio::workload_entry;
use crate::input::kubernetes::pod::{self, Health, PodNetwork, PodPhase, Tunnel};
use crate::mesh::{Mesh, octets};
use crate::object::{Labels, NamespacedName};
use crate::output::xds::workload::CanonicalNames;
use crate::wellknown;

/// The mesh pods of all clusters. One derivation publishes a whole bucket, because one for each pod would need a quarter
/// more memory.
#[derive(Debug, Default)]
pub(crate) struct MeshPods {
    /// Each is sorted.
    buckets: BTreeMap<Bucket, Vec<(Arc<RemoteObject>, MeshPod)>>,
    /// How many pods have each waypoint.
    waypoint_users: BTreeMap<WaypointService, usize>,
    tracker: Tracker,
}

/// One of the 256 parts of a cluster's mesh pods.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Bucket {
    pub(crate) cluster: Arc<str>,
    hash: u8,
}

impl Bucket {
    pub(crate) fn of(object: &RemoteObject) -> Self {
        let seed = xxh64(object.name.namespace.as_bytes(), 0);
        let [hash, ..] = xxh64(object.name.name.as_bytes(), seed).to_le_bytes();
        Self {
            cluster: Arc::clone(&object.cluster),
            hash,
        }
    }
}

impl MeshPods {
    pub(crate) fn get(&self, object: &RemoteObject) -> Option<&MeshPod> {
        self.tracker.read(object);
        let pods = self.buckets.get(&Bucket::of(object))?;
        let position = pods
            .binary_search_by_key(&object, |(other, _)| other)
            .ok()?;
        Some(&pods[position].1)
    }

    pub(crate) fn in_bucket(&self, bucket: &Bucket) -> Option<&[(Arc<RemoteObject>, MeshPod)]> {
        self.tracker.read(bucket);
        self.buckets.get(bucket).map(Vec::as_slice)
    }

    /// In no useful order. Not for derivations.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Arc<RemoteObject>, &MeshPod)> {
        self.buckets
            .values()
            .flatten()
            .map(|(object, pod)| (object, pod))
    }

    pub(crate) fn set(
        &mut self,
        object: &Arc<RemoteObject>,
        after: Option<MeshPod>,
        work: &mut Work,
    ) {
        if self.get(object) == after.as_ref() {
            return;
        }
        let old_waypoint = self.get(object).and_then(|pod| pod.waypoint(object));
        let new_waypoint = after.as_ref().and_then(|pod| pod.waypoint(object));
        self.count_waypoint_user(old_waypoint, new_waypoint, work);

        let bucket = Bucket::of(object);
        self.tracker.write(object, work);
        self.tracker.write(&bucket, work);

        let pods = self.buckets.entry(bucket.clone()).or_default();
        let position = pods.binary_search_by_key(&object, |(other, _)| other);
        let replaced = position.map_or_else(|at| at..at, |at| at..at + 1);
        pods.reserve_exact(1);
        pods.splice(replaced, after.map(|pod| (Arc::clone(object), pod)));
        if pods.is_empty() {
            self.buckets.remove(&bucket);
        }
    }

    pub(super) fn has_user_of(&self, waypoint: &WaypointService) -> bool {
        self.tracker.read(waypoint);
        self.waypoint_users.contains_key(waypoint)
    }

    fn count_waypoint_user(
        &mut self,
        before: Option<WaypointService>,
        after: Option<WaypointService>,
        work: &mut Work,
    ) {
        if let Some(waypoint) = after {
            let count = self.waypoint_users.entry(waypoint.clone()).or_default();
            *count += 1;
            if *count == 1 {
                self.tracker.write(&waypoint, work);
                work.ensure(waypoint);
            }
        }
        if let Some(waypoint) = before
            && let Some(count) = self.waypoint_users.get_mut(&waypoint)
        {
            *count -= 1;
            if *count == 0 {
                self.waypoint_users.remove(&waypoint);
                self.tracker.write(&waypoint, work);
            }
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct MeshPod {
    pub(crate) addresses: Box<[IpAddr]>,
    pub(crate) template: Arc<Template>,
}

/// What the replicas of a workload have in common.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct Template {
    pub(crate) trust_domain: String,
    pub(crate) service_account: String,
    pub(crate) workload_name: String,
    pub(crate) names: CanonicalNames,
    /// False for a deployed waypoint, which accepts tunnels only for its services.
    pub(crate) has_tunnel: bool,
    /// The Gateway of its own cluster that is the waypoint for its address.
    pub(crate) waypoint: Option<NamespacedName>,
    /// The name of the Gateway whose ready waypoint it is.
    pub(crate) serves: Option<Arc<str>>,
    /// The creation time of a machine.
    pub(crate) created: Option<i64>,
}

impl MeshPod {
    /// `None` for an object that is outside the mesh, or has no address of its own on the cluster's network.
    /// `waypoint_for` gets its labels.
    pub(super) fn parse(
        object: &Object,
        mesh: &Mesh,
        network: &str,
        waypoint_for: impl FnOnce(&Labels) -> Option<NamespacedName>,
    ) -> Option<Self> {
        let (addresses, template) = match object {
            Object::Pod(object) => {
                let pod = pod::parse(object).value;
                let has_tunnel = pod.tunnel != Tunnel::None;
                let is_in_mesh =
                    (has_tunnel || pod.is_waypoint()) && kinds::linkerd::sidecar(object).is_none();
                if !is_in_mesh || pod.phase != PodPhase::Active || pod.network != PodNetwork::Own {
                    return None;
                }
                let is_ready_waypoint =
                    pod.is_waypoint() && !pod.runs_gateway && pod.health == Health::Ready;
                let gateway = pod.labels.get(wellknown::GATEWAY_NAME);
                let template = Template {
                    trust_domain: mesh.wire_trust_domain(),
                    service_account: pod.service_account.to_string(),
                    names: CanonicalNames::from_labels(&pod.labels, &pod.workload_name),
                    workload_name: pod.workload_name.to_string(),
                    has_tunnel,
                    waypoint: waypoint_for(&pod.labels),
                    serves: gateway
                        .filter(|_| is_ready_waypoint)
                        .map(|name| name.as_str().into()),
                    created: None,
                };
                (pod.addresses, template)
            }
            Object::WorkloadEntry(object) => {
                let entry = workload_entry::parse(object).value?;
                let endpoint = &entry.endpoint;
                if entry.tunnel == Tunnel::None
                    || endpoint
                        .network
                        .as_deref()
                        .is_some_and(|own| own != network)
                {
                    return None;
                }
                let template = Template {
                    trust_domain: mesh.wire_trust_domain(),
                    service_account: endpoint.service_account.clone(),
                    names: CanonicalNames::from_labels(&endpoint.labels, &entry.workload_name),
                    workload_name: entry.workload_name.clone(),
                    has_tunnel: true,
                    waypoint: waypoint_for(&endpoint.labels),
                    serves: None,
                    created: entry.created,
                };
                (Vec::from_iter(endpoint.ip()), template)
            }
            _ => return None,
        };

        (!addresses.is_empty()).then(|| Self {
            addresses: addresses.into(),
            template: Arc::new(template),
        })
    }

    pub(super) fn message(&self, object: &RemoteObject, network: &str) -> wire::Workload {
        let RemoteObject {
            cluster,
            kind,
            name,
        } = object;
        let template = &self.template;
        let protocol = if template.has_tunnel {
            wire::TunnelProtocol::Hbone
        } else {
            wire::TunnelProtocol::None
        };
        let mut workload = wire::Workload {
            uid: uid(cluster, *kind, name),
            name: name.name.to_string(),
            namespace: name.namespace.to_string(),
            addresses: self.addresses.iter().map(|ip| octets(*ip)).collect(),
            network: network.to_owned(),
            tunnel_protocol: protocol.into(),
            trust_domain: template.trust_domain.clone(),
            service_account: template.service_account.clone(),
            canonical_name: template.names.canonical.clone(),
            canonical_revision: template.names.revision.clone(),
            workload_type: wire::WorkloadType::Pod.into(),
            workload_name: template.workload_name.clone(),
            cluster_id: cluster.to_string(),
            ..wire::Workload::default()
        };
        self.add_waypoints(object, &mut workload);
        workload
    }

    /// Names the waypoint that it has, and makes it an endpoint of the one that it is.
    pub(super) fn add_waypoints(&self, object: &RemoteObject, workload: &mut wire::Workload) {
        workload.waypoint = self.waypoint(object).map(|waypoint| waypoint.address());
        if let Some(name) = &self.template.serves {
            let served = WaypointService {
                cluster: Arc::clone(&object.cluster),
                gateway: NamespacedName::new(object.name.namespace.clone(), name.clone()),
            };
            served.add_endpoint(workload);
        }
    }

    fn waypoint(&self, object: &RemoteObject) -> Option<WaypointService> {
        Some(WaypointService {
            cluster: Arc::clone(&object.cluster),
            gateway: self.template.waypoint.clone()?,
        })
    }
}

fn uid(cluster: &str, kind: Kind, name: &NamespacedName) -> String {
    format!("{cluster}/{}/{kind}/{name}", kind.group())
}
