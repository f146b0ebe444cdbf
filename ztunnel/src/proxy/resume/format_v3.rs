// SPDX-License-Identifier: Apache-2.0
//! Storage format version 3: suspended double HBONE, and what policies need of a suspended connection.
//! See `tests/fixtures/v3/README.md`.

use prost::Message as _;

use super::format_v2::parse;
use crate::proxy::connections::DOUBLE_HBONE;
use crate::proxy::suspended::BatchState;

const INNER_TUNNEL: &[u8] =
    include_bytes!("../../../tests/fixtures/v3/handover/inner-tunnel.state");
const OUTER_TUNNEL: &[u8] =
    include_bytes!("../../../tests/fixtures/v3/handover/outer-tunnel.state");
const FROM_WAYPOINT: &[u8] =
    include_bytes!("../../../tests/fixtures/v3/handover/from-waypoint.state");
const DIRECT: &[u8] = include_bytes!("../../../tests/fixtures/v3/handover/direct.state");

#[test]
fn no_stored_field_is_dropped() {
    for state in [INNER_TUNNEL, OUTER_TUNNEL, FROM_WAYPOINT, DIRECT] {
        assert_eq!(BatchState::decode(state).unwrap().encode_to_vec(), state);
    }
}

#[test]
fn an_inner_tunnel_keeps_its_connection() {
    let stream = parse(INNER_TUNNEL, 2).streams.remove(0).unwrap();

    assert_eq!(stream.view.protocol, DOUBLE_HBONE);
    assert_eq!(stream.original.to_string(), "[fd96::20]:9000");
}

#[test]
fn the_bridge_of_an_outer_tunnel_is_no_connection() {
    assert_eq!(parse(OUTER_TUNNEL, 2).connections, 0);
}

#[test]
fn a_stream_keeps_the_rules_that_its_waypoint_has_enforced() {
    let stream = parse(FROM_WAYPOINT, 2).streams.remove(0).unwrap();
    assert_eq!(
        stream.attrs.unwrap().claims.rules.unwrap().0,
        16_402_209_185_248_968_180
    );
}

#[test]
fn a_stream_keeps_the_ends_that_network_policies_see() {
    let stream = parse(DIRECT, 2).streams.remove(0).unwrap();
    let flow = stream.flow.unwrap().flow;

    assert_eq!(flow.source.ip.to_string(), "10.77.1.11");
    assert_eq!(flow.destination.ip.to_string(), "10.77.1.13");
    assert_eq!(flow.port, 9000);
}
