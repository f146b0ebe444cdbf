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
