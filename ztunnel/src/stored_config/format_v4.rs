// SPDX-License-Identifier: Apache-2.0
//! Storage format version 4: egress modes and exclusions in a machine's stored configuration. See `tests/fixtures/v4/README.md`.

use bytes::Bytes;
use proto::workload::address::Type;
use proto::workload::egress::Mode;
use proto::workload::{Address, Workload};

use super::file::Contents;
use super::format_v3::decoded;

fn workload(name: &str) -> Workload {
    let file = include_bytes!("../../tests/fixtures/v4/mesh-config.bin");
    let contents = Contents::from_file(Bytes::from_static(file)).unwrap();

    let addresses: Vec<Address> = decoded(&contents, proto::ADDRESS_TYPE_URL);
    let found = addresses
        .into_iter()
        .find_map(|address| match address.r#type {
            Some(Type::Workload(workload)) if workload.name == name => Some(workload),
            _ => None,
        });
    found.unwrap()
}

#[test]
fn a_pod_keeps_its_egress_mode() {
    assert_eq!(workload("client").egress.unwrap().namespace(), Mode::Audit);
}

#[test]
fn a_pod_keeps_its_exclusions() {
    let exclusions = workload("excluded").exclusions.unwrap();

    assert_eq!(exclusions.inbound_ports.len(), 1);
    assert_eq!(exclusions.sources, ["192.0.2.0/24"]);
}
