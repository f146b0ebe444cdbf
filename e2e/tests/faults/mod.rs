// SPDX-License-Identifier: Apache-2.0
//! Fault injection. Crashes, resource exhaustion and hostile peers must cause no corrupted data, no plaintext and no
//! panic, and the mesh must recover. The tests share one lab and run one at a time. The scenarios are in the modules,
//! which the timing benchmark reuses to bound their durations.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod crash;
mod deleted;
mod descriptors;
mod fake_control_plane;
mod fixture;
mod floods;
mod messages;
mod reboot;
mod untrusted_peers;

#[test]
fn control_plane_crash_disrupts_no_traffic_and_new_pods_wait_for_it() {
    crash::control_plane_killed();
}

#[test]
fn ztunnel_crash_breaks_only_its_own_connections() {
    crash::proxy_killed();
}

#[test]
fn agent_crash_disrupts_no_traffic_and_blocks_pod_starts() {
    crash::agent_killed();
}

#[test]
fn daemons_may_restart_in_any_order() {
    crash::restart_in_any_order();
}

#[test]
fn mesh_recovers_after_daemons_are_repeatedly_killed_during_startup() {
    crash::killed_while_starting();
}

#[test]
fn pod_deletion_closes_its_connections_on_both_nodes_without_leaks() {
    deleted::pod_with_connections();
}

#[test]
fn pod_deletion_ends_transfers_in_flight_without_corrupting_data() {
    deleted::pod_with_transfers();
}

#[test]
fn ztunnel_logs_fd_exhaustion_and_keeps_open_connections() {
    descriptors::proxy_out_of_descriptors();
}

#[test]
fn control_plane_logs_fd_exhaustion_and_its_clients_keep_their_config() {
    descriptors::control_plane_out_of_descriptors();
}

#[test]
fn agent_fd_exhaustion_delays_pods_instead_of_starting_them_uncaptured() {
    descriptors::agent_out_of_descriptors();
}

#[test]
fn frame_floods_are_terminated_or_tolerated_without_affecting_other_clients() {
    floods::frame_floods(20);
}

#[test]
fn agent_drops_ztunnels_that_send_malformed_messages_and_pods_still_start() {
    messages::bad_ztunnels();
}

#[test]
fn agent_rejects_invalid_plugin_requests_and_pods_still_start() {
    messages::bad_plugins();
}

#[test]
fn ztunnel_rejects_malformed_zds_messages_and_keeps_serving() {
    messages::bad_agent();
}

#[test]
fn control_plane_rejects_malformed_requests_and_keeps_serving() {
    messages::bad_xds_clients();
}

#[test]
fn ztunnel_nacks_invalid_xds_resources_by_name_and_keeps_its_config() {
    fake_control_plane::bad_control_plane();
}

#[test]
fn no_pod_runs_uncaptured_after_a_node_reboot() {
    reboot::node_reboot();
}

#[test]
fn untrusted_peers_are_rejected_in_the_handshake_logged_and_counted() {
    untrusted_peers::bad_handshakes();
}

#[test]
fn invalid_hbone_requests_are_rejected_and_affect_only_their_tunnel() {
    untrusted_peers::bad_requests();
}

#[test]
fn plaintext_for_another_address_is_rejected_with_a_reason() {
    untrusted_peers::misrouted_plaintext();
}

#[test]
fn idle_connection_flood_locks_out_no_client_and_leaks_nothing() {
    untrusted_peers::handshake_flood(20);
}
