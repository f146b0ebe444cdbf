// SPDX-License-Identifier: Apache-2.0
//! The current values of the inputs that are not secret, in the form that is stored and sealed.

use std::time::SystemTime;

use super::SharedState;
use crate::controllers::references::Wanted;
use crate::inputs::storage::{InputValue, Values};
use crate::inputs::{Input, InputKind};

pub(super) fn namespace_owner(namespace: &str) -> String {
    format!("namespace {namespace}")
}

/// The mesh configuration, JWKS and CA certificates. `polled_in` is the control plane's namespace, if referenced
/// objects are polled.
pub(super) fn keys(state: &SharedState, polled_in: Option<&str>) -> Values {
    let mut values = Values::new();
    let mut add = |owner: String, input, value: InputValue| {
        values.entry(owner).or_default().insert(input, value);
    };

    let index = state.index.read();
    if let Some(text) = index.mesh_config_text() {
        let input = Input::mesh_config();
        let value = confirmed(state, &input, text.into());
        add(input.to_string(), input, value);
    }
    for (namespace, source, jwks) in index.fetched_jwks() {
        let value = InputValue {
            bytes: jwks.keys.as_bytes().to_vec(),
            read_at: Some(jwks.read_at),
        };
        add(namespace_owner(namespace), Input::of_jwks(source), value);
    }
    if let Some(ca_namespace) = polled_in {
        for (namespace, object) in Wanted::from_index(&index, ca_namespace).by_namespace() {
            if let Some(pem) = index.authorities_of(object) {
                let input = Input::of_object(object);
                let value = confirmed(state, &input, pem.into());
                add(namespace_owner(namespace), input, value);
            }
        }
    }
    values
}

/// The exports of each remote cluster.
pub(super) fn remotes(state: &SharedState) -> Values {
    let index = state.index.read();
    let exports = index.stored_exports().map(|(cluster, exports)| {
        let input = Input::new(InputKind::RemoteCluster, cluster);
        let value = confirmed(state, &input, exports);
        (input.to_string(), [(input, value)].into())
    });
    exports.collect()
}

/// Adds the time to a value. The index must still be locked, or an old value could get the time of its successor.
fn confirmed(state: &SharedState, input: &Input, bytes: Vec<u8>) -> InputValue {
    let since = state.unknown_inputs.since(input);
    let read_at = Some(since.unwrap_or_else(SystemTime::now));
    InputValue { bytes, read_at }
}
