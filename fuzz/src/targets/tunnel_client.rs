// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the HBONE client above TLS with a malicious server: raw bytes, or frames after a valid SETTINGS frame.

const SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";

pub(crate) fn run(data: &[u8]) {
    let Some((mode, data)) = data.split_first() else {
        return;
    };
    let mut bytes = Vec::new();
    match mode {
        0 => bytes.extend_from_slice(data),
        _ => {
            bytes.extend_from_slice(SETTINGS);
            crate::input::frames(data, &mut bytes);
        }
    }
    crate::input::run_with_peer(&bytes, hbone::fuzzing::open);
}
