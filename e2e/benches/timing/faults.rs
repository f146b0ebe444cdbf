// SPDX-License-Identifier: Apache-2.0
//! Recovery times after faults, and latency during floods.

#[path = "../../tests/faults/crash.rs"]
mod crash;
#[path = "../../tests/faults/deleted.rs"]
mod deleted;
#[path = "../../tests/faults/descriptors.rs"]
mod descriptors;
#[path = "../../tests/faults/fake_control_plane.rs"]
mod fake_control_plane;
#[path = "../../tests/faults/fixture.rs"]
mod fixture;
#[path = "../../tests/faults/floods.rs"]
mod floods;
#[path = "../../tests/faults/messages.rs"]
mod messages;
#[path = "../../tests/faults/reboot.rs"]
mod reboot;
#[path = "../../tests/faults/untrusted_peers.rs"]
mod untrusted_peers;

use std::time::Duration;

use e2e::harness::fault_run::Timings;

/// New connections to sample: 4 s of traffic, enough for a meaningful p99.
const SAMPLE_CONNECTIONS: usize = 160;

/// The p99 latency of new connections may be three times its value before the fault (to allow for CPU contention) or
/// `tolerated`, whichever is greater.
fn assert_p99(timings: &Timings, tolerated: Duration) {
    timings.assert_within("p99", (timings.longest("quiet p99") * 3).max(tolerated));
}

#[test]
fn control_plane_killed() {
    crash::control_plane_killed().assert_within("first connection", Duration::from_secs(20));
}

#[test]
fn proxy_killed() {
    crash::proxy_killed().assert_within("recovery", Duration::from_secs(15));
}

#[test]
fn agent_killed() {
    crash::agent_killed().assert_within("pod start", Duration::from_secs(20));
}

#[test]
fn restart_in_any_order() {
    crash::restart_in_any_order().assert_within("recovery", Duration::from_secs(20));
}

#[test]
fn killed_while_starting() {
    crash::killed_while_starting().assert_within("recovery", Duration::from_secs(30));
}

#[test]
fn pod_with_connections() {
    deleted::pod_with_connections().assert_within("peers notified", Duration::from_secs(10));
}

#[test]
fn pod_with_transfers() {
    deleted::pod_with_transfers().assert_within("transfers ended", Duration::from_secs(10));
}

#[test]
fn proxy_out_of_descriptors() {
    descriptors::proxy_out_of_descriptors().assert_within("recovery", Duration::from_secs(10));
}

#[test]
fn control_plane_out_of_descriptors() {
    descriptors::control_plane_out_of_descriptors()
        .assert_within("pod start", Duration::from_secs(30));
}

#[test]
fn agent_out_of_descriptors() {
    descriptors::agent_out_of_descriptors().assert_within("pod start", Duration::from_secs(30));
}

#[test]
fn frame_floods() {
    let timings = floods::frame_floods(SAMPLE_CONNECTIONS);
    timings.assert_within("flood ended", Duration::from_secs(20));
    timings.assert_within("released", Duration::from_secs(30));
    assert_p99(&timings, Duration::from_millis(500));
}

#[test]
fn bad_ztunnels() {
    messages::bad_ztunnels().assert_within("pod start", Duration::from_secs(30));
}

#[test]
fn bad_plugins() {
    messages::bad_plugins().assert_within("pod start", Duration::from_secs(30));
}

#[test]
fn bad_agent() {
    messages::bad_agent().assert_within("pod start", Duration::from_secs(30));
}

#[test]
fn bad_xds_clients() {
    messages::bad_xds_clients().assert_within("pod start", Duration::from_secs(30));
}

#[test]
fn bad_control_plane() {
    let timings = fake_control_plane::bad_control_plane();
    timings.assert_within("connect", Duration::from_secs(20));
    timings.assert_within("reconnect", Duration::from_secs(10));
    timings.assert_within("push accepted", Duration::from_secs(15));
    timings.assert_within("recovery", Duration::from_secs(20));
}

#[test]
fn node_reboot() {
    let timings = reboot::node_reboot();
    timings.assert_within("first response", Duration::from_secs(25));
    timings.assert_within("recovery", Duration::from_secs(25));
}

#[test]
fn bad_handshakes() {
    untrusted_peers::bad_handshakes().assert_within("rejection", Duration::from_secs(5));
}

#[test]
fn handshake_flood() {
    let timings = untrusted_peers::handshake_flood(SAMPLE_CONNECTIONS);
    timings.assert_within("idle connection lifetime", Duration::from_secs(30));
    timings.assert_within("released", Duration::from_secs(30));
    // Tens of thousands of flood connections compete for the same few cores.
    assert_p99(&timings, Duration::from_secs(1));
}
