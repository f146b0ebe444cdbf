// SPDX-License-Identifier: Apache-2.0
//! A pod's status as the kubelet reports it: the `status` of the Pod object, and the record in the state directory.

use std::path::PathBuf;

use cluster::StatusPatch;
use kinds::Pod;
use serde_json::{Value, json};

use super::container_state::{ContainerRole, ContainerState};
use crate::manifests::now;
use crate::state::{Phase, PodRecord};
use crate::topology::{IpFamily, IpPair, Node, PodName};

/// The state of a pod at one moment.
pub(super) struct PodStatus<'a> {
    pub(super) pod: &'a Pod,
    pub(super) node: Node,
    /// `None` until the pod has a network.
    pub(super) netns: Option<PathBuf>,
    pub(super) addresses: Option<IpPair>,
    pub(super) ip_family: IpFamily,
    pub(super) host_network: bool,
    pub(super) containers: &'a [ContainerState],
    pub(super) phase: Phase,
    /// Why the pod is not ready.
    pub(super) message: Option<String>,
}

impl PodStatus<'_> {
    pub(super) fn is_ready(&self) -> bool {
        !self.containers.is_empty() && self.containers.iter().all(|container| container.ready)
    }

    /// The new status. A condition that is as in `previous` keeps its transition time, from which controllers count
    /// `minReadySeconds`.
    pub(super) fn patch(&self, previous: Option<&StatusPatch>) -> StatusPatch {
        let ready = self.is_ready();
        let condition = |kind: &str, is_true: bool| {
            let status = if is_true { "True" } else { "False" };
            let since = previous.and_then(|previous| transition_time(previous, kind, status));
            let since = since.map_or_else(now, str::to_owned);
            let mut condition =
                json!({"type": kind, "status": status, "lastTransitionTime": since});
            if let Some(message) = self.message.as_ref().filter(|_| !is_true) {
                condition["message"] = json!(message);
            }
            condition
        };
        let ip_list = |pair: IpPair| -> Value {
            let addresses = self.ip_family.select(pair).into_iter();
            addresses.map(|ip| json!({"ip": ip})).collect()
        };
        let host = self.node.uplink();
        let mut status = json!({
            "phase": self.phase,
            "hostIP": host.v4,
            "hostIPs": ip_list(host),
            "conditions": [
                condition("Initialized", self.containers.iter().all(|container| container.role != ContainerRole::Init || container.ready)),
                condition("PodReadyToStartContainers", self.netns.is_some()),
                condition("ContainersReady", ready),
                condition("Ready", ready),
            ],
        });
        let (main, init): (Vec<_>, Vec<_>) = self
            .containers
            .iter()
            .partition(|container| container.role == ContainerRole::Main);
        for (field, list) in [("containerStatuses", main), ("initContainerStatuses", init)] {
            if !list.is_empty() {
                status[field] = list.into_iter().map(ContainerState::status).collect();
            }
        }
        if self.netns.is_none() {
            let waiting =
                json!({"waiting": {"reason": "ContainerCreating", "message": self.message}});
            let containers = self.pod.spec.iter().flat_map(|spec| &spec.containers);
            let statuses = containers.map(|container| {
                json!({
                    "name": container.name, "image": container.image.as_deref().unwrap_or_default(), "imageID": "",
                    "ready": false, "restartCount": 0, "state": waiting,
                })
            });
            status["containerStatuses"] = statuses.collect();
        }
        if let Some(addresses) = self.addresses {
            status["podIP"] = json!(addresses.v4);
            status["podIPs"] = ip_list(addresses);
            status["startTime"] = json!(
                self.pod
                    .metadata
                    .creation_timestamp
                    .as_ref()
                    .map_or_else(|| json!(now()), |time| json!(time))
            );
        }
        let Value::Object(status) = status else {
            unreachable!("broken invariant: status is an object")
        };
        StatusPatch {
            status,
            ..StatusPatch::default()
        }
    }

    pub(super) fn record(&self, name: &PodName, uid: &str) -> PodRecord {
        let roles = [ContainerRole::Main, ContainerRole::Sidecar];
        let containers = roles
            .into_iter()
            .flat_map(|role| with_role(self.containers, role));
        PodRecord {
            pod: name.clone(),
            uid: uid.to_owned(),
            node: self.node,
            netns: self.netns.clone().unwrap_or_default(),
            addresses: self.addresses,
            host_network: self.host_network,
            containers: containers.map(ContainerState::record).collect(),
            phase: self.phase,
            message: self.message.clone(),
        }
    }
}

/// When the condition `kind` got this status, if it has it.
fn transition_time<'a>(patch: &'a StatusPatch, kind: &str, status: &str) -> Option<&'a str> {
    let mut conditions = patch.status.get("conditions")?.as_array()?.iter();
    let found =
        conditions.find(|condition| condition["type"] == kind && condition["status"] == status)?;
    found["lastTransitionTime"].as_str()
}

/// The phase of a pod whose containers have been planned.
pub(super) fn phase(containers: &[ContainerState]) -> Phase {
    if with_role(containers, ContainerRole::Init).any(|init| init.finished && init.has_failed()) {
        Phase::Failed
    } else if with_role(containers, ContainerRole::Init).any(|init| !init.finished) {
        Phase::Pending
    } else if with_role(containers, ContainerRole::Main).any(|main| !main.finished) {
        Phase::Running
    } else if with_role(containers, ContainerRole::Main).any(ContainerState::has_failed) {
        Phase::Failed
    } else {
        Phase::Succeeded
    }
}

fn with_role(
    containers: &[ContainerState],
    role: ContainerRole,
) -> impl Iterator<Item = &ContainerState> {
    containers
        .iter()
        .filter(move |container| container.role == role)
}
