// SPDX-License-Identifier: Apache-2.0
//! The fields of Kubernetes objects that the commands read.
//!
//! Unlike the types of `kinds`, these have a default for every field and ignore all others. So they also fit manifests
//! that are incomplete, and objects of other API versions.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

/// An object of any kind.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Object<Spec = IgnoredAny, Status = IgnoredAny> {
    pub(crate) kind: String,
    pub(crate) metadata: Metadata,
    pub(crate) spec: Spec,
    pub(crate) status: Status,
    /// Of a ConfigMap or a Secret.
    pub(crate) data: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct List<T> {
    pub(crate) items: Vec<T>,
}

/// In a manifest, the value of a label or annotation may be of any type.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Metadata {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) generation: Option<u64>,
    pub(crate) deletion_timestamp: Option<String>,
    pub(crate) labels: Map<String, Value>,
    pub(crate) annotations: Map<String, Value>,
    pub(crate) owner_references: Vec<Reference>,
    pub(crate) managed_fields: Vec<ManagedFields>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ManagedFields {
    pub(crate) manager: String,
    pub(crate) fields_v1: BTreeMap<String, IgnoredAny>,
}

impl Metadata {
    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.labels.get(key)?.as_str()
    }

    pub(crate) fn annotation(&self, key: &str) -> Option<&str> {
        self.annotations.get(key)?.as_str()
    }

    /// NAMESPACE/NAME.
    pub(crate) fn full_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }
}

/// An owner, a route's parent, or any other reference to an object.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Reference {
    pub(crate) kind: String,
    pub(crate) namespace: Option<String>,
    pub(crate) name: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Condition {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) status: String,
    pub(crate) reason: String,
    pub(crate) message: String,
    pub(crate) observed_generation: Option<u64>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeStatus {
    /// A quantity is a string or a number.
    pub(crate) allocatable: BTreeMap<String, Value>,
    conditions: Vec<Condition>,
}

impl NodeStatus {
    /// Whether its kubelet has stopped reporting. A node that only lacks a pod network is not ready either, but runs pods.
    pub(crate) fn is_down(&self) -> bool {
        let mut conditions = self.conditions.iter();
        conditions.any(|condition| condition.kind == "Ready" && condition.status == "Unknown")
    }

    pub(crate) fn max_pods(&self) -> Option<usize> {
        self.allocatable.get("pods")?.as_str()?.parse().ok()
    }
}

/// A node, for deciding which pods it can run.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Node {
    #[serde(flatten)]
    pub(crate) node: kinds::placement::Node,
    pub(crate) status: NodeStatus,
}

/// A pod or a pod template.
pub(crate) type Pod = Object<PodSpec, PodStatus>;

impl Pod {
    pub(crate) fn is_ready(&self) -> bool {
        let mut conditions = self.status.conditions.iter();
        conditions.any(|condition| condition.kind == "Ready" && condition.status == "True")
    }

    /// Whether the scheduler has found no room for it.
    pub(crate) fn is_unschedulable(&self) -> bool {
        let mut conditions = self.status.conditions.iter();
        conditions.any(|condition| {
            condition.kind == "PodScheduled" && condition.reason == "Unschedulable"
        })
    }

    pub(crate) fn has_ended(&self) -> bool {
        matches!(&*self.status.phase, "Succeeded" | "Failed")
    }

    /// Why a container does not run.
    pub(crate) fn waiting(&self) -> Option<&Waiting> {
        self.status
            .container_statuses
            .iter()
            .find_map(|status| status.state.waiting.as_ref())
    }

    /// The containers, then the init containers.
    pub(crate) fn all_containers(&self) -> impl Iterator<Item = &Container> {
        self.spec
            .containers
            .iter()
            .chain(&self.spec.init_containers)
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct PodSpec {
    pub(crate) node_name: String,
    pub(crate) host_network: bool,
    pub(crate) image_pull_secrets: Vec<Reference>,
    pub(crate) init_containers: Vec<Container>,
    pub(crate) containers: Vec<Container>,
    pub(crate) volumes: Vec<Volume>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PodStatus {
    pub(crate) phase: String,
    #[serde(rename = "podIP")]
    pub(crate) pod_ip: String,
    pub(crate) conditions: Vec<Condition>,
    #[serde(rename = "containerStatuses")]
    container_statuses: Vec<ContainerStatus>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct ContainerStatus {
    state: ContainerState,
}

#[derive(Debug, Clone, Default, Deserialize)]
struct ContainerState {
    waiting: Option<Waiting>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Waiting {
    pub(crate) reason: String,
    pub(crate) message: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Container {
    pub(crate) name: String,
    pub(crate) image: String,
    pub(crate) command: Vec<String>,
    pub(crate) args: Vec<String>,
    pub(crate) env: Vec<EnvVar>,
    pub(crate) ports: Vec<ContainerPort>,
}

impl Container {
    /// The value of an environment variable, unless it comes from another object.
    pub(crate) fn variable(&self, name: &str) -> Option<&str> {
        let variable = self.env.iter().find(|variable| variable.name == name)?;
        variable.value.as_deref()
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct EnvVar {
    pub(crate) name: String,
    pub(crate) value: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ContainerPort {
    pub(crate) name: String,
    pub(crate) container_port: u16,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Volume {
    pub(crate) name: String,
    pub(crate) host_path: Option<HostPath>,
}

#[derive(Debug, Clone, Deserialize)]
pub(crate) struct HostPath {
    #[serde(default)]
    pub(crate) path: String,
}

/// A Deployment or a DaemonSet.
pub(crate) type Controller = Object<ControllerSpec, ControllerStatus>;

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ControllerSpec {
    pub(crate) replicas: Option<u64>,
    /// Of a DaemonSet.
    pub(crate) update_strategy: UpdateStrategy,
    pub(crate) selector: Selector,
    pub(crate) template: Pod,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct UpdateStrategy {
    #[serde(rename = "type")]
    pub(crate) kind: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Selector {
    pub(crate) match_labels: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ControllerStatus {
    /// Of all templates.
    pub(crate) replicas: u64,
    pub(crate) ready_replicas: u64,
    pub(crate) desired_number_scheduled: u64,
    pub(crate) updated_number_scheduled: u64,
    pub(crate) number_ready: u64,
    pub(crate) observed_generation: Option<u64>,
    updated_replicas: u64,
}

/// A Deployment has one of each pair of counts, and a DaemonSet the other.
impl ControllerStatus {
    pub(crate) fn ready(&self) -> u64 {
        self.ready_replicas + self.number_ready
    }

    pub(crate) fn updated(&self) -> u64 {
        self.updated_replicas + self.updated_number_scheduled
    }
}

/// A Gateway of the Gateway API.
pub(crate) type Gateway = Object<GatewaySpec, GatewayStatus>;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct GatewaySpec {
    pub(crate) gateway_class_name: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct GatewayStatus {
    pub(crate) addresses: Vec<kinds::GatewayAddress>,
    pub(crate) conditions: Vec<Condition>,
}
