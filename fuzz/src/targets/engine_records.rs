// SPDX-License-Identifier: Apache-2.0
//! The engine's TLS records and post-handshake messages.

pub(crate) fn run(input: &[u8]) {
    hbone::fuzzing::records(input);
}
