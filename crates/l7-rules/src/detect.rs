// SPDX-License-Identifier: Apache-2.0
//! Protocol detection from a client's first bytes. No I/O.

pub mod first_line;
pub mod sni;

/// The HTTP/2 connection preface (RFC 9113 §3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A longer first token is not treated as an HTTP method.
const MAX_METHOD_LEN: usize = 32;

/// A longer first line is not treated as a request line.
pub(crate) const MAX_REQUEST_LINE_LEN: usize = 16 * 1024;

/// The protocol that the first bytes indicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DetectedProtocol {
    /// More bytes are needed.
    Undetermined,
    Http(HttpVersion),
    /// Not HTTP.
    Other,
}

/// Detects the protocol on a port that declares none.
pub fn protocol(bytes: &[u8]) -> DetectedProtocol {
    match http2_preface(bytes) {
        DetectedProtocol::Other => request_line(bytes),
        detected => detected,
    }
}

/// Detects the HTTP version on a port that is declared as HTTP.
pub fn http_version(bytes: &[u8]) -> DetectedProtocol {
    match http2_preface(bytes) {
        DetectedProtocol::Other => DetectedProtocol::Http(HttpVersion::Http1),
        detected => detected,
    }
}

/// Whether [`DetectedProtocol::Undetermined`] bytes may be a complete message of another protocol: no request target
/// has begun.
pub fn may_be_greeting(bytes: &[u8]) -> bool {
    let mut tokens = bytes.split(|byte| *byte == b' ');
    let target = tokens.nth(1).unwrap_or_default();
    let starts: [&[u8]; 3] = [b"/", b"*", b"http://"];
    !bytes.is_empty() && !starts.iter().any(|start| target.starts_with(start))
}

/// Whether a server's first bytes are a SETTINGS frame, which it may send before the client's preface (RFC 9113 §3.4).
pub fn is_http2_server(bytes: &[u8]) -> bool {
    matches!(bytes, [0, 0, length, 4, 0, 0, 0, 0, 0, ..] if length % 6 == 0)
}

fn http2_preface(bytes: &[u8]) -> DetectedProtocol {
    let common = bytes.len().min(PREFACE.len());
    if bytes[..common] != PREFACE[..common] {
        DetectedProtocol::Other
    } else if common == PREFACE.len() {
        DetectedProtocol::Http(HttpVersion::Http2)
    } else {
        DetectedProtocol::Undetermined
    }
}

/// Detects an HTTP/1 request line: method, target and version.
fn request_line(bytes: &[u8]) -> DetectedProtocol {
    let line_end = bytes.iter().position(|byte| *byte == b'\n');
    let line = &bytes[..line_end.unwrap_or(bytes.len())];
    let method_end = line.iter().position(|byte| *byte == b' ');
    let method = &line[..method_end.unwrap_or(line.len())];
    let is_method = method.len() <= MAX_METHOD_LEN
        && method
            .iter()
            .all(|byte| byte.is_ascii_uppercase() || *byte == b'-' || *byte == b'_');
    let has_control = line
        .iter()
        .any(|byte| byte.is_ascii_control() && *byte != b'\r');
    if !is_method || has_control || (method_end.is_some() && method.is_empty()) {
        return DetectedProtocol::Other;
    }
    match line_end {
        None if bytes.len() >= MAX_REQUEST_LINE_LEN => DetectedProtocol::Other,
        None => DetectedProtocol::Undetermined,
        Some(_) => {
            let line = line.strip_suffix(b"\r").unwrap_or(line);
            let version = line.rsplit(|byte| *byte == b' ').next();
            match (method_end, version) {
                (Some(_), Some(b"HTTP/1.1" | b"HTTP/1.0")) => {
                    DetectedProtocol::Http(HttpVersion::Http1)
                }
                _ => DetectedProtocol::Other,
            }
        }
    }
}

/// The HTTP version of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum HttpVersion {
    Http1,
    Http2,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_the_protocol_or_waits_for_more_bytes() {
        for (text, expected) in [
            ("", DetectedProtocol::Undetermined),
            ("G", DetectedProtocol::Undetermined),
            ("GET /", DetectedProtocol::Undetermined),
            (
                "GET / HTTP/1.1\r\n",
                DetectedProtocol::Http(HttpVersion::Http1),
            ),
            (
                "GET / HTTP/1.0\n",
                DetectedProtocol::Http(HttpVersion::Http1),
            ),
            (
                "M-SEARCH * HTTP/1.1\r\nhost",
                DetectedProtocol::Http(HttpVersion::Http1),
            ),
            ("PRI", DetectedProtocol::Undetermined),
            (
                "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nrest",
                DetectedProtocol::Http(HttpVersion::Http2),
            ),
            ("PRI * HTTP/2.0\r\n\r\nXX", DetectedProtocol::Other),
            ("EHLO there\r\n", DetectedProtocol::Other),
            ("get / HTTP/1.1\r\n", DetectedProtocol::Other),
            (" / HTTP/1.1\r\n", DetectedProtocol::Other),
            ("HELP\r\n", DetectedProtocol::Other),
            ("\u{16}\u{3}\u{1}", DetectedProtocol::Other),
            ("GET / HTTP/3\r\n", DetectedProtocol::Other),
        ] {
            assert_eq!(protocol(text.as_bytes()), expected, "{text:?}");
        }
        let too_long = [b"GET /", vec![b'a'; MAX_REQUEST_LINE_LEN].as_slice()].concat();
        assert_eq!(protocol(&too_long), DetectedProtocol::Other);
        let no_method = vec![b'A'; MAX_METHOD_LEN + 1];
        assert_eq!(protocol(&no_method), DetectedProtocol::Other);
    }

    #[test]
    fn a_prefix_never_contradicts_the_full_input() {
        for text in [&b"POST /x?y HTTP/1.1\r\n"[..], PREFACE, b"SSH-2.0-x\r\n"] {
            let whole = protocol(text);
            for end in 0..text.len() {
                let part = protocol(&text[..end]);
                assert!(
                    part == DetectedProtocol::Undetermined || part == whole,
                    "{end} of {text:?}"
                );
            }
        }
    }

    #[test]
    fn declared_http_only_detects_the_version() {
        assert_eq!(http_version(b""), DetectedProtocol::Undetermined);
        assert_eq!(http_version(b"P"), DetectedProtocol::Undetermined);
        assert_eq!(
            http_version(b"PO"),
            DetectedProtocol::Http(HttpVersion::Http1)
        );
        assert_eq!(
            http_version(b"\0"),
            DetectedProtocol::Http(HttpVersion::Http1)
        );
        assert_eq!(
            http_version(PREFACE),
            DetectedProtocol::Http(HttpVersion::Http2)
        );
    }
}
