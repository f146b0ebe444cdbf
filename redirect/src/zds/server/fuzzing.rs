// SPDX-License-Identifier: Apache-2.0
//! Fuzz entry point for the agent's ZDS parsers.

use prost::Message as _;
use proto::zds::ZdsHello;

use super::parse_response;

/// Parses a packet both as a hello and as a response.
pub fn packet(bytes: &[u8]) {
    let _ = ZdsHello::decode(bytes);
    let _ = parse_response(bytes);
}
