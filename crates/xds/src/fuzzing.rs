// SPDX-License-Identifier: Apache-2.0
//! What the fuzz target needs of the inside.

use prost::Message as _;
use proto::ads::DeltaDiscoveryResponse;

use crate::reading::{Read, Reading};

/// Panics if a message that comes in pieces is taken for anything but what it is as a whole.
pub fn read(message: &[u8], at_once: usize) {
    let mut reading = Reading::default();
    let wire = [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat();
    let read = wire.chunks(at_once).find_map(|piece| {
        reading.push(piece);
        reading.next().transpose()
    });
    if let Ok(read) = read.expect("all of it has come") {
        assert_eq!(
            Ok(read),
            DeltaDiscoveryResponse::decode(message).map(Read::Rest)
        );
    }
}
