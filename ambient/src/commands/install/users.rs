// SPDX-License-Identifier: Apache-2.0
//! Finds what would stop working without a part of the install.

use std::collections::BTreeSet;

use chart::NAMESPACE;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::record::{Part, Record};
use crate::client::admin::Error;
use crate::client::kubectl::Cluster;
use crate::kubernetes::{Object, Pod};

const REDIRECTION: &str = "ambient.istio.io/redirection";
const GATEWAY_NAME: &str = "gateway.networking.k8s.io/gateway-name";

type Service = Object<ServiceSpec, ServiceStatus>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceSpec {
    external_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceStatus {
    load_balancer: LoadBalancer,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LoadBalancer {
    ingress: Vec<IgnoredAny>,
}

/// One line for each kind of user in each namespace.
pub(super) fn of_mesh(cluster: &Cluster, record: &Record) -> Result<BTreeSet<String>, Error> {
    let pods = pods(cluster)?;
    // Beside Istio, the pods of the other nodes are Istio's.
    let is_alone = record.has("DaemonSet", "ztunnel");
    let own_daemons = pods.iter().filter(|pod| {
        pod.metadata
            .owner_references
            .iter()
            .any(|owner| owner.kind == "DaemonSet")
            && is_mesh_component(pod, record)
    });
    let own_nodes = BTreeSet::from_iter(own_daemons.map(|pod| &pod.spec.node_name));

    let mut users = BTreeSet::new();
    for pod in &pods {
        let namespace = &pod.metadata.namespace;
        if is_captured(pod) && (is_alone || own_nodes.contains(&pod.spec.node_name)) {
            users.insert(format!(
                "the namespace {namespace} has pods in the mesh, which would have no TCP and no DNS"
            ));
        }
        if is_gateway(pod) {
            let name = pod
                .metadata
                .label(GATEWAY_NAME)
                .unwrap_or(&pod.metadata.name);
            users.insert(format!(
                "the namespace {namespace} has the waypoint or gateway {name}"
            ));
        }
    }
    for service in cluster.items::<Service>("/api/v1/services")? {
        if service.spec.external_name.starts_with("istiod-l5d-") {
            users.insert(format!(
                "Linkerd's Services in {} lead its sidecars to the control plane",
                service.metadata.namespace
            ));
        }
    }
    Ok(users)
}

/// A pod or Service whose address may come from this install.
pub(super) fn of_addresses(cluster: &Cluster, record: &Record) -> Result<Option<String>, Error> {
    if !record
        .objects
        .iter()
        .any(|entry| entry.part == Part::Addresses && entry.id.is_workload())
    {
        return Ok(None);
    }
    let uses_network = |pod: &Pod| has_pod_address(pod) && !is_mesh_component(pod, record);
    if (record.has("DaemonSet", "ipam-agent") || record.has("DaemonSet", "ipam-bgp"))
        && let Some(pod) = pods(cluster)?.into_iter().find(uses_network)
    {
        return Ok(Some(format!("the pod {}", pod.metadata.full_name())));
    }

    let services = cluster.items::<Service>("/api/v1/services")?;
    let announced = services
        .iter()
        .find(|service| !service.status.load_balancer.ingress.is_empty());
    Ok(announced.map(|service| format!("the Service {}", service.metadata.full_name())))
}

pub(super) fn is_captured(pod: &Pod) -> bool {
    matches!(
        pod.metadata.annotation(REDIRECTION),
        Some("enabled" | "pending")
    )
}

/// A waypoint, or any other gateway of ours.
pub(super) fn is_gateway(pod: &Pod) -> bool {
    pod.all_containers()
        .any(|container| container.image.contains("culvert/waypoint"))
}

pub(super) fn has_pod_address(pod: &Pod) -> bool {
    !pod.spec.host_network && !pod.status.pod_ip.is_empty()
}

fn is_mesh_component(pod: &Pod, record: &Record) -> bool {
    let mut workloads = record
        .objects
        .iter()
        .filter(|entry| entry.part == Part::Mesh && entry.id.is_workload());
    pod.metadata.namespace == NAMESPACE
        && workloads.any(|entry| {
            pod.metadata
                .name
                .starts_with(&format!("{}-", entry.id.name))
        })
}

pub(super) fn pods(cluster: &Cluster) -> Result<Vec<Pod>, Error> {
    let mut pods: Vec<Pod> = cluster.items("/api/v1/pods")?;
    pods.retain(|pod| !pod.has_ended() && pod.metadata.deletion_timestamp.is_none());
    Ok(pods)
}
