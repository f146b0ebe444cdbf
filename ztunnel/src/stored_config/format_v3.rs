// SPDX-License-Identifier: Apache-2.0
//! Storage format version 3: a machine's stored configuration. See `tests/fixtures/v3/README.md`.

use bytes::Bytes;
use prost::Message;
use proto::security::Authorization;
use proto::workload::Address;
use proto::workload::address::Type;

use super::file::Contents;

pub(super) fn decoded<M: Message + Default>(contents: &Contents, type_url: &str) -> Vec<M> {
    let responses = contents
        .responses
        .iter()
        .filter(|response| response.type_url == type_url);
    let resources = responses.flat_map(|response| response.resources.clone());
    resources
        .map(|resource| M::decode(resource.resource.unwrap().value).unwrap())
        .collect()
}

#[test]
fn a_stored_configuration_is_read() {
    let file = include_bytes!("../../tests/fixtures/v3/mesh-config.bin");
    let contents = Contents::from_file(Bytes::from_static(file)).unwrap();
    assert_eq!(contents.origin.network, "network-1");
    assert_configures(&contents, "db-1");
}

#[test]
fn the_configuration_of_a_registered_machine_is_read() {
    let file = include_bytes!("../../tests/fixtures/v3/machine/certs/mesh-config.bin");
    let contents = Contents::from_file(Bytes::from_static(file)).unwrap();
    assert_configures(&contents, "db-10.77.0.100");
}

fn assert_configures(contents: &Contents, machine: &str) {
    assert_eq!(contents.origin.workload, format!("shop/{machine}/db"));

    let policies: Vec<Authorization> = decoded(contents, proto::AUTHORIZATION_TYPE_URL);
    assert!(
        policies
            .iter()
            .any(|policy| policy.name == "istio_converted_static_strict")
    );
    let addresses: Vec<Address> = decoded(contents, proto::ADDRESS_TYPE_URL);
    let is_own = |address: &Address| matches!(&address.r#type, Some(Type::Workload(own)) if own.name == machine);
    assert!(addresses.iter().any(is_own));
}
