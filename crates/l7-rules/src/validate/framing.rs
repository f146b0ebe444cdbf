// SPDX-License-Identifier: Apache-2.0
//! Strict HTTP/1.1 framing validation, against request smuggling. Finds the request boundaries in the raw bytes.
//! No I/O.
//!
//! It takes the client's bytes as they arrive and yields one result per request head. hyper is lenient (it accepts a
//! repeated `Content-Length`, and a bare LF as a line ending) where other proxies or servers may parse differently, so
//! a request is served only if its result is `Ok`. After an ambiguous head, nothing more is parsed.
//!
//! ```text
//!        ┌───────────── no body ─────────────┐
//!  head ─┼─ Content-Length ─► body bytes ────┼─► head
//!    │   └─ chunked ─► size ─► data ─► ... ─► trailers
//!    └─ ambiguous ─► invalid
//! ```

use memchr::{memchr, memchr_iter, memchr3};

use crate::validate::InvalidRequest;

/// Limit on a chunk size line, including extensions, and on a trailer line. hyper accepts no longer ones.
const MAX_LINE_BYTES: usize = 16 * 1024;

/// Limit on the total size of one body's trailers.
const MAX_TRAILER_BYTES: usize = 16 * 1024;

/// Whether a request head has unambiguous framing.
pub type FramingResult = Result<(), InvalidRequest>;

/// Tracks the framing of one connection.
#[derive(Debug)]
pub struct FramingValidator {
    state: State,
    /// The incomplete head or line received so far.
    partial: Vec<u8>,
    max_head_bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Head,
    /// Remaining bytes of the body.
    Body(u64),
    ChunkSize,
    /// Remaining bytes of the chunk, including its CRLF.
    Chunk(u64),
    /// Trailer bytes received so far.
    Trailers(usize),
    /// The framing was violated; all further input is ignored.
    Invalid,
}

/// How the body after a head is delimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BodyFraming {
    None,
    Length(u64),
    Chunked,
}

impl FramingValidator {
    /// Creates a validator for a new connection.
    pub fn new(max_head_bytes: usize) -> Self {
        Self {
            state: State::Head,
            partial: Vec::new(),
            max_head_bytes,
        }
    }

    /// Consumes `bytes` and calls `on_head` for each request head that ends within them.
    pub fn feed(&mut self, mut bytes: &[u8], mut on_head: impl FnMut(FramingResult)) {
        while !bytes.is_empty() {
            bytes = &bytes[self.step(bytes, &mut on_head)..];
        }
    }

    /// Consumes at most the rest of the current head, body, chunk or line. Returns the number of bytes consumed.
    pub fn step(&mut self, bytes: &[u8], mut on_head: impl FnMut(FramingResult)) -> usize {
        match self.state {
            State::Head => self.read_head(bytes, &mut on_head),
            State::Body(remaining) => {
                let consumed = clamp_to_input(remaining, bytes);
                self.state = match remaining - consumed as u64 {
                    0 => State::Head,
                    remaining => State::Body(remaining),
                };
                consumed
            }
            State::Chunk(remaining) => {
                let consumed = clamp_to_input(remaining, bytes);
                self.state = match remaining - consumed as u64 {
                    0 => State::ChunkSize,
                    remaining => State::Chunk(remaining),
                };
                consumed
            }
            State::ChunkSize | State::Trailers(_) => self.read_line(bytes),
            State::Invalid => bytes.len(),
        }
    }

    /// Whether the next byte belongs to a head.
    pub fn is_in_head(&self) -> bool {
        self.state == State::Head
    }

    /// Whether the input so far ends at a request boundary.
    pub fn is_at_boundary(&self) -> bool {
        self.state == State::Head && self.partial.is_empty()
    }

    fn invalidate(&mut self) {
        self.state = State::Invalid;
        self.partial = Vec::new();
    }

    fn read_head(&mut self, bytes: &[u8], on_head: &mut impl FnMut(FramingResult)) -> usize {
        if self.partial.is_empty() {
            // hyper also skips empty lines before a request.
            let empty = bytes.iter().take_while(|byte| b"\r\n".contains(byte));
            let empty = empty.count();
            if empty > 0 {
                return empty;
            }
            // Fast path: a head almost always arrives in one read.
            if let Some(end) = end_of_head(bytes, 0) {
                self.finish_head(&bytes[..end], on_head);
                return end;
            }
        }
        let before = self.partial.len();
        self.partial.extend_from_slice(bytes);
        match end_of_head(&self.partial, before.saturating_sub(2)) {
            Some(end) => {
                let head = std::mem::take(&mut self.partial);
                self.finish_head(&head[..end], on_head);
                end - before
            }
            None => {
                if self.partial.len() > self.max_head_bytes {
                    self.invalidate();
                    on_head(Err(InvalidRequest::HeadersTooLarge));
                }
                bytes.len()
            }
        }
    }

