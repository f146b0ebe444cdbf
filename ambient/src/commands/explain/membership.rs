// SPDX-License-Identifier: Apache-2.0
//! Says why a pod on the path is not in the mesh.

use kinds::{Document, Kind, ObjectKey};
use serde_json::Value;

use super::Explanation;
use crate::client::kubectl::Cluster;
use crate::client::objects;
use crate::commands::waypoint::gateway::DATAPLANE_MODE;

/// What the user may not read is left out.
pub(super) fn notes(explanation: &Explanation, cluster: &Cluster) -> Vec<String> {
    let hops = explanation.paths[0]
        .steps
        .iter()
        .filter(|step| step.cluster.is_none())
        .flat_map(|step| &step.hop);
    let endpoints = hops
        .filter(|hop| hop.to == admin_api::ztunnel::HopTarget::Endpoint)
        .flat_map(|hop| &hop.server);

    let outside = [&explanation.summary.source]
        .into_iter()
        .chain(endpoints)
        .filter(|pod| !pod.in_mesh);
    let notes = outside.filter_map(|summary| {
        let pod = find_pod(cluster, &summary.workload)?;
        let namespace = cluster
            .find::<Value>("/api/v1/namespaces", pod.namespace())
            .ok()??;
        let cause = cause(&pod, &namespace.into());
        Some(format!(
            "the pod {} is not in the mesh: {cause}",
            summary.workload
        ))
    });
    notes.collect()
}

/// Reads NAMESPACE/POD.
pub(super) fn find_pod(cluster: &Cluster, pod: &str) -> Option<Document> {
    let (namespace, name) = pod.split_once('/')?;
    objects::find(cluster, &ObjectKey::namespaced(Kind::Pod, namespace, name)).ok()?
}

fn cause(pod: &Document, namespace: &Document) -> String {
    let mode = |object: &Document| {
        object.value["metadata"]["labels"][DATAPLANE_MODE]
            .as_str()
            .map(str::to_owned)
    };
    match (mode(pod), mode(namespace)) {
        _ if pod.value["spec"]["hostNetwork"] == true => "it has hostNetwork".to_owned(),
        _ if pod.value["metadata"]["annotations"]["sidecar.istio.io/status"].is_string() => {
            "it has the annotation sidecar.istio.io/status".to_owned()
        }
        (Some(mode), _) if mode != "ambient" => format!("it has the label {DATAPLANE_MODE}={mode}"),
        (None, Some(mode)) if mode != "ambient" => {
            format!("its namespace has the label {DATAPLANE_MODE}={mode}, not ambient")
        }
        (None, None) => {
            format!("neither it nor its namespace has the label {DATAPLANE_MODE}=ambient")
        }
        _ => {
            "it is labelled for the mesh, but the node agent has not added it; run `ambient check`"
                .to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_pods_label_counts_before_that_of_its_namespace() {
        let labelled =
            |mode: Option<&str>| json!({"metadata": {"labels": {DATAPLANE_MODE: mode}}}).into();
        for (pod, namespace, expected) in [
            (Some("none"), Some("ambient"), "it has the label"),
            (None, Some("Ambient"), "its namespace has"),
            (None, None, "neither"),
            (Some("ambient"), Some("none"), "it is labelled"),
        ] {
            assert!(
                cause(&labelled(pod), &labelled(namespace)).starts_with(expected),
                "{expected}"
            );
        }
    }
}
