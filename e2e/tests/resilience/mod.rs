// SPDX-License-Identifier: Apache-2.0
//! Connect retries and failover: while endpoints refuse, hang or are replaced, a service with another endpoint loses no
//! new connection.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod scenarios;

#[test]
fn a_refusing_endpoint_fails_no_connection() {
    scenarios::refusing_endpoint();
}

#[test]
fn a_hung_ztunnel_on_one_node_fails_no_connection() {
    scenarios::hung_proxy();
}

#[test]
fn a_rolling_update_fails_no_connection() {
    scenarios::rolling_update();
}