    fn finish_head(&mut self, head: &[u8], on_head: &mut impl FnMut(FramingResult)) {
        // hyper's limit applies to its buffer, which may grow past it.
        if head.len() > self.max_head_bytes {
            self.invalidate();
            return on_head(Err(InvalidRequest::HeadersTooLarge));
        }
        let body = validate_head(head);
        self.state = match body {
            Ok(BodyFraming::None | BodyFraming::Length(0)) => State::Head,
            Ok(BodyFraming::Length(length)) => State::Body(length),
            Ok(BodyFraming::Chunked) => State::ChunkSize,
            Err(_) => State::Invalid,
        };
        on_head(body.map(|_| ()));
    }

    /// Consumes a chunk size line or a trailer line.
    fn read_line(&mut self, bytes: &[u8]) -> usize {
        let end = memchr(b'\n', bytes);
        let consumed = end.map_or(bytes.len(), |end| end + 1);
        if self.partial.len() + consumed > MAX_LINE_BYTES {
            self.invalidate();
            return consumed;
        }
        self.partial.extend_from_slice(&bytes[..consumed]);
        if end.is_none() {
            return consumed;
        }
        let line = std::mem::take(&mut self.partial);
        let next = line.strip_suffix(b"\r\n").filter(|line| is_text(line));
        let next = next.and_then(|line| match self.state {
            State::ChunkSize => match chunk_size(line)? {
                0 => Some(State::Trailers(0)),
                // Plus the CRLF after the data.
                size => Some(State::Chunk(size.checked_add(2)?)),
            },
            State::Trailers(_) if line.is_empty() => Some(State::Head),
            State::Trailers(before) => {
                let total = before + line.len();
                (total <= MAX_TRAILER_BYTES).then_some(State::Trailers(total))
            }
            _ => None,
        });
        match next {
            Some(next) => self.state = next,
            None => self.invalidate(),
        }
        consumed
    }
}

fn clamp_to_input(remaining: u64, bytes: &[u8]) -> usize {
    usize::try_from(remaining).map_or(bytes.len(), |remaining| remaining.min(bytes.len()))
}

/// The offset after the empty line that ends a head. Accepts both CRLF and bare LF.
fn end_of_head(bytes: &[u8], from: usize) -> Option<usize> {
    let mut at = from;
    while let Some(found) = memchr(b'\n', bytes.get(at..)?) {
        at += found + 1;
        match bytes.get(at..)? {
            [b'\n', ..] => return Some(at + 1),
            [b'\r', b'\n', ..] => return Some(at + 2),
            _ => {}
        }
    }
    None
}

fn validate_head(head: &[u8]) -> Result<BodyFraming, InvalidRequest> {
    let mut start = 0;
    let mut lines = memchr_iter(b'\n', head).map(|end| {
        let line = &head[std::mem::replace(&mut start, end + 1)..end];
        let line = line.strip_suffix(b"\r").ok_or(InvalidRequest::BadLine)?;
        match is_text(line) {
            true => Ok(line),
            false => Err(InvalidRequest::BadLine),
        }
    });
    // Skip the request line.
    lines.next().unwrap_or(Err(InvalidRequest::BadLine))?;
    let (mut length, mut is_chunked) = (None, false);
    for line in lines {
        let line = line?;
        if line.is_empty() {
            break;
        }
        if line.starts_with(b" ") || line.starts_with(b"\t") {
            return Err(InvalidRequest::LineFolding);
        }
        let colon = line.iter().position(|byte| *byte == b':');
        let (name, value) = line.split_at(colon.ok_or(InvalidRequest::BadLine)?);
        if name.eq_ignore_ascii_case(b"content-length") {
            let value =
                content_length(value[1..].trim_ascii()).ok_or(InvalidRequest::ContentLength)?;
            if length.replace(value).is_some() {
                return Err(InvalidRequest::ContentLength);
            }
        } else if name.eq_ignore_ascii_case(b"transfer-encoding") {
            is_chunked = true;
        }
    }
    match (length, is_chunked) {
        (Some(_), true) => Err(InvalidRequest::ContentLength),
        (Some(length), false) => Ok(BodyFraming::Length(length)),
        // hyper and `validate` check that the coding is exactly `chunked`, and close the connection otherwise.
        (None, true) => Ok(BodyFraming::Chunked),
        (None, false) => Ok(BodyFraming::None),
    }
}

/// Whether a line is free of CR, LF and NUL, which other parsers treat as terminators.
fn is_text(line: &[u8]) -> bool {
    memchr3(b'\r', b'\n', b'\0', line).is_none()
}

/// Parses a `Content-Length` value; only digits are accepted.
fn content_length(value: &[u8]) -> Option<u64> {
    let is_number = !value.is_empty() && value.iter().all(u8::is_ascii_digit);
    let digits = std::str::from_utf8(value).ok().filter(|_| is_number)?;
    digits.parse().ok()
}

/// Parses a hexadecimal chunk size, ignoring extensions after a semicolon.
fn chunk_size(line: &[u8]) -> Option<u64> {
    let size = line.split(|byte| *byte == b';').next()?;
    let size = match size.len() == line.len() {
        true => size,
        false => size.trim_ascii_end(),
    };
    let is_number = !size.is_empty() && size.iter().all(u8::is_ascii_hexdigit);
    let digits = std::str::from_utf8(size).ok().filter(|_| is_number)?;
    u64::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests;
