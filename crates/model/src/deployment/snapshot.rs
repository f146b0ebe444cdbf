// SPDX-License-Identifier: Apache-2.0
//! One pass of the deployment controller over a whole cluster, for callers without an API server. No I/O.

use k8s_openapi::jiff::Timestamp;
use kinds::{Batch, Event, Kind, Object};

use super::class::Role;
use super::plan::WaypointSettings;
use super::state::{Reconciler, WriteTask};
use crate::index::Index;
use crate::{Mesh, wellknown};

/// The writes that the controller would perform in a cluster that consists of `objects`.
pub fn tasks(settings: &WaypointSettings, objects: &[Object], now: Timestamp) -> Vec<WriteTask> {
    let watched = objects
        .iter()
        .filter(|object| is_watched(object, &settings.root_namespace));
    let mut state = Reconciler::new(settings.clone())
        .with_ingress()
        .with_east_west();
    state.apply_batch(Batch {
        events: watched.cloned().collect(),
        ..Batch::default()
    });
    let is_ingress = |object: &Object| matches!(object, Object::Gateway(gateway) if gateway.spec.gateway_class_name != Role::Waypoint.class());
    if objects.iter().any(is_ingress) {
        let mut index = Index::new(Mesh {
            cluster_id: settings.cluster_id.clone(),
            cluster_domain: settings.cluster_domain.clone(),
            trust_domain: settings.trust_domain.parse().unwrap_or_default(),
            root_namespace: settings.root_namespace.clone(),
            auto_allocate: None,
            dry_run_at_ztunnels: true,
        })
        .with_multi_cluster(true);
        index.apply(objects.iter().cloned().map(Event::Applied));
        state.observe(&index);
    }
    // A Gateway's parameters can reference further objects.
    while let Some(key) = state.lookups(false).pop() {
        let found = objects.iter().find(|object| object.key() == key);
        let found = found.and_then(|object| serde_json::from_slice(&object.to_json()).ok());
        state.cache_lookup(key, found);
    }
    state.reconcile(now, true)
}

/// Whether the watches of istiod-lite's Gateway controller yield the object.
fn is_watched(object: &Object, root_namespace: &str) -> bool {
    let label = |name: &str| object.labels().get(name).map(String::as_str);
    match object.kind() {
        Kind::Namespace | Kind::GatewayClass | Kind::Gateway => true,
        Kind::ConfigMap => {
            object.namespace() == root_namespace && label(wellknown::CLASS_DEFAULTS).is_some()
        }
        Kind::Pod => false,
        _ => Role::ALL
            .into_iter()
            .any(|role| label(wellknown::GATEWAY_MANAGED) == Some(role.managed_label())),
    }
}
