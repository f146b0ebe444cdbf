// SPDX-License-Identifier: Apache-2.0
//! The mesh over links that are late, lossy, out of order or narrow: every byte arrives, nothing stands still.
//!
//! One lab; its nodes are joined by a link whose terms each test sets for its turn.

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
fn packets_that_overtake_each_other() {
    scenarios::reordering();
}

#[test]
fn a_narrower_link_than_the_pods_believe() {
    scenarios::small_mtu();
}

#[test]
fn a_slow_link_serves_small_talk_beside_bulk() {
    scenarios::low_rate();
}

#[test]
fn a_link_that_goes_dark_for_a_while_costs_no_connection() {
    scenarios::outage();
}
