// SPDX-License-Identifier: Apache-2.0
//! Disks that are full for a while: each daemon names the file and what is wrong, goes on, and makes up for it once there
//! is room, without being started anew. The scenarios return how long that took, which `benches/timing` checks.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod authority;
mod daemons;
mod ground;

#[test]
fn an_agent_that_cannot_remember_a_pod_does_not_start_it_and_does_once_it_can() {
    daemons::fill_the_agents_disk();
}

#[test]
fn status_that_cannot_be_written_is_written_later_and_all_else_goes_on() {
    daemons::fill_the_status_disk();
}

#[test]
fn a_log_that_cannot_be_written_stops_nobody_and_loses_no_line() {
    daemons::fill_the_log_disk();
}

#[test]
fn an_authority_whose_disk_is_full_signs_by_what_it_knows_and_takes_only_what_is_whole() {
    authority::fill_the_disk_while_it_runs();
}

#[test]
fn an_authority_that_cannot_be_kept_is_not_made_and_nothing_of_it_stays() {
    authority::fill_the_disk_before_its_first_start();
}
