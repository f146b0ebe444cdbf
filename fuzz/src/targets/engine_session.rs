// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the native HBONE engine's HTTP/2 session, as client and as server.

pub(crate) fn run(input: &[u8]) {
    hbone::fuzzing::session(input);
}
