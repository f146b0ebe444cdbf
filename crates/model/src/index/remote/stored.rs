// SPDX-License-Identifier: Apache-2.0
//! The exports of a remote cluster as bytes, for a control plane that starts while that cluster cannot be read.
//!
//! The format is protobuf, and later releases read it: never change the meaning of a field number. A Service is kept as
//! its manifest, so the format does not depend on how that is parsed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinds::Kind;
use prost::Message;
use proto::workload as wire;

use super::clusters::find_cluster;
use super::entries::{as_service, entry_of};
use super::exports::{Endpoint, ExportedService, Sharing, Topology, Update};
use super::mesh_pods::{MeshPod, Template};
use super::object::RemoteObject;
use crate::index::state::State;
use crate::input::gateway_api::network_gateway::{GatewayHost, GatewayRole, NetworkGateway};
use crate::input::istio::service_entry;
use crate::input::kubernetes::service::{self, Service};
use crate::object::NamespacedName;
use crate::output::xds::workload::CanonicalNames;

/// Why stored exports cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StoredExportsError {
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
    #[error("the manifest of Service {0} is invalid")]
    Service(NamespacedName),
    #[error("{0:?} is not a valid name, kind, address or port")]
    Value(String),
}

#[derive(Message)]
struct StoredCluster {
    #[prost(string, tag = "1")]
    network: String,
    #[prost(message, repeated, tag = "2")]
    gateways: Vec<StoredGateway>,
    #[prost(message, repeated, tag = "3")]
    services: Vec<StoredService>,
    #[prost(message, repeated, tag = "4")]
    endpoints: Vec<StoredEndpoint>,
    #[prost(string, repeated, tag = "5")]
    ingresses: Vec<String>,
    #[prost(message, repeated, tag = "6")]
    mesh_workloads: Vec<StoredMeshWorkload>,
    /// Apart from `services`, which earlier releases read as Services.
    #[prost(message, repeated, tag = "7")]
    entries: Vec<StoredService>,
}

/// The mesh pods or machines of one namespace that have the same template.
#[derive(Message)]
struct StoredMeshWorkload {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "2")]
    namespace: String,
    #[prost(string, tag = "3")]
    trust_domain: String,
    #[prost(string, tag = "4")]
    service_account: String,
    #[prost(string, tag = "5")]
    workload_name: String,
    #[prost(string, tag = "6")]
    canonical_name: String,
    #[prost(string, tag = "7")]
    canonical_revision: String,
    #[prost(bool, tag = "8")]
    has_tunnel: bool,
    /// The addresses of each, separated by commas.
    #[prost(btree_map = "string, string", tag = "9")]
    pods: BTreeMap<String, String>,
    #[prost(string, optional, tag = "11")]
    waypoint: Option<String>,
    #[prost(string, optional, tag = "12")]
    serves: Option<String>,
    #[prost(int64, optional, tag = "13")]
    created: Option<i64>,
}

/// An east-west gateway. Here and below, a name is `namespace/name`.
#[derive(Message)]
struct StoredGateway {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, repeated, tag = "2")]
    addresses: Vec<String>,
    #[prost(uint32, tag = "3")]
    port: u32,
    #[prost(string, tag = "4")]
    service_account: String,
    #[prost(bool, tag = "5")]
    selects_endpoints: bool,
}

#[derive(Message)]
struct StoredService {
    #[prost(string, tag = "1")]
    name: String,
    /// JSON.
    #[prost(string, tag = "2")]
    manifest: String,
    #[prost(string, repeated, tag = "3")]
    waypoints: Vec<String>,
    #[prost(bool, tag = "4")]
    global: bool,
    #[prost(bool, tag = "5")]
    exported: bool,
    #[prost(bool, tag = "6")]
    federated: bool,
    #[prost(string, repeated, tag = "7")]
    waypoint_pods: Vec<String>,
    #[prost(bool, tag = "8")]
    waypoint_for_ingress: bool,
}

#[derive(Message)]
struct StoredEndpoint {
    /// Of the object that defines it.
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(message, required, tag = "3")]
    workload: wire::Workload,
    #[prost(message, repeated, tag = "4")]
    services: Vec<StoredMembership>,
    #[prost(btree_map = "string, string", tag = "5")]
    labels: BTreeMap<String, String>,
    #[prost(bool, tag = "6")]
    has_sidecar: bool,
    #[prost(bool, tag = "7")]
    is_waypoint: bool,
}

#[derive(Message)]
struct StoredMembership {
    #[prost(string, tag = "1")]
    service: String,
    #[prost(message, required, tag = "2")]
    ports: wire::PortList,
}

