// SPDX-License-Identifier: Apache-2.0
//! The exports of a remote cluster as bytes, for a control plane that starts while that cluster cannot be read.
//!
//! The format is protobuf, and later releases read it: never change the meaning of a field number. A Service is kept as
//! its manifest, so the format does not depend on how that is parsed.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinds::Kind;
use prost::Message;
use proto::workload as wire;

use super::clusters::{RemoteObject, find_cluster};
use super::exports::{Endpoint, ExportedService, Sharing, Topology, Update};
use crate::index::state::State;
use crate::input::gateway_api::network_gateway::{GatewayHost, GatewayRole, NetworkGateway};
use crate::input::kubernetes::service;
use crate::object::NamespacedName;

/// Why stored exports cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StoredExportsError {
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
    #[error("the manifest of Service {0} is invalid")]
    Service(NamespacedName),
    #[error("{0:?} is not a valid name, kind or port")]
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
        });

    let services = clusters.services().iter();
    let services = services
        .filter(|(object, _)| is_own(object))
        .map(|(object, service)| StoredService {
            name: object.name.to_string(),
            manifest: service.manifest.to_string(),
            waypoints: service.waypoints.iter().cloned().collect(),
            global: service.sharing.global,
            exported: service.sharing.exported,
            federated: service.sharing.federated,
        });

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
        services: services.collect(),
        endpoints,
    };
    Some(cluster.encode_to_vec())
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
    }
}

impl Update {
    /// The update that restores what [`Index::stored_exports`](crate::index::Index::stored_exports) has returned.
    ///
    /// # Errors
    /// If any part is invalid.
    pub fn from_stored(bytes: &[u8]) -> Result<Self, StoredExportsError> {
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
            };
            gateways.insert(parse_name(stored.name)?, gateway);
        }
        update.topology = Some(Topology {
            network: cluster.network,
            gateways,
        });

        for stored in cluster.services {
            let name = parse_name(stored.name)?;
            let object = serde_json::from_str(&stored.manifest).ok();
            let Some(parsed) = object.and_then(|object| service::parse(&object)) else {
                return Err(StoredExportsError::Service(name));
            };
            let service = ExportedService {
                sharing: Sharing {
                    global: stored.global,
                    exported: stored.exported,
                    federated: stored.federated,
                },
                model: parsed.value,
                manifest: stored.manifest.into(),
                waypoints: stored.waypoints.into_iter().collect(),
            };
            update.services.insert(name, Some(service));
        }

        for stored in cluster.endpoints {
            let kind = [Kind::Pod, Kind::WorkloadEntry, Kind::EndpointSlice]
                .into_iter()
                .find(|kind| kind.name() == stored.kind)
                .ok_or(StoredExportsError::Value(stored.kind))?;
            let services = stored.services.into_iter();
            let services = services.map(|member| Ok((parse_name(member.service)?, member.ports)));
            let endpoint = Endpoint {
                workload: stored.workload,
                services: services.collect::<Result<_, StoredExportsError>>()?,
                labels: Arc::new(stored.labels),
                has_sidecar: stored.has_sidecar,
            };
            let object = (kind, parse_name(stored.name)?);
            update.endpoints.entry(object).or_default().push(endpoint);
        }
        Ok(update)
    }
}

fn parse_name(text: String) -> Result<NamespacedName, StoredExportsError> {
    match text.split_once('/') {
        Some((namespace, name)) => Ok(NamespacedName::new(namespace, name)),
        None => Err(StoredExportsError::Value(text)),
    }
}

/// What is stored of a Service: its spec, creation time, labels and annotations, as JSON.
pub(super) fn manifest(service: &kinds::Service) -> Arc<str> {
    const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

    let mut annotations = service.metadata.annotations.clone().unwrap_or_default();
    annotations.remove(LAST_APPLIED);
    let stored = kinds::Service {
        metadata: kinds::ObjectMeta {
            name: service.metadata.name.clone(),
            namespace: service.metadata.namespace.clone(),
            creation_timestamp: service.metadata.creation_timestamp.clone(),
            labels: service.metadata.labels.clone(),
            annotations: Some(annotations),
            ..Default::default()
        },
        spec: service.spec.clone(),
        status: None,
    };
    serde_json::to_string(&stored).unwrap_or_default().into()
}
