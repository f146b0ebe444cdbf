// SPDX-License-Identifier: Apache-2.0
//! The waypoints of step 3, as objects. No I/O.

use std::collections::BTreeMap;

use cluster::Document;
use serde_json::json;

use super::workloads::merge;

const NAME: &str = "waypoint";

/// The calls that a waypoint takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Traffic {
    Services,
    /// Also those to a pod's own address, which the routes of a Server decide too.
    All,
}

/// The namespaces that get a waypoint.
pub(super) type Waypoints = BTreeMap<String, Traffic>;

/// The objects after `ambient waypoint apply --enroll-namespace` in those namespaces.
pub(super) fn add(objects: &[Document], waypoints: &Waypoints) -> Vec<Document> {
    let label = json!({"metadata": {"labels": {"istio.io/use-waypoint": NAME}}});

    // A later definition replaces an earlier one.
    let namespaces = waypoints.keys();
    let namespaces = namespaces
        .map(|name| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}));
    let mut all = Vec::from_iter(
        namespaces
            .map(Document::from)
            .chain(objects.iter().cloned()),
    );
    for object in &mut all {
        if object.kind() == "Namespace" && waypoints.contains_key(object.name()) {
            merge(&mut object.value, &label);
        }
    }

    all.extend(waypoints.iter().map(|(namespace, traffic)| {
        let traffic = match traffic {
            Traffic::Services => "service",
            Traffic::All => "all",
        };
        Document::from(json!({
            "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway",
            "metadata": {"name": NAME, "namespace": namespace, "labels": {"istio.io/waypoint-for": traffic}},
            "spec": {"gatewayClassName": "istio-waypoint", "listeners": [{"name": "mesh", "port": 15008, "protocol": "HBONE"}]},
        }))
    }));
    all
}
