// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the local config file: the workloads, services and policies of a ztunnel without a control plane.

use mesh::{LocalConfig, Store};

pub(crate) fn run(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    let (Ok(first), Ok(second)) = (LocalConfig::parse(text), LocalConfig::parse(text)) else {
        return;
    };
    let mut store = Store::new(Some("node-a"));
    first.load_into(&mut store);
    let dumped = |store: &Store| serde_json::to_string(&mesh::dump::Dump::new(store)).expect("JSON");
    let before = dumped(&store);
    second.load_into(&mut store);
    assert_eq!(dumped(&store), before, "loading is idempotent");
}
