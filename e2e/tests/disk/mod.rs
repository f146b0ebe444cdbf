// SPDX-License-Identifier: Apache-2.0
//! Full disks (ENOSPC): each daemon reports the file and the error, keeps running, and catches up without a restart
//! once space is free. The scenarios return the recovery times, which `benches/timing` checks.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod ca;
mod daemons;
mod fixture;

#[test]
fn a_pod_does_not_start_until_the_agent_can_persist_its_state() {
    daemons::fill_agent_disk();
}

#[test]
fn failed_status_writes_are_retried_and_block_nothing_else() {
    daemons::fill_status_disk();
}

#[test]
fn a_full_log_disk_blocks_no_traffic_and_loses_no_line() {
    daemons::fill_log_disk();
}

#[test]
fn a_ca_on_a_full_disk_keeps_signing_and_rejects_truncated_files() {
    ca::fill_disk_while_running();
}

#[test]
fn a_new_ca_that_cannot_be_persisted_fails_and_leaves_no_files() {
    ca::fill_disk_before_first_start();
}
