// SPDX-License-Identifier: Apache-2.0
//! One pass of the waypoint controller over a whole cluster, for callers without an API server. No I/O.

use k8s_openapi::jiff::Timestamp;
use kinds::{Batch, Kind, Object};

use super::plan::{MANAGED_LABEL, WaypointSettings};
use super::state::{CLASS, Reconciler, WriteTask};
use crate::wellknown;

/// The writes that the controller would perform in a cluster that consists of `objects`.
pub fn tasks(settings: &WaypointSettings, objects: &[Object], now: Timestamp) -> Vec<WriteTask> {
    let watched = objects
        .iter()
        .filter(|object| is_watched(object, &settings.root_namespace));
    let mut state = Reconciler::new(settings.clone());
    state.apply_batch(Batch {
        events: watched.cloned().collect(),
        ..Batch::default()
    });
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
    let has = |(name, value): (&str, &str)| {
        object
            .labels()
            .get(name)
            .is_some_and(|actual| actual == value)
    };
    match object.kind() {
        Kind::Namespace | Kind::GatewayClass | Kind::Gateway => true,
        Kind::ConfigMap => {
            object.namespace() == root_namespace && has((wellknown::CLASS_DEFAULTS, CLASS))
        }
        Kind::Pod => false,
        _ => has(MANAGED_LABEL),
    }
}
