// SPDX-License-Identifier: Apache-2.0
//! Deployments, StatefulSets and DaemonSets, and the pods that they select.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use cluster::{Connection, Documents, Object};
use kinds::Pod;
use kinds::labels::Selector;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::handle::LabHandle;
use crate::state::StateDir;

const KINDS: [&str; 3] = ["Deployment", "StatefulSet", "DaemonSet"];
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WorkloadStatus {
    pub kind: String,
    pub name: String,
    pub ready: usize,
    #[serde(rename = "wanted")]
    pub desired: usize,
}

/// The manifests of a lab's workloads.
pub(crate) fn read(lab: &LabHandle) -> Result<Vec<Value>> {
    if lab.has_api_server()? {
        // The API server is reachable only from a process that has joined the lab.
        return serde_json::from_str(&lab.run_ok(&["list-workloads"])?)
            .context("the list of workloads");
    }
    let prefixes = KINDS.map(|kind| format!("{}.", kind.to_ascii_lowercase()));
    let mut files = Vec::new();
    for entry in std::fs::read_dir(lab.state().manifests()).context("the lab's manifests")? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if prefixes.iter().any(|prefix| name.starts_with(prefix)) {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(Documents::read(files)
        .objects
        .into_iter()
        .map(|document| document.value)
        .collect())
}

/// Lists the workloads of the lab's API server, from a network namespace that reaches it.
pub(crate) async fn list(state: &StateDir) -> Result<Vec<Value>> {
    let client = Connection::kubeconfig(&state.kubeconfig())
        .await?
        .client()?;
    let mut workloads = Vec::new();
    for kind in KINDS {
        let path = format!("/apis/apps/v1/{}s", kind.to_ascii_lowercase());
        let response = tokio::time::timeout(
            LIST_TIMEOUT,
            client.call(http::Request::get(&path).body(Vec::new())?),
        );
        let mut list = response
            .await
            .context("the API server did not respond in time")??;
        for item in list["items"].as_array_mut().into_iter().flatten() {
            item["kind"] = kind.into();
            workloads.push(item.take());
        }
    }
    Ok(workloads)
}

/// `NAMESPACE/NAME`.
pub(crate) fn name(workload: &Value) -> String {
    let text = |field: &str| workload["metadata"][field].as_str().unwrap_or_default();
    format!("{}/{}", text("namespace"), text("name"))
}

/// The pods that a workload selects and that are not being deleted.
pub(crate) fn pods<'o>(
    workload: &'o Value,
    objects: &'o [Object],
) -> impl Iterator<Item = &'o Pod> {
    let selector = Selector::deserialize(&workload["spec"]["selector"])
        .inspect_err(|error| eprintln!("{}: spec.selector: {error}", name(workload)))
        .ok();

    let selected = objects.iter().filter(move |object| {
        workload["metadata"]["namespace"] == object.namespace()
            && (selector.as_ref()).is_some_and(|selector| selector.matches(object.labels()))
    });
    selected.filter_map(|object| match object {
        Object::Pod(pod) if pod.metadata.deletion_timestamp.is_none() => Some(&**pod),
        _ => None,
    })
}

pub(super) fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

pub(super) fn status(workload: &Value, objects: &[Object]) -> WorkloadStatus {
    let kind = workload["kind"].as_str().unwrap_or_default();
    let spec = &workload["spec"];
    let count = |value: &Value| usize::try_from(value.as_u64()?).ok();
    let desired = match kind {
        "DaemonSet" => count(&workload["status"]["desiredNumberScheduled"]).unwrap_or_else(|| {
            let nodes = objects
                .iter()
                .filter(|object| matches!(object, Object::Node(_)));
            nodes
                .filter(|node| has_all(&spec["template"]["spec"]["nodeSelector"], node.labels()))
                .count()
        }),
        _ => count(&spec["replicas"]).unwrap_or(1),
    };
    WorkloadStatus {
        kind: kind.to_owned(),
        name: name(workload),
        ready: pods(workload, objects).filter(|pod| is_ready(pod)).count(),
        desired,
    }
}

fn has_all(selector: &Value, labels: &BTreeMap<String, String>) -> bool {
    let mut selector = selector.as_object().into_iter().flatten();
    selector.all(|(name, value)| labels.get(name).is_some_and(|actual| value == actual))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_selected_ready_pods_of_the_namespace_count() {
        let pod = |metadata: Value, ready: &str| {
            let pod = json!({"metadata": metadata, "status": {"conditions": [{"type": "Ready", "status": ready}]}});
            cluster::read_object(cluster::Kind::Pod, &pod.to_string()).unwrap()
        };
        let labels = json!({"app": "a"});
        let pods = [
            pod(
                json!({"name": "a", "namespace": "n", "labels": labels}),
                "True",
            ),
            pod(
                json!({"name": "b", "namespace": "n", "labels": labels}),
                "False",
            ),
            pod(
                json!({"name": "c", "namespace": "other", "labels": labels}),
                "True",
            ),
            pod(
                json!({"name": "d", "namespace": "n", "labels": {"app": "a", "canary": "1"}}),
                "True",
            ),
            pod(json!({"name": "e", "namespace": "n"}), "True"),
        ];
        let selector = json!({"matchLabels": labels, "matchExpressions": [{"key": "canary", "operator": "DoesNotExist"}]});
        let workload = json!({"kind": "StatefulSet", "metadata": {"namespace": "n"}, "spec": {"replicas": 3, "selector": selector}});
        let status = status(&workload, &pods);
        assert_eq!((status.ready, status.desired), (1, 3));
    }
}
