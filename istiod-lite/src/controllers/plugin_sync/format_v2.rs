// SPDX-License-Identifier: Apache-2.0
//! Storage format version 2: the replicas' plugin states as the second release shared them. See
//! `tests/fixtures/v2/README.md`.

use super::*;

#[test]
fn the_report_of_a_released_replica_is_read() {
    let stored = include_str!("../../../tests/fixtures/v2/istiod-lite-plugins.json");
    let stored: Value = serde_json::from_str(stored).unwrap();
    assert_eq!(stored["metadata"]["name"], NAME);

    let now = Instant::now();
    let mut peers = Peers::default();
    peers.update(stored["data"].as_object().unwrap().clone(), now);
    let reports = peers.reports(now);

    let [(plugin, version, report)] = reports.iter().collect::<Vec<_>>()[..] else {
        panic!("{reports:?}");
    };
    assert_eq!(plugin, "WasmPlugin/shop/missing");
    assert_eq!(version, "1");
    assert_eq!(json!(report.state), "Failed");
    assert_eq!(
        report.detail,
        "pod shop/edge-istio-5b7dbddfd5-822ch: cannot fetch the module: cannot read the file \
         /nonexistent.wasm: no such file"
    );
}
