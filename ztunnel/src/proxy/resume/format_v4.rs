// SPDX-License-Identifier: Apache-2.0
//! Storage format version 4: what a hot restart passes on for waypoints and egress modes. See `tests/fixtures/v4/README.md`.

use std::io::copy;

use flate2::read::GzDecoder;
use prost::Message as _;

use super::format_v2::parse;
use crate::dns::resolved::{FILE_NAME, ResolvedNames};
use crate::proxy::suspended::BatchState;

const DIRECT: &[u8] = include_bytes!("../../../tests/fixtures/v4/handover/direct-outbound.state");
const NAMES: &[u8] = include_bytes!("../../../tests/fixtures/v4/handover/resolved-names-1.gz");

#[test]
fn no_stored_field_is_dropped() {
    assert_eq!(BatchState::decode(DIRECT).unwrap().encode_to_vec(), DIRECT);
}

#[test]
fn a_stream_is_known_to_pass_no_waypoint() {
    let stream = parse(DIRECT, 2).streams.remove(0).unwrap();
    assert_eq!(stream.view.direct_to, "10.96.0.99:9000".parse().ok());
}

#[test]
fn the_resolved_names_are_inherited() {
    assert_eq!(FILE_NAME, "resolved-names-1");
    let mut file = tempfile::tempfile().unwrap();
    copy(&mut GzDecoder::new(NAMES), &mut file).unwrap();

    let names = ResolvedNames::default();
    names.inherit(file.into());

    for (address, name) in [
        ("10.77.0.100", "external.lab.example"),
        ("fd77::53", "host-api.lab.example"),
    ] {
        assert_eq!(names.of(address.parse().unwrap()), [name]);
    }
}
