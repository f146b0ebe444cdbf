// SPDX-License-Identifier: Apache-2.0
//! Storage format version 4: the CNI plugin's lookup file and a machine's applied options. See `tests/fixtures/v4/README.md`.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::cni::lookup::Lookup;
use crate::rules::plan::MachineOptions;

fn assert_keeps_every_value<T: Serialize + DeserializeOwned>(text: &str) {
    let read = json!(serde_json::from_str::<T>(text).unwrap());
    let stored: Value = serde_json::from_str(text).unwrap();
    for (key, value) in stored.as_object().unwrap() {
        assert_eq!(read.get(key), Some(value), "{key}");
    }
}

#[test]
fn the_lookup_file_keeps_every_value() {
    assert_keeps_every_value::<Lookup>(include_str!("../tests/fixtures/v4/run/pod-lookup.json"));
}

#[test]
fn the_applied_options_keep_every_value() {
    assert_keeps_every_value::<MachineOptions>(include_str!("../tests/fixtures/v4/machine.json"));
}
