// SPDX-License-Identifier: Apache-2.0
//! Storage format version 4: the flags that a link's token remembers. See `tests/fixtures/v4/README.md`.

use super::*;

#[test]
fn a_token_keeps_the_flags_of_its_link() {
    let stored = include_str!("../../../../tests/fixtures/v4/reader-token.json");

    let endpoint = Endpoint::of_token(&serde_json::from_str(stored).unwrap());

    assert_eq!(endpoint.server.unwrap(), "https://10.77.0.21:6443");
    assert_eq!(endpoint.tls_server_name.unwrap(), "kubernetes");
    let pem = BASE64
        .decode(endpoint.certificate_authority.unwrap())
        .unwrap();
    assert!(pem.starts_with(b"-----BEGIN CERTIFICATE-----"));
}
