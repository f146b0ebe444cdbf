// SPDX-License-Identifier: Apache-2.0
//! Pods join and leave the mesh while they run, by a label of their namespace, with traffic in all directions: nothing
//! that is open breaks, nothing that is new fails, every byte is counted.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod scenarios;

#[test]
fn running_pods_join_and_leave_without_a_failure_and_without_a_lost_byte() {
    scenarios::join_and_leave();
}

#[test]
fn peers_of_a_pod_that_refuses_plaintext_lose_no_connection_when_it_leaves() {
    scenarios::strict_pod_leaves();
}

#[test]
fn a_pod_that_is_deleted_while_it_leaves_waits_for_nobody() {
    scenarios::deletion_while_leaving();
}
