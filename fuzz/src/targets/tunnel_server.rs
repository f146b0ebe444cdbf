// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the HBONE server above TLS with a malicious client: raw bytes, or frames after a valid connection preface.

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

pub(crate) fn run(data: &[u8]) {
    let Some((mode, data)) = data.split_first() else {
        return;
    };
    let mut bytes = Vec::new();
    match mode {
        0 => bytes.extend_from_slice(data),
        _ => {
            bytes.extend_from_slice(PREFACE);
            crate::input::frames(data, &mut bytes);
        }
    }
    crate::input::run_with_peer(&bytes, hbone::fuzzing::serve);
}
