// SPDX-License-Identifier: Apache-2.0
//! Fuzzes CSR parsing: PEM, or DER wrapped in PEM first.

pub(crate) fn run(data: &[u8]) {
    let Some((mode, data)) = data.split_first() else {
        return;
    };
    let text = match mode {
        0 => String::from_utf8_lossy(data).into_owned(),
        _ => crate::input::pem("CERTIFICATE REQUEST", data),
    };
    let _ = ca::signing::fuzzing::request(&text);
}
