// SPDX-License-Identifier: Apache-2.0
//! The mirror pod of the control plane. istiod-lite runs beside the nodes, in no pod, but kubectl and `ambient` find it as
//! one. As with a static pod's mirror, no kubelet runs the object.

use std::path::PathBuf;

use anyhow::Result;
use serde_json::{Value, json};

use crate::state::StateDir;
use crate::topology::{Node, Place, PodName, SYSTEM_NAMESPACE};

pub fn name() -> PodName {
    PodName::new(SYSTEM_NAMESPACE, "istiod-lite")
}

/// Whether the control plane answers its readiness probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    Ready,
    NotReady,
}

/// The object. It has no address, so the mesh makes no workload of it.
pub fn pod(readiness: Readiness) -> Value {
    let PodName { namespace, name } = name();
    let (image, ready) = ("culvert/istiod-lite", readiness == Readiness::Ready);
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": namespace, "name": name, "labels": {"app": "istiod", "istio.io/dataplane-mode": "none"}},
        "spec": {"nodeName": Node::A.name(), "hostNetwork": true, "containers": [{"name": "discovery", "image": image}]},
        "status": {
            "phase": "Running",
            "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}],
            "containerStatuses": [{
                "name": "discovery", "image": image, "imageID": "", "ready": ready, "restartCount": 0, "state": {"running": {}},
            }],
        },
    })
}

/// The network namespace of any pod, this one included.
pub fn netns_of(state: &StateDir, pod: &PodName) -> Result<PathBuf> {
    match *pod == name() {
        true => Ok(state.netns(&Place::ControlPlane(state.cluster()))),
        false => Ok(state.read_pod(pod)?.netns),
    }
}
