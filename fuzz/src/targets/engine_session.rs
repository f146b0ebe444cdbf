// SPDX-License-Identifier: Apache-2.0
//! The engine's HTTP/2 behind TLS, at either end.

pub(crate) fn run(input: &[u8]) {
    hbone::fuzzing::session(input);
}
