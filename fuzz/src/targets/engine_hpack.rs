// SPDX-License-Identifier: Apache-2.0
//! The engine's field blocks.

pub(crate) fn run(input: &[u8]) {
    hbone::fuzzing::hpack(input);
}
