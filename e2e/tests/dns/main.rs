// SPDX-License-Identifier: Apache-2.0
//! Names, asked for from inside pods with the rules that the node agent really applies.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod ground;

mod forwarded;
mod mesh;
mod outages;
mod rules;

#[test]
fn an_upstream_that_says_nothing_is_a_failure_with_its_reason() {
    outages::ask_a_silent_upstream();
}

#[test]
fn another_upstream_server_is_asked_where_the_first_is_silent() {
    // Half of what a query may take in all, so that the second server has as long as can be.
    outages::silence_the_first_upstream(5);
}

#[test]
fn names_of_the_mesh_outlive_the_control_plane() {
    outages::stop_the_control_plane();
}

#[test]
fn names_come_back_with_a_killed_proxy_and_nobody_waits_for_it_in_vain() {
    outages::kill_the_proxy();
}
