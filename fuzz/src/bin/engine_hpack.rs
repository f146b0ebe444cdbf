// SPDX-License-Identifier: Apache-2.0
//! The engine's field blocks.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| hbone::fuzzing::hpack(input));
