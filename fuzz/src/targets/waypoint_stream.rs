// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the waypoint's incremental parsers: HTTP/1.1 message framing and the TLS ClientHello.
//!
//! The first two bytes choose the chunk sizes, which must not affect the result.

use l7_rules::detect::sni::{ClientHelloInfo, MAX_CLIENT_HELLO_BYTES, NotTls, SniParser};
use l7_rules::validate::framing::{FramingResult, FramingValidator};

const MAX_HEAD_SIZE: usize = 4096;

pub(crate) fn run(data: &[u8]) {
    let [first, chunk_size, bytes @ ..] = data else {
        return;
    };
    let (first, chunk_size) = (
        usize::from(*first).min(bytes.len()),
        usize::from(*chunk_size).max(1),
    );
    let (head, tail) = bytes.split_at(first);
    let chunks: Vec<&[u8]> = std::iter::once(head)
        .chain(tail.chunks(chunk_size))
        .collect();

    let whole = heads(&[bytes]);
    assert_eq!(heads(&chunks), whole);
    // Parsing stops at the first invalid or ambiguous message.
    let bad = whole.iter().position(Result::is_err);
    assert!(bad.is_none_or(|at| at + 1 == whole.len()));

    let once = parse_hello(&[bytes]);
    // An error is reported as soon as it is detected, so its details may depend on the chunking.
    assert_eq!(parse_hello(&chunks).ok(), once.ok());
}

fn heads(chunks: &[&[u8]]) -> Vec<FramingResult> {
    let (mut framing, mut heads) = (FramingValidator::new(MAX_HEAD_SIZE), Vec::new());
    for chunk in chunks {
        framing.feed(chunk, |verdict| heads.push(verdict));
    }
    heads
}

/// Parses like the connection's reader: stops once the ClientHello is complete or too long.
fn parse_hello(chunks: &[&[u8]]) -> Result<Option<ClientHelloInfo>, NotTls> {
    let (mut hello, mut read) = (SniParser::default(), 0);
    for chunk in chunks {
        if let Some(parsed) = hello.feed(chunk)? {
            return Ok(Some(parsed));
        }
        read += chunk.len();
        if read > MAX_CLIENT_HELLO_BYTES {
            break;
        }
    }
    Ok(None)
}
