// SPDX-License-Identifier: Apache-2.0
//! Runs the control plane's Gateway controller on a snapshot. No I/O.
//!
//! A Gateway whose manifest has `status.addresses` is skipped: its proxy is deployed manually.

use cluster::{Kind, Object};
use model::deployment::{self, PodSettings, WaypointSettings, WriteTask};
use serde_json::Value;

use super::snapshot::{Key, NO_OWNER, Snapshot, text, uid};
use crate::topology::{CONTROL_PLANE_PORT, Cluster, SYSTEM_NAMESPACE, TRUST_DOMAIN};

pub(super) fn reconcile(snapshot: &mut Snapshot, cluster: Cluster) {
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
        .filter(|(kind, object)| {
            *kind != Kind::Gateway || !object["status"]["addresses"][0].is_object()
        })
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

fn settings(cluster: Cluster) -> WaypointSettings {
    WaypointSettings {
        pods: PodSettings {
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
    }
}