/// All that a cluster exports. `None` before its first update.
pub(super) fn encode(state: &State, id: &str) -> Option<Vec<u8>> {
    let topology = find_cluster(state, id)?.topology;
    let clusters = &state.remote.clusters;
    let is_own = |object: &RemoteObject| *object.cluster == *id;

    let gateways = topology
        .gateways
        .iter()
        .map(|(name, gateway)| StoredGateway {
            name: name.to_string(),
            addresses: gateway.addresses.iter().map(ToString::to_string).collect(),
            port: gateway.port.into(),
            service_account: gateway.service_account.clone(),
            selects_endpoints: gateway.selects_endpoints,
        });

    let services = clusters.services().iter();
    let services = services.filter(|(object, _)| is_own(object));
    let (entries, services): (Vec<_>, Vec<_>) =
        services.partition(|(object, _)| entry_of(&object.name).is_some());
    let stored = |(object, service): (&Arc<RemoteObject>, &ExportedService)| StoredService {
        name: object.name.to_string(),
        manifest: service.manifest.to_string(),
        waypoints: service.waypoints.iter().cloned().collect(),
        waypoint_pods: service.waypoint_pods.iter().cloned().collect(),
        waypoint_for_ingress: service.waypoint_for_ingress,
        global: service.sharing.global,
        exported: service.sharing.exported,
        federated: service.sharing.federated,
    };

    let mut endpoints = Vec::new();
    for (object, defined) in clusters.endpoints().iter() {
        if is_own(object) {
            let stored = defined.iter();
            endpoints.extend(stored.map(|endpoint| stored_endpoint(object, endpoint)));
        }
    }

    let cluster = StoredCluster {
        network: topology.network.clone(),
        gateways: gateways.collect(),
        services: services.into_iter().map(stored).collect(),
        entries: entries.into_iter().map(stored).collect(),
        endpoints,
        ingresses: topology.ingresses.iter().cloned().collect(),
        mesh_workloads: stored_mesh_workloads(
            clusters
                .mesh_pods()
                .iter()
                .filter(|(object, _)| is_own(object)),
        ),
    };
    Some(cluster.encode_to_vec())
}

/// The replicas of a workload have similar names, so they are mostly adjacent.
fn stored_mesh_workloads<'a>(
    pods: impl Iterator<Item = (&'a Arc<RemoteObject>, &'a MeshPod)>,
) -> Vec<StoredMeshWorkload> {
    let mut pods = Vec::from_iter(pods);
    pods.sort_unstable_by_key(|(object, _)| *object);
    let groups = pods.chunk_by(|(a, first), (b, second)| {
        a.kind == b.kind
            && a.name.namespace == b.name.namespace
            && first.template == second.template
    });
    let stored = groups.map(|group| {
        let (object, MeshPod { template, .. }) = group[0];
        let pods = group.iter().map(|(object, pod)| {
            let addresses = Vec::from_iter(pod.addresses.iter().map(ToString::to_string));
            (object.name.name.to_string(), addresses.join(","))
        });
        StoredMeshWorkload {
            kind: object.kind.name().to_owned(),
            namespace: object.name.namespace.to_string(),
            trust_domain: template.trust_domain.clone(),
            service_account: template.service_account.clone(),
            workload_name: template.workload_name.clone(),
            canonical_name: template.names.canonical.clone(),
            canonical_revision: template.names.revision.clone(),
            has_tunnel: template.has_tunnel,
            waypoint: template.waypoint.as_ref().map(ToString::to_string),
            serves: template.serves.as_deref().map(str::to_owned),
            created: template.created,
            pods: pods.collect(),
        }
    });
    stored.collect()
}

fn restore_mesh_workload(
    cluster: &Arc<str>,
    stored: StoredMeshWorkload,
    update: &mut Update,
) -> Result<(), StoredExportsError> {
    let kind = parse_kind(stored.kind)?;
    let namespace: Arc<str> = stored.namespace.into();
    let template = Arc::new(Template {
        trust_domain: stored.trust_domain,
        service_account: stored.service_account,
        workload_name: stored.workload_name,
        names: CanonicalNames {
            canonical: stored.canonical_name,
            revision: stored.canonical_revision,
        },
        has_tunnel: stored.has_tunnel,
        waypoint: stored.waypoint.map(parse_name).transpose()?,
        serves: stored.serves.map(Arc::from),
        created: stored.created,
    });

    for (name, addresses) in stored.pods {
        let parsed: Result<_, _> = addresses.split(',').map(str::parse).collect();
        let pod = MeshPod {
            addresses: parsed.map_err(|_| StoredExportsError::Value(addresses))?,
            template: Arc::clone(&template),
        };
        let name = NamespacedName::new(namespace.clone(), name);
        let object = RemoteObject::new(cluster, kind, &name);
        update.mesh_pods.insert(object.into(), Some(pod));
    }
    Ok(())
}

fn parse_kind(text: String) -> Result<Kind, StoredExportsError> {
    let mut kinds = [Kind::Pod, Kind::WorkloadEntry, Kind::EndpointSlice].into_iter();
    kinds
        .find(|kind| kind.name() == text)
        .ok_or(StoredExportsError::Value(text))
}

fn stored_endpoint(object: &RemoteObject, endpoint: &Endpoint) -> StoredEndpoint {
    let services = endpoint
        .services
        .iter()
        .map(|(service, ports)| StoredMembership {
            service: service.to_string(),
            ports: ports.clone(),
        });
    StoredEndpoint {
        kind: object.kind.name().to_owned(),
        name: object.name.to_string(),
        workload: endpoint.workload.clone(),
        services: services.collect(),
        labels: (*endpoint.labels).clone(),
        has_sidecar: endpoint.has_sidecar,
        is_waypoint: endpoint.is_waypoint,
    }
}

