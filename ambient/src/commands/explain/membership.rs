// SPDX-License-Identifier: Apache-2.0
//! Says why a pod on the path is not in the mesh, and withdraws a verdict on traffic that is not captured.

use std::net::IpAddr;

use admin_api::explain::Decision;
use admin_api::ztunnel::HopTarget;
use kinds::{Document, Kind, ObjectKey};
use serde_json::Value;

use super::Explanation;
use super::ends::Ends;
use super::path::{Path, Step};
use crate::client::kubectl::Cluster;
use crate::client::objects;
use crate::commands::waypoint::gateway::DATAPLANE_MODE;

const DNS_CAPTURE: &str = "ambient.istio.io/dns-capture";
const BYPASS_INBOUND: &str = "ambient.istio.io/bypass-inbound-capture";

/// What the user may not read is left out.
pub(super) fn notes(explanation: &Explanation, cluster: &Cluster) -> Vec<String> {
    let hops = explanation.paths[0]
        .steps
        .iter()
        .filter(|step| step.cluster.is_none())
        .flat_map(|step| &step.hop);
    let endpoints = hops
        .filter(|hop| hop.to == HopTarget::Endpoint)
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

/// No ztunnel knows the annotations that turn a part of a pod's capture off.
pub(super) fn mark_uncaptured(
    explanation: &mut Explanation,
    ends: &Ends,
    cluster: Option<&Cluster>,
) {
    let has = |pod: &str, annotation: &str, values: [&str; 3]| {
        let pod = cluster.and_then(|cluster| find_pod(cluster, pod));
        pod.is_some_and(|pod| {
            pod.value["metadata"]["annotations"][annotation]
                .as_str()
                .is_some_and(|value| values.contains(&&*value.to_lowercase()))
        })
    };

    let client = &explanation.summary.source;
    if explanation
        .summary
        .service
        .as_ref()
        .is_some_and(|service| !service.contains(".svc."))
    {
        let cause = if client.in_mesh {
            let is_name = ends.host.parse::<IpAddr>().is_err();
            (is_name && has(&client.workload, DNS_CAPTURE, ["false", "f", "0"]))
                .then(|| format!("has the annotation {DNS_CAPTURE}=false"))
        } else {
            Some("is not in the mesh".to_owned())
        };
        if let Some(cause) = cause {
            let decision = Decision::unknown(format_args!(
                "the client {cause}, so a call to {} may skip the ServiceEntry and its policies",
                ends.host
            ));
            explanation.paths = vec![Path::default().after(Step {
                decision,
                ..Step::default()
            })];
        }
    }

    for step in explanation
        .paths
        .iter_mut()
        .flat_map(|path| &mut path.steps)
    {
        let is_plaintext = step
            .hop
            .as_ref()
            .is_some_and(|hop| hop.to == HopTarget::Endpoint && hop.client_identity.is_none());
        if is_plaintext
            && !step.decision.allowed
            && has(step.place(), BYPASS_INBOUND, ["true", "t", "1"])
        {
            step.decision = Decision::unknown(format_args!(
                "the pod has the annotation {BYPASS_INBOUND}, so plaintext skips ztunnel and its policies"
            ));
        }
    }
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
