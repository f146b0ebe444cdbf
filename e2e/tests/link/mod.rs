// SPDX-License-Identifier: Apache-2.0
//! The mesh over a link with delay, loss, reordering, a small MTU or a rate limit: every byte arrives and nothing
//! stalls.
//!
//! One lab; each test locks the link between its nodes and sets the impairments.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod scenarios;

#[test]
fn a_millisecond_of_delay() {
    scenarios::short_delay();
}

#[test]
fn twenty_milliseconds_of_delay() {
    scenarios::long_delay();
}

#[test]
fn one_packet_in_a_hundred_lost() {
    scenarios::loss();
}

#[test]
fn reordered_packets() {
    scenarios::reordering();
}

#[test]
fn a_link_mtu_smaller_than_the_pods_mtu() {
    scenarios::small_mtu();
}

#[test]
fn a_slow_link_serves_bulk_and_short_connections() {
    scenarios::low_rate();
}

#[test]
fn a_short_link_outage_breaks_no_connection() {
    scenarios::outage();
}

/// It calls in the other direction, so that the other tests leave it no tunnels.
#[test]
fn connections_share_a_tunnel_until_a_transfer_has_met_losses() {
    let mut fixture = scenarios::with_link("delay=1ms");
    let lab = fixture.lab;
    let (client, server) = ("shop/web-b", lab.v4("shop/web-a", 9000).unwrap());
    let tunnels_of_eight = || {
        let _held = [(); 8].map(|()| lab.hold(client, server).unwrap());
        let sockets = lab.run_ok(&["exec", client, "--", "cat", "/proc/net/tcp"]);
        // The remote port 15008, and the state ESTABLISHED.
        sockets.unwrap().matches(":3AA0 01 ").count()
    };
    assert_eq!(tunnels_of_eight(), 1);

    fixture.change("delay=1ms,loss=2%");
    let transfer = ["echo", &server.to_string(), "--bytes", "1000000"];
    assert!(lab.traffic(client, &transfer).unwrap().is_done());
    fixture.change("delay=1ms");

    assert_eq!(tunnels_of_eight(), 8);
}
