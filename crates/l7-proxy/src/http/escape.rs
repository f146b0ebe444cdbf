// SPDX-License-Identifier: Apache-2.0
//! Percent-encodes the characters that clients leave raw in an HTTP/1 request target and that the `http` crate refuses:
//! `<` and `>`, a backtick in the path, and `"` in the query. No I/O.

use bytes::Bytes;

/// Tracks the position in the request line across reads.
#[derive(Debug, Default)]
pub(super) struct Escaper {
    part: Part,
    /// Offsets of the bytes to escape in the current read.
    offsets: Vec<usize>,
}

#[derive(Debug, Default, Clone, Copy)]
enum Part {
    #[default]
    Method,
    Path,
    Query,
    Rest,
}

impl Escaper {
    pub(super) fn start_request(&mut self) {
        self.part = Part::Method;
    }

    /// Scans the next slice of a request head, which starts at `offset` of the current read.
    pub(super) fn scan(&mut self, slice: &[u8], offset: usize) {
        for (index, byte) in slice.iter().enumerate() {
            match (self.part, byte) {
                (Part::Rest, _) => return,
                (Part::Method, b' ') => self.part = Part::Path,
                (_, b' ' | b'\n') => self.part = Part::Rest,
                (Part::Path, b'?') => self.part = Part::Query,
                (Part::Path, b'<' | b'>' | b'`') | (Part::Query, b'<' | b'>' | b'"') => {
                    self.offsets.push(offset + index);
                }
                _ => {}
            }
        }
    }

    /// Ends the current read. Returns its escaped form, if that differs.
    pub(super) fn apply(&mut self, read: &[u8]) -> Option<Bytes> {
        if self.offsets.is_empty() {
            return None;
        }
        let mut escaped = Vec::with_capacity(read.len() + 2 * self.offsets.len());
        let mut from = 0;
        for at in std::mem::take(&mut self.offsets) {
            escaped.extend_from_slice(&read[from..at]);
            escaped.extend_from_slice(format!("%{:02X}", read[at]).as_bytes());
            from = at + 1;
        }
        escaped.extend_from_slice(&read[from..]);
        Some(escaped.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_target_changes_however_the_head_is_split() {
        let head = b"G<T /<`\"?>`\" HTTP/1.1\r\nx: <\">\r\n\r\n";
        for size in 1..=head.len() {
            let mut escaper = Escaper::default();
            let mut output = Vec::new();
            for read in head.chunks(size) {
                escaper.scan(read, 0);
                output.extend_from_slice(escaper.apply(read).as_deref().unwrap_or(read));
            }
            assert_eq!(output, b"G<T /%3C%60\"?%3E`%22 HTTP/1.1\r\nx: <\">\r\n\r\n");
        }
    }
}
