// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the native HBONE engine with SETTINGS floods, as client and as server.

pub(crate) fn run(input: &[u8]) {
    hbone::fuzzing::settings(input);
}
