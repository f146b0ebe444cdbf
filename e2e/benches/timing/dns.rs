// SPDX-License-Identifier: Apache-2.0
//! DNS latency during an outage of an upstream server or of the proxy.

#[allow(dead_code, reason = "shared with the test suite")]
#[path = "../../tests/dns/fixture.rs"]
mod fixture;
#[allow(dead_code, reason = "shared with the test suite")]
#[path = "../../tests/dns/outages.rs"]
mod outages;

use std::time::Duration;

use crate::bound::assert_at_most;

/// Covers the 0.5 s restart delay and the initial configuration from the control plane and the node agent.
#[test]
fn dns_recovers_after_proxy_is_killed() {
    assert_at_most("from kill to DNS recovery", outages::kill_ztunnel(), 8);
}

/// SERVFAIL must arrive before a client's retry after 5 s.
#[test]
fn unresponsive_upstream_yields_servfail_in_time() {
    assert_at_most("until SERVFAIL", outages::query_unresponsive_upstream(), 5);
}

#[test]
fn only_first_query_waits_for_unresponsive_upstream() {
    let [first, second, over_tcp] = outages::fail_over_to_second_upstream(1);
    assert_at_most("the first query", first, 4);
    println!("the second query: {second:?}, over TCP: {over_tcp:?}");
    assert!(second.max(over_tcp) < Duration::from_millis(500));
}
