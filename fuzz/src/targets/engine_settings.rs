// SPDX-License-Identifier: Apache-2.0
//! Storms of SETTINGS at either end of the engine.

pub(crate) fn run(input: &[u8]) {
    hbone::fuzzing::settings(input);
}
