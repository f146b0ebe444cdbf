// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the decoder of DATAGRAM capsules with the bytes of a CONNECT-UDP stream.

use hbone::datagrams::capsule::{MAX_PAYLOAD, decode_in_pieces, encode};

pub(crate) fn run(data: &[u8]) {
    let whole = decode_in_pieces(data, usize::MAX);
    for size in [1, 7, 1200] {
        assert_eq!(decode_in_pieces(data, size), whole, "in pieces of {size}");
    }

    let Ok(payloads) = whole else { return };
    let mut stream = Vec::new();
    for payload in &payloads {
        assert!(payload.len() <= MAX_PAYLOAD);
        encode(payload, &mut stream);
    }
    assert!(stream.len() <= data.len());
    assert_eq!(decode_in_pieces(&stream, usize::MAX), Ok(payloads));
}
