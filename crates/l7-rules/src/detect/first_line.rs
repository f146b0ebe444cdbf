// SPDX-License-Identifier: Apache-2.0
//! Recognizes a first line that a lenient HTTP server would take for a request line.
//!
//! On a port without a declared protocol, a request that is relayed as opaque TCP skips HTTP plugins and keeps forged
//! identity headers. Servers accept far more than RFC 9112 §3: any case, any white space, other versions, or none. They
//! close the connection after any other first line, so later lines need no check. The scan takes constant memory,
//! because a client chooses the line's length and may pause anywhere in it.

/// The longest prefix of a word that is compared.
const PREFIX_LEN: usize = "options ".len();

/// Some servers take these with any target and without a version.
const METHODS: [&[u8]; 8] = [
    b"get", b"head", b"post", b"put", b"delete", b"patch", b"options", b"trace",
];

/// What a client's first line is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirstLine {
    Request,
    Other,
}

/// Scans the first line that is not blank.
#[derive(Debug, Default)]
pub struct FirstLineScanner {
    /// How many words have begun.
    words: usize,
    is_in_word: bool,
    /// The start of the latest word, in lower case.
    prefix: Vec<u8>,
    /// Without a version, only upper case tells a method from the command of another protocol.
    has_lower_case_method: bool,
    has_http_method: bool,
    /// The latest two bytes.
    previous: [u8; 2],
    result: Option<FirstLine>,
}

impl FirstLineScanner {
    /// Takes the client's next bytes. Returns `None` while more are needed.
    pub fn feed(&mut self, bytes: &[u8]) -> Option<FirstLine> {
        if self.result.is_none() {
            self.result = bytes.iter().find_map(|byte| self.step(*byte));
        }
        self.result
    }

    fn step(&mut self, byte: u8) -> Option<FirstLine> {
        if byte == b'\n' && self.words > 0 {
            // Some servers accept spaces in the target.
            let ends_with_version = self.words > 3 && self.prefix.starts_with(b"http/");
            return Some(if ends_with_version {
                FirstLine::Request
            } else {
                FirstLine::Other
            });
        }
        if is_space(byte) {
            self.is_in_word = false;
            return None;
        }

        if !self.is_in_word {
            self.is_in_word = true;
            self.words += 1;
            self.prefix.clear();
        }
        if self.prefix.len() < PREFIX_LEN {
            self.prefix.push(byte.to_ascii_lowercase());
        }

        let is_url = (self.previous, byte) == (*b":/", b'/');
        self.previous = [self.previous[1], byte];
        match (self.words, &self.prefix[..]) {
            (1, _) if is_token(byte) => {
                self.has_lower_case_method |= byte.is_ascii_lowercase();
                self.has_http_method = METHODS.contains(&&self.prefix[..]);
                None
            }
            (1, _) => Some(FirstLine::Other),
            (2, target)
                if !self.has_lower_case_method
                    && (self.has_http_method || is_url || matches!(target, b"/" | b"*")) =>
            {
                Some(FirstLine::Request)
            }
            (3, b"http/") => Some(FirstLine::Request),
            _ => None,
        }
    }
}

/// Whether the first line is one of RTSP or SIP. These have the form of HTTP, and some HTTP servers accept them.
pub fn is_media_request(bytes: &[u8]) -> bool {
    let line = bytes
        .split(|byte| *byte == b'\n')
        .next()
        .unwrap_or_default();
    let mut words = line.split(|byte| is_space(*byte));
    matches!(words.nth(2), Some(b"RTSP/1.0" | b"RTSP/2.0" | b"SIP/2.0"))
        && line.ends_with(b"\r")
        && words.all(<[u8]>::is_empty)
}

/// White space in Latin-1, at which Python's servers split the line.
fn is_space(byte: u8) -> bool {
    matches!(byte, b'\t'..=b'\r' | 0x1c..=b' ' | 0x85 | 0xa0)
}

/// RFC 9110 §5.6.2.
fn is_token(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_scanned_as(line: &[u8], expected: FirstLine) {
        for at in 0..line.len() {
            let mut scanner = FirstLineScanner::default();
            scanner.feed(&line[..at]);
            assert_eq!(
                scanner.feed(&line[at..]),
                Some(expected),
                "{}",
                line.escape_ascii()
            );
        }
    }

    #[test]
    fn lenient_request_lines_are_requests_wherever_they_are_split() {
        for line in [
            &b"get / HTTP/1.1\r\n"[..],
            b"\r\n\n GET / HTTP/1.1\r\n",
            b"GET\t/\tHTTP/1.1\r\n",
            b"GET\xa0/\x1cHTTP/1.1\r\n",
            b"GET / HTTP/1.2\r\n",
            b"GET /\r\n",
            b"GET secret.txt\r\n",
            b"MOVE *\r\n",
            b"MOVE a-long-scheme://a/\r\n",
            b"GET HTTP://a/\r\n",
            b"get /a b HTTP/1.1 \r\n",
            b"1 /\0 http/1.1",
            b"PRI * HTTP/2.0\r\n",
        ] {
            assert_scanned_as(line, FirstLine::Request);
        }
    }

    #[test]
    fn other_protocols_may_carry_requests_as_data() {
        for line in [
            &b"EHLO me\r\nGET / HTTP/1.1\r\n"[..],
            b"*1\r\n",
            b"SET key 1\r\n",
            b"CONNECT {}\r\n",
            b"get /key\r\n",
            b"SSH-2.0-OpenSSH_9.2 Debian-2\r\n",
            b"\x16\x03\x01 a http/1.1",
            b"\0\0\0\x08",
            b"{\"line\":\"GET / HTTP/1.1\"}\n",
            b"10.0.0.1 - - \"GET / HTTP/1.1\" 200\n",
        ] {
            assert_scanned_as(line, FirstLine::Other);
        }
    }
}
