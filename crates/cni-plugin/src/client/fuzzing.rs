// SPDX-License-Identifier: Apache-2.0
//! Fuzz entry point for the plugin's HTTP response parser.

use super::parse;

/// Checks that bytes after a complete response do not change it.
pub fn response(bytes: &[u8]) {
    if let Ok(Some(parsed)) = parse(bytes) {
        let extended = [bytes, b"\r\n\r\n"].concat();
        let reparsed = parse(&extended)
            .expect("it was a valid response")
            .expect("it was complete");
        assert_eq!(
            (reparsed.status, &reparsed.body),
            (parsed.status, &parsed.body)
        );
        let _ = parsed.into_result();
    }
}
