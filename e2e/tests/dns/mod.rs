// SPDX-License-Identifier: Apache-2.0
//! DNS proxy tests: queries from inside pods, with the node agent's real redirection rules.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod fixture;

mod forwarded;
mod mesh;
mod outages;
mod rules;

#[test]
fn an_upstream_timeout_returns_servfail_with_a_reason() {
    outages::query_unresponsive_upstream();
}

#[test]
fn queries_fail_over_when_the_first_upstream_times_out() {
    // Half of the total query timeout, which leaves the second server as much time as possible.
    outages::fail_over_to_second_upstream(5);
}

#[test]
fn mesh_names_resolve_while_the_control_plane_is_down() {
    outages::stop_control_plane();
}

#[test]
fn queries_fail_fast_while_ztunnel_is_down_and_recover_after_its_restart() {
    outages::kill_ztunnel();
}
