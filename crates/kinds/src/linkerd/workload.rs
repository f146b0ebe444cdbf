// SPDX-License-Identifier: Apache-2.0
//! ExternalWorkload, of `workload.linkerd.io`, and the sidecar of a pod.

use k8s_openapi::api::core::v1::Container;
use serde::{Deserialize, Serialize};

use super::resource;
use crate::kubernetes::Pod;

/// The name of the sidecar's container, and of its inbound port.
pub const PROXY_NAME: &str = "linkerd-proxy";
/// The default port on which a proxy accepts Linkerd's TLS.
pub const INBOUND_PORT: u16 = 4143;

/// The pod's Linkerd sidecar. A pod that has one is never captured.
pub fn sidecar(pod: &Pod) -> Option<&Container> {
    containers(pod).find(|container| container.name == PROXY_NAME)
}

/// The number of the pod's container port with this name.
pub fn named_port(pod: &Pod, name: &str) -> Option<u16> {
    named_ports(pod).find_map(|(own, number)| (own == name).then_some(number))
}

/// The pod's TCP container ports that have a name.
pub fn named_ports(pod: &Pod) -> impl Iterator<Item = (&str, u16)> {
    let ports = containers(pod).flat_map(|container| container.ports.iter().flatten());
    let tcp = ports.filter(|port| {
        port.protocol
            .as_deref()
            .is_none_or(|protocol| protocol == "TCP")
    });
    tcp.filter_map(|port| Some((port.name.as_deref()?, port.container_port.try_into().ok()?)))
}

fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    let specs = pod.spec.iter();
    specs.flat_map(|spec| {
        spec.containers
            .iter()
            .chain(spec.init_containers.iter().flatten())
    })
}

resource!(
    /// A machine outside the cluster that runs a Linkerd proxy.
    ExternalWorkload,
    ExternalWorkloadSpec,
    ExternalWorkloadStatus
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ExternalWorkloadSpec {
    #[serde(rename = "meshTLS", alias = "meshTls")]
    pub mesh_tls: WorkloadTls,
    pub ports: Vec<WorkloadPort>,
    #[serde(rename = "workloadIPs")]
    pub workload_ips: Vec<WorkloadIp>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WorkloadTls {
    /// The SAN of its certificate: a SPIFFE ID or a DNS name.
    pub identity: String,
    /// The SNI that its proxy expects.
    pub server_name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WorkloadPort {
    pub name: Option<String>,
    pub port: i64,
    /// TCP when absent.
    pub protocol: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WorkloadIp {
    pub ip: String,
}

/// Written by the workload's owner.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ExternalWorkloadStatus {
    pub conditions: Vec<WorkloadCondition>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WorkloadCondition {
    pub r#type: String,
    pub status: String,
}
