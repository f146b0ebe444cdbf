// SPDX-License-Identifier: Apache-2.0
//! Storage format version 4: the sealing key under an external signer. See `tests/fixtures/v4/README.md`.

use super::*;

#[test]
fn the_stored_key_is_used() {
    let stored = include_str!("../../../../tests/fixtures/v4/istiod-lite-sealing-key.json");
    let secret: Value = serde_json::from_str(stored).unwrap();
    assert_eq!(secret["metadata"]["name"], NAME);

    let ByteString(key) = serde_json::from_value(secret["data"]["key"].clone()).unwrap();
    assert_eq!(key_of(secret), Some(SharedSecret::new(&key)));
}
