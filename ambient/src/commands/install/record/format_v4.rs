// SPDX-License-Identifier: Apache-2.0
//! Storage format version 4: the record of an install with a signer, egress modes and scheduling. See `tests/fixtures/v4/README.md`.

use serde_json::Value;

use super::*;

fn stored() -> Value {
    let secret = include_str!("../../../../tests/fixtures/v4/culvert-install.json");
    let secret: Value = serde_json::from_str(secret).unwrap();
    let json = STANDARD.decode(secret["data"][KEY].as_str().unwrap());
    serde_json::from_slice(&json.unwrap()).unwrap()
}

#[test]
fn the_record_keeps_every_value() {
    let record: Record = serde_json::from_value(stored()).unwrap();
    assert_eq!(json!(record), stored());
}

#[test]
fn the_chart_accepts_the_recorded_values() {
    let record: Record = serde_json::from_value(stored()).unwrap();
    chart::render(&record.values, chart::Target::offline()).unwrap();
}
