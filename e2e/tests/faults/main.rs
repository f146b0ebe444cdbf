// SPDX-License-Identifier: Apache-2.0
//! The mesh under fault: what is killed, cut off or starved must cost no wrong byte, no plaintext and no panic, and must
//! pass. One lab; the tests take turns. The modules hold the scenarios, whose durations the timing benchmark bounds.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod crash;
mod deleted;
mod descriptors;
mod floods;
mod ground;
mod messages;
mod mimicry;
mod reboot;
mod strangers;

#[test]
fn a_killed_control_plane_disturbs_no_traffic_and_new_pods_wait_for_it() {
    crash::control_plane_killed();
}

#[test]
fn a_killed_proxy_costs_its_connections_and_no_more() {
    crash::proxy_killed();
}

#[test]
fn a_killed_agent_disturbs_no_traffic_and_no_pod_starts_without_it() {
    crash::agent_killed();
}

#[test]
fn daemons_may_come_back_in_any_order() {
    crash::restart_in_any_order();
}

#[test]
fn daemons_killed_again_and_again_while_they_start_leave_nothing_broken() {
    crash::killed_while_starting();
}

#[test]
fn a_deleted_pod_ends_its_connections_on_both_sides_and_leaves_nothing_behind() {
    deleted::pod_with_connections();
}

#[test]
fn a_pod_that_is_deleted_in_the_middle_of_transfers_ends_each_with_no_wrong_byte() {
    deleted::pod_with_transfers();
}

#[test]
fn a_proxy_without_descriptors_says_so_and_what_is_open_goes_on() {
    descriptors::proxy_out_of_descriptors();
}

#[test]
fn a_control_plane_without_descriptors_says_so_and_its_clients_keep_what_they_have() {
    descriptors::control_plane_out_of_descriptors();
}

#[test]
fn an_agent_without_descriptors_starts_no_pod_outside_of_the_mesh_and_all_pods_later() {
    descriptors::agent_out_of_descriptors();
}

#[test]
fn a_flood_of_frames_is_ended_or_borne_and_nobody_else_notices() {
    floods::frame_floods(20);
}

#[test]
fn ztunnels_that_talk_nonsense_to_the_agent_are_dropped_and_pods_start_beside_them() {
    messages::bad_ztunnels();
}

#[test]
fn plugins_that_talk_nonsense_to_the_agent_are_refused_and_pods_start_beside_them() {
    messages::bad_plugins();
}

#[test]
fn an_agent_that_talks_nonsense_costs_the_proxy_nothing_but_news() {
    messages::bad_agent();
}

#[test]
fn clients_that_talk_nonsense_to_the_control_plane_are_refused_and_it_goes_on() {
    messages::bad_xds_clients();
}

#[test]
fn a_control_plane_that_talks_nonsense_is_refused_by_name_and_what_was_believed_goes_on() {
    mimicry::bad_control_plane();
}

#[test]
fn no_pod_of_a_node_that_comes_back_runs_outside_of_the_mesh() {
    reboot::node_reboot();
}

#[test]
fn whoever_is_not_of_the_mesh_is_refused_at_once_in_words_and_counted() {
    strangers::bad_handshakes();
}

#[test]
fn a_member_that_asks_for_what_is_not_served_is_refused_and_its_tunnel_is_all_it_costs() {
    strangers::bad_requests();
}

#[test]
fn what_arrives_in_plain_text_for_somebody_else_is_refused_with_a_reason() {
    strangers::misrouted_plaintext();
}

#[test]
fn a_crowd_that_never_speaks_keeps_nobody_out_and_leaves_nothing_behind() {
    strangers::handshake_flood(20);
}
