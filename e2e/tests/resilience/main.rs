// SPDX-License-Identifier: Apache-2.0
//! Endpoints that refuse, hang, come and go: a service with another endpoint loses no new connection.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod scenarios;

#[test]
fn an_endpoint_that_refuses_costs_no_connection() {
    scenarios::refusing_endpoint();
}

#[test]
fn a_node_whose_proxy_hangs_costs_no_connection() {
    scenarios::hung_proxy();
}

#[test]
fn a_rolling_update_costs_no_connection() {
    scenarios::rolling_update();
}
