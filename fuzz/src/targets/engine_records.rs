// SPDX-License-Identifier: Apache-2.0
//! Fuzzes TLS records and post-handshake messages in the native HBONE engine.

pub(crate) fn run(input: &[u8]) {
    hbone::fuzzing::records(input);
}
