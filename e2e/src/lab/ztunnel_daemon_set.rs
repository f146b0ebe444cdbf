// SPDX-License-Identifier: Apache-2.0
//! The DaemonSet `ztunnel` of `deploy/base`, for the lab's nodes.
//!
//! Its pods keep their metadata, update strategy, probes, token and ConfigMaps, and each has its own network namespace.
//! The lab replaces only the host paths, and adds its cluster's settings.

use std::time::Duration;

use anyhow::{Context as _, Result};
use cluster::k8s_openapi::api::apps::v1::DaemonSet;
use cluster::k8s_openapi::api::core::v1::EnvVar;
use serde_json::Value;

use crate::kubernetes::Admin;
use crate::manifests::deploy;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const SETTINGS: [(&str, &str); 5] = [
    ("INPOD_UDS", "$(LAB_NODE_DIR)/ztunnel.sock"),
    ("ISTIO_META_CLUSTER_ID", "$(LAB_CLUSTER_ID)"),
    ("NETWORK", "$(LAB_NETWORK)"),
    ("HBONE_ENGINE", "$(LAB_HBONE_ENGINE)"),
    // The tour reads the decisions from the log.
    ("AUTHZ_POLICY_INFO_LOGGING", "true"),
];

/// Whether the object is one of the bare pods that the DaemonSet replaces.
pub(super) fn replaces(object: &Value) -> bool {
    object["kind"] == "Pod" && object["metadata"]["labels"]["app"] == "ztunnel"
}

pub(super) fn object() -> Result<Value> {
    let mut objects = deploy::objects()?.into_iter();
    let found = objects
        .find(|object| object["kind"] == "DaemonSet" && object["metadata"]["name"] == "ztunnel");
    let found = found.context("deploy/base has no DaemonSet ztunnel")?;
    let mut daemon_set: DaemonSet =
        serde_json::from_value(found).context("the DaemonSet ztunnel")?;
    let template = daemon_set.spec.as_mut().map(|spec| &mut spec.template);
    let pod = template.and_then(|template| template.spec.as_mut());
    let pod = pod.context("the DaemonSet ztunnel has no pod template")?;

    // The process sees the lab's own files. A mount at /tmp would hide the state directory.
    let volumes = pod.volumes.get_or_insert_default();
    volumes.retain(|volume| volume.host_path.is_none() && volume.empty_dir.is_none());
    for container in &mut pod.containers {
        let mounts = container.volume_mounts.get_or_insert_default();
        mounts.retain(|mount| volumes.iter().any(|volume| volume.name == mount.name));

        let env = container.env.get_or_insert_default();
        for (name, value) in SETTINGS {
            env.retain(|variable| variable.name != name);
            env.push(EnvVar {
                name: name.to_owned(),
                value: Some(value.to_owned()),
                value_from: None,
            });
        }
    }
    Ok(serde_json::to_value(daemon_set)?)
}

/// Waits until the DaemonSet has an available pod on every node.
pub(super) async fn wait_available(admin: &Admin) -> Result<()> {
    let object = object()?;
    loop {
        let current: DaemonSet = serde_json::from_value(admin.get(&object).await?)?;
        let status = current.status.unwrap_or_default();
        if status.number_available == Some(status.desired_number_scheduled) {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
