// SPDX-License-Identifier: Apache-2.0
//! One pass of the waypoint controller over a whole cluster, for callers without an API server. Pure.

use cluster::{Batch, Kind, Object, k8s_openapi::jiff::Timestamp};

use super::{
    plan::{MANAGED, Settings},
    state::{CLASS, State, Task},
};
use crate::wellknown;

/// What the controller would write in a cluster that consists of `objects`.
pub fn tasks(settings: &Settings, objects: &[Object], now: Timestamp) -> Vec<Task> {
    let followed = objects
        .iter()
        .filter(|object| is_followed(object, &settings.root_namespace));
    let mut state = State::new(settings.clone());
    state.take(Batch {
        events: followed.cloned().collect(),
        ..Batch::default()
    });
    // A Gateway's parameters can name further objects.
    while let Some(key) = state.lookups(false).pop() {
        let found = objects.iter().find(|object| object.key() == key);
        let found = found.and_then(|object| serde_json::from_slice(&object.to_json()).ok());
        state.learn(key, found);
    }
    state.due(now, true)
}

/// Whether the watches of [`super::followed`] yield the object.
fn is_followed(object: &Object, root_namespace: &str) -> bool {
    let has = |(name, value): (&str, &str)| object.labels().get(name).is_some_and(|is| is == value);
    match object.kind() {
        Kind::Namespace | Kind::GatewayClass | Kind::Gateway => true,
        Kind::ConfigMap => {
            object.namespace() == root_namespace && has((wellknown::CLASS_DEFAULTS, CLASS))
        }
        Kind::Pod => false,
        _ => has(MANAGED),
    }
}
