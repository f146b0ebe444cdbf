// SPDX-License-Identifier: Apache-2.0
//! Storms of SETTINGS at either end of the engine.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| hbone::fuzzing::settings(input));
