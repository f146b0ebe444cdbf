// SPDX-License-Identifier: Apache-2.0
//! How long DNS clients wait while an upstream server or the proxy is gone.

#[allow(dead_code, reason = "shared with the test suite")]
#[path = "../../tests/dns/ground.rs"]
mod ground;
#[allow(dead_code, reason = "shared with the test suite")]
#[path = "../../tests/dns/outages.rs"]
mod outages;

use std::time::Duration;

use crate::bound::at_most;

/// Half a second until it is restarted, then its first configuration from the control plane and the node agent.
#[test]
fn names_are_back_after_the_proxy_was_killed() {
    at_most("from the kill to answers", outages::kill_the_proxy(), 8);
}

/// In time for a client that would retry after five seconds.
#[test]
fn a_silent_upstream_is_reported_in_time() {
    at_most("until SERVFAIL", outages::ask_a_silent_upstream(), 5);
}

#[test]
fn only_the_first_query_waits_for_a_silent_server() {
    let [first, second, over_tcp] = outages::silence_the_first_upstream(1);
    at_most("the first query", first, 4);
    println!("the second query: {second:?}, over TCP: {over_tcp:?}");
    assert!(second.max(over_tcp) < Duration::from_millis(500));
}
