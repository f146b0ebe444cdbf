// SPDX-License-Identifier: Apache-2.0
//! The mirror pod of the control plane. istiod-lite does not run in a pod, but kubectl and `ambient` expect one. As
//! with the mirror of a static pod, no kubelet runs the object.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Result;
use serde_json::{Value, json};

use crate::state::StateDir;
use crate::topology::{Cluster, Location, PodName, SYSTEM_NAMESPACE};

/// The control plane's service account.
pub(super) const SERVICE_ACCOUNT: &str = "istiod";

pub(crate) fn name() -> PodName {
    PodName::new(SYSTEM_NAMESPACE, "istiod-lite")
}

/// Whether the control plane passes its readiness probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Readiness {
    Ready,
    NotReady,
}

/// The Pod object. It has no address, so it does not become a mesh workload.
pub(crate) fn pod(
    cluster: Cluster,
    readiness: Readiness,
    environment: &BTreeMap<String, String>,
) -> Value {
    let mut env = vec![json!({"name": "CLUSTER_ID", "value": cluster.id()})];
    env.extend((environment.iter()).map(|(name, value)| json!({"name": name, "value": value})));

    let PodName { namespace, name } = name();
    let (image, ready) = ("culvert/istiod-lite", readiness == Readiness::Ready);
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "namespace": namespace, "name": name,
            "labels": {"app": "istiod", "istio": "pilot", "istio.io/dataplane-mode": "none", "istio.io/rev": "default", "sidecar.istio.io/inject": "false"},
            "annotations": {"prometheus.io/scrape": "true", "prometheus.io/port": "15014"},
        },
        "spec": {
            "nodeName": cluster.node().name(), "hostNetwork": true, "serviceAccountName": SERVICE_ACCOUNT,
            "containers": [{"name": "discovery", "image": image, "env": env}],
        },
        "status": {
            "phase": "Running",
            "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}],
            "containerStatuses": [{
                "name": "discovery", "image": image, "imageID": "", "ready": ready, "restartCount": 0, "state": {"running": {}},
            }],
        },
    })
}

/// The network namespace of any pod, including the mirror pod.
pub(crate) fn pod_netns(state: &StateDir, pod: &PodName) -> Result<PathBuf> {
    match *pod == name() {
        true => Ok(state.netns(&Location::ControlPlane(state.cluster()))),
        false => Ok(state.read_pod(pod)?.netns),
    }
}
