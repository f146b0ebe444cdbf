// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the SOCKS5 handshake. The first byte is the read size; the rest is what the client sends.

use ztunnel::Socks5Error;
use ztunnel::socks5_handshake::{Handshake, HandshakeProgress, Target};

/// Returns the result of the handshake and the number of unconsumed bytes.
fn run_handshake(input: &[u8], read_size: usize) -> (Result<Option<Target>, Socks5Error>, usize) {
    let mut handshake = Handshake::default();
    let mut rest = input;
    loop {
        let buffer = handshake.read_buffer();
        let count = buffer.len().min(read_size).min(rest.len());
        if count == 0 {
            assert!(
                rest.is_empty(),
                "the handshake needs more input but has no buffer space"
            );
            return (Ok(None), 0);
        }
        let (chunk, tail) = rest.split_at(count);
        buffer[..count].copy_from_slice(chunk);
        rest = tail;
        match handshake.advance(count) {
            Ok(HandshakeProgress::NeedMore | HandshakeProgress::MethodSelected) => {}
            Ok(HandshakeProgress::Complete(target)) => return (Ok(Some(target)), rest.len()),
            Err(error) => {
                let reply = error.reply();
                assert!(reply.len() == 2 || reply.len() == 10);
                assert_ne!(reply[1], 0, "the reply is an error");
                assert!(
                    handshake.read_buffer().is_empty(),
                    "the handshake is finished"
                );
                return (Err(error), rest.len());
            }
        }
    }
}

pub(crate) fn run(data: &[u8]) {
    let Some((read_size, input)) = data.split_first() else {
        return;
    };
    let (chunked, left) = run_handshake(input, usize::from(*read_size).max(1));
    let (whole, untouched) = run_handshake(input, usize::MAX);
    assert_eq!(chunked, whole);
    let Ok(Some(target)) = chunked else { return };
    assert_eq!(left, untouched);
    // Round trip: a request for the parsed target parses to the same target.
    let (address, port) = match &target {
        Target::Address(address) => (address.ip().to_string(), address.port()),
        Target::Host(host, port) => (host.to_string(), *port),
    };
    let length = u8::try_from(address.len()).expect("names have 255 bytes at most");
    let mut request = vec![5, 1, 0, 5, 1, 0, 3, length];
    request.extend_from_slice(address.as_bytes());
    request.extend_from_slice(&port.to_be_bytes());
    assert_eq!(run_handshake(&request, 3), (Ok(Some(target)), 0));
}
