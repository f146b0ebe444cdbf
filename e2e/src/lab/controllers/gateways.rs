// SPDX-License-Identifier: Apache-2.0
//! Runs the control plane's Gateway controller on a snapshot. No I/O.
//!
//! A Gateway whose manifest has `status.addresses` has a manually deployed proxy. It only gets a condition that says
//! whether a pod of that proxy is ready.

use cluster::{Kind, Object};
use model::deployment::{self, PodSettings, WaypointSettings, WriteTask};
use serde_json::{Value, json};

use super::snapshot::{Key, NO_OWNER, Snapshot, text, uid};
use crate::topology::{CONTROL_PLANE_PORT, Cluster, SYSTEM_NAMESPACE, TRUST_DOMAIN};

pub(super) fn reconcile(snapshot: &mut Snapshot, cluster: Cluster) {
    for gateway in snapshot.list("Gateway") {
        if is_deployed_manually(&gateway) && gateway["status"]["conditions"].is_null() {
            let status = json!({"conditions": [programmed(snapshot, &gateway)]});
            snapshot.statuses.insert(uid(&gateway).to_owned(), status);
        }
    }
    let settings = settings(cluster);
    let objects: Vec<Object> = Kind::ALL
        .iter()
        .copied()
        .chain([Kind::Secret])
        .flat_map(|kind| {
            snapshot
                .all(kind.as_str())
                .map(move |(_, object)| (kind, object))
        })
        .filter(|(kind, object)| *kind != Kind::Gateway || !is_deployed_manually(object))
        .filter_map(|(kind, object)| {
            let mut object = object.clone();
            if let Some(status) = snapshot.statuses.get(uid(&object)) {
                object["status"] = status.clone();
            }
            cluster::read_object(kind, &object.to_string()).ok()
        })
        .collect();
    let now = snapshot.now.parse().unwrap_or_default();
    for task in deployment::tasks(&settings, &objects, now) {
        match task {
            WriteTask::Apply { body, .. } => {
                let gateway = body.pointer("/metadata/ownerReferences/0/uid");
                let owner = gateway
                    .and_then(Value::as_str)
                    .unwrap_or(NO_OWNER)
                    .to_owned();
                snapshot.upsert(body, &owner);
            }
            WriteTask::ApplyStatus { body, .. } => {
                let uid = text(&body, "/metadata/uid").to_owned();
                snapshot.statuses.insert(uid, body["status"].clone());
            }
            WriteTask::Delete { object, .. } => {
                let namespace = object.namespace.unwrap_or_default();
                snapshot.delete(&Key::new(object.kind.as_str(), &namespace, &object.name));
            }
        }
    }
}

fn is_deployed_manually(gateway: &Value) -> bool {
    gateway["status"]["addresses"][0].is_object()
}

/// The `Programmed` condition of a Gateway whose proxy is deployed manually.
fn programmed(snapshot: &Snapshot, gateway: &Value) -> Value {
    let own = Key::of(gateway);
    let is_ready = snapshot.all("Pod").any(|(key, pod)| {
        key.namespace == own.namespace
            && pod["metadata"]["labels"]["gateway.networking.k8s.io/gateway-name"] == *own.name
            && snapshot.is_ready(pod)
    });
    let (status, reason, message) = match is_ready {
        true => ("True", "Programmed", "a manually deployed pod is ready"),
        false => ("False", "Pending", "no manually deployed pod is ready"),
    };
    let before = snapshot.statuses.get(uid(gateway));
    let before = before.map(|status| &status["conditions"][0]);
    let since = match before.filter(|before| before["status"] == status) {
        Some(before) => text(before, "/lastTransitionTime"),
        None => &snapshot.now,
    };
    let mut condition = json!({
        "type": "Programmed", "status": status, "reason": reason, "message": message, "lastTransitionTime": since,
    });
    if let Some(generation) = gateway["metadata"].get("generation") {
        condition["observedGeneration"] = generation.clone();
    }
    condition
}

fn settings(cluster: Cluster) -> WaypointSettings {
    WaypointSettings {
        pods: PodSettings {
            external_signer: None,
            compliance_policy: None,
            remote_trust_domains: spiffe::RemoteTrustDomains::default(),
            image: "culvert/waypoint".to_owned(),
            pull_policy: None,
            pull_secrets: Vec::new(),
            user: None,
        },
        cluster_id: cluster.id().to_owned(),
        cluster_domain: TRUST_DOMAIN.to_owned(),
        trust_domain: TRUST_DOMAIN.to_owned(),
        control_plane: format!("{}:{CONTROL_PLANE_PORT}", cluster.control_plane_name()),
        revisions: vec!["default".to_owned()],
        root_namespace: SYSTEM_NAMESPACE.to_owned(),
        linkerd: false,
    }
}
