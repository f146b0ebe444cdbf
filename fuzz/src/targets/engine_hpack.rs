// SPDX-License-Identifier: Apache-2.0
//! Fuzzes HPACK decoding in the native HBONE engine.

pub(crate) fn run(input: &[u8]) {
    hbone::fuzzing::hpack(input);
}