impl Update {
    /// The update that restores what [`Index::stored_exports`](crate::index::Index::stored_exports) has returned.
    ///
    /// # Errors
    /// If any part is invalid.
    pub fn from_stored(id: &str, bytes: &[u8]) -> Result<Self, StoredExportsError> {
        let cluster = StoredCluster::decode(bytes)?;
        let mut update = Self {
            replaces_all: true,
            ..Self::default()
        };

        let mut gateways = BTreeMap::new();
        for stored in cluster.gateways {
            let hosts = stored.addresses.into_iter().map(|text| match text.parse() {
                Ok(ip) => GatewayHost::Ip(ip),
                Err(_) => GatewayHost::Hostname(text),
            });
            let gateway = NetworkGateway {
                network: cluster.network.clone(),
                addresses: hosts.collect(),
                port: u16::try_from(stored.port)
                    .map_err(|_| StoredExportsError::Value(stored.port.to_string()))?,
                service_account: stored.service_account,
                role: GatewayRole::EastWest,
                cluster: None,
                selects_endpoints: stored.selects_endpoints,
            };
            gateways.insert(parse_name(stored.name)?, gateway);
        }
        update.topology = Some(Topology {
            network: cluster.network,
            gateways,
            ingresses: cluster.ingresses.into_iter().collect(),
            entries_unreadable: false,
        });
        let id = Arc::from(id);
        for stored in cluster.mesh_workloads {
            restore_mesh_workload(&id, stored, &mut update)?;
        }

        for stored in cluster.services.into_iter().chain(cluster.entries) {
            let name = parse_name(stored.name)?;
            let Some((model, hosts)) = parse_manifest(&name, &stored.manifest) else {
                return Err(StoredExportsError::Service(name));
            };
            let service = ExportedService {
                sharing: Sharing {
                    global: stored.global,
                    exported: stored.exported,
                    federated: stored.federated,
                },
                model,
                hosts,
                manifest: stored.manifest.into(),
                waypoints: stored.waypoints.into_iter().collect(),
                waypoint_pods: stored.waypoint_pods.into_iter().collect(),
                waypoint_for_ingress: stored.waypoint_for_ingress,
            };
            update.services.insert(name, Some(service));
        }

        for stored in cluster.endpoints {
            let kind = parse_kind(stored.kind)?;
            let services = stored.services.into_iter();
            let services = services.map(|member| Ok((parse_name(member.service)?, member.ports)));
            let endpoint = Endpoint {
                workload: stored.workload,
                services: services.collect::<Result<_, StoredExportsError>>()?,
                labels: Arc::new(stored.labels),
                has_sidecar: stored.has_sidecar,
                is_waypoint: stored.is_waypoint,
            };
            let object = (kind, parse_name(stored.name)?);
            update.endpoints.entry(object).or_default().push(endpoint);
        }
        Ok(update)
    }
}

/// The model of a Service or a ServiceEntry, and the hosts of the latter.
fn parse_manifest(name: &NamespacedName, manifest: &str) -> Option<(Service, BTreeSet<Arc<str>>)> {
    if entry_of(name).is_none() {
        let parsed = service::parse(&serde_json::from_str(manifest).ok()?)?;
        return Some((parsed.value, BTreeSet::new()));
    }
    let entry = service_entry::parse(&serde_json::from_str(manifest).ok()?).value;
    Some((as_service(&entry), entry.hosts.into_iter().collect()))
}

fn parse_name(text: String) -> Result<NamespacedName, StoredExportsError> {
    match text.split_once('/') {
        Some((namespace, name)) => Ok(NamespacedName::new(namespace, name)),
        None => Err(StoredExportsError::Value(text)),
    }
}

/// What is stored of a Service, as JSON.
pub(super) fn manifest(service: &kinds::Service) -> Arc<str> {
    let stored = kinds::Service {
        metadata: stored_metadata(&service.metadata),
        spec: service.spec.clone(),
        status: None,
    };
    serde_json::to_string(&stored).unwrap_or_default().into()
}

/// What is stored of a ServiceEntry, as JSON.
pub(super) fn entry_manifest(entry: &kinds::ServiceEntry) -> Arc<str> {
    let stored = kinds::ServiceEntry {
        metadata: stored_metadata(&entry.metadata),
        status: None,
        ..entry.clone()
    };
    serde_json::to_string(&stored).unwrap_or_default().into()
}

/// The name, creation time, labels and annotations.
fn stored_metadata(metadata: &kinds::ObjectMeta) -> kinds::ObjectMeta {
    const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

    let mut annotations = metadata.annotations.clone().unwrap_or_default();
    annotations.remove(LAST_APPLIED);
    kinds::ObjectMeta {
        name: metadata.name.clone(),
        namespace: metadata.namespace.clone(),
        creation_timestamp: metadata.creation_timestamp.clone(),
        labels: metadata.labels.clone(),
        annotations: Some(annotations),
        ..Default::default()
    }
}
