// SPDX-License-Identifier: Apache-2.0
//! The stored form of the order in which namespaces have claimed hosts at gateways: for each namespace, a JSON object with the
//! time of each of its hosts.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::index::{HostAge, Index};

use crate::inputs::{Input, InputKind, StoredInput};

type OfNamespace = BTreeMap<Arc<str>, i64>;

/// Each input is named after its namespace.
pub(super) fn encode(index: &Index) -> impl Iterator<Item = (Input, Vec<u8>)> + use<> {
    let mut all = BTreeMap::<_, OfNamespace>::new();
    for age in index.host_ages() {
        let own = all.entry(age.namespace).or_default();
        own.insert(age.host, age.since);
    }
    all.into_iter().map(|(namespace, hosts)| {
        let json = serde_json::json!(hosts).to_string();
        (Input::new(InputKind::HostAges, &namespace), json.into())
    })
}

pub(super) fn decode<'s>(inputs: impl Iterator<Item = &'s StoredInput>) -> Vec<HostAge> {
    let mut ages = Vec::new();
    for stored in inputs.filter(|stored| stored.input.kind == InputKind::HostAges) {
        let namespace = Arc::from(&*stored.input.name);
        match serde_json::from_slice::<OfNamespace>(&stored.value) {
            Ok(hosts) => ages.extend(hosts.into_iter().map(|(host, since)| HostAge {
                host,
                namespace: Arc::clone(&namespace),
                since,
            })),
            Err(error) => {
                tracing::warn!(input = %stored.input, %error, "a stored input is unreadable")
            }
        }
    }
    ages
}
