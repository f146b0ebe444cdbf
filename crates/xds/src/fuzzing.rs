// SPDX-License-Identifier: Apache-2.0
//! Entry points for the fuzz target.

use prost::Message as _;
use proto::ads::DeltaDiscoveryResponse;

use crate::decoder::{Decoded, ResponseDecoder};

/// Panics if decoding a message incrementally gives a different result than decoding it whole.
pub fn read(message: &[u8], piece_size: usize) {
    let mut decoder = ResponseDecoder::default();
    let wire = [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat();
    let decoded = wire.chunks(piece_size).find_map(|piece| {
        decoder.push(piece);
        decoder.next().transpose()
    });
    if let Ok(decoded) = decoded.expect("the whole message was pushed") {
        assert_eq!(
            Ok(decoded),
            DeltaDiscoveryResponse::decode(message).map(Decoded::Complete)
        );
    }
}
