// SPDX-License-Identifier: Apache-2.0
//! Running pods join and leave the mesh through their namespace label, with traffic in all directions. No open
//! connection breaks, no new connection fails, and no byte is lost.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod scenarios;

#[test]
fn running_pods_join_and_leave_without_a_failure_and_without_a_lost_byte() {
    scenarios::join_and_leave();
}

#[test]
fn clients_of_a_strict_pod_lose_no_connection_when_it_leaves() {
    scenarios::strict_pod_leaves();
}

#[test]
fn deleting_a_pod_that_is_leaving_does_not_wait_for_the_drain() {
    scenarios::deletion_while_leaving();
}
