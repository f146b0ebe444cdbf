// SPDX-License-Identifier: Apache-2.0
//! The operator's rules, one at a time.

use std::time::Duration;

use serde_json::json;

use super::decision::MAX_BLOCKS_PER_NODE;
use super::simulation::{Fate, Kind, World, cluster_pool, migration, multi_pool};
use super::{Failure, Reason, Source, Target};
use crate::resource::{DRAINING_ANNOTATION, OperatorStatus};

fn ipv4_pool(cidrs: &[&str], mask: u8) -> Source {
    cluster_pool(&json!({"ipv4": {"cidrs": cidrs, "maskSize": mask}}))
}

fn with_nodes(source: Source, names: &[&str]) -> World {
    let mut world = World::new(source);
    names
        .iter()
        .for_each(|name| world.set_ipam(name, &json!({})));
    world.settle();
    world
}

/// Node `a` has 10.0.0.0/28 of the pool `default`.
fn with_default_pool() -> World {
    let mut world = World::new(multi_pool());
    world.set_pool("default", &["10.0.0.0/26"], 28);
    world.request("a", "default", 14);
    assert_node(&mut world, "a", &["10.0.0.0/28"], "");
    world
}

/// Settles, then checks a node's blocks and a part of its error. An empty part means no error.
#[track_caller]
fn assert_node(world: &mut World, name: &str, blocks: &[&str], error: &str) {
    world.settle();
    let actual = world.node(name).unwrap().error;
    let listed: Vec<String> = world.blocks(name).iter().map(ToString::to_string).collect();
    assert_eq!(listed, blocks, "{actual}");
    assert!(
        actual.contains(error) && actual.is_empty() == error.is_empty(),
        "{actual:?}"
    );
}

fn draining(world: &World, name: &str) -> String {
    let metadata = world.node(name).unwrap().metadata;
    metadata
        .annotation(DRAINING_ANNOTATION)
        .unwrap_or_default()
        .to_owned()
}

fn reported(world: &mut World) -> Vec<Reason> {
    world
        .operator
        .take_reports()
        .iter()
        .map(|report| report.refusal.reason)
        .collect()
}

#[test]
fn a_node_gets_both_families_or_neither_and_its_error_clears() {
    let spec = json!({
        "ipv4": {"cidrs": ["10.0.0.0/24", "10.9.0.0/23"], "maskSize": 24},
        "ipv6": {"cidrs": ["fd00::/119"], "maskSize": 120},
    });
    let mut world = with_nodes(cluster_pool(&spec), &["a", "b", "c"]);
    assert_node(&mut world, "b", &["10.9.0.0/24", "fd00::100/120"], "");
    assert_node(&mut world, "c", &[], "allocator full: no IPv6 block");
    assert_eq!(world.operator.statistics().nodes_in_deficit, 1);
    world.delete(Kind::CiliumNode, "a");
    assert_node(&mut world, "c", &["10.0.0.0/24", "fd00::/120"], "");
}

#[test]
fn enabling_a_family_adds_its_block_and_disabling_it_is_reported() {
    let mut world = with_nodes(ipv4_pool(&["10.0.0.0/16"], 24), &["a"]);
    let spec = json!({"ipv4": {"cidrs": ["10.0.0.0/16"], "maskSize": 24}, "ipv6": {"cidrs": ["fd00::/104"], "maskSize": 120}});
    world.restart_with(cluster_pool(&spec));
    assert_node(&mut world, "a", &["10.0.0.0/24", "fd00::/120"], "");
    world.restart_with(ipv4_pool(&["10.0.0.0/16"], 24));
    assert_node(
        &mut world,
        "a",
        &["10.0.0.0/24", "fd00::/120"],
        "allocator for IPv6 addresses does not exist",
    );
}

#[test]
fn a_deleted_cilium_node_keeps_its_block_while_its_node_exists() {
    let mut world = with_nodes(ipv4_pool(&["10.0.0.0/24"], 24), &["a", "b"]);
    world.patch(Kind::Node, "a", &json!({}));
    world.delete(Kind::CiliumNode, "a");
    assert_node(&mut world, "b", &[], "allocator full");
    world.set_ipam("a", &json!({"podCIDRs": ["10.0.0.0/24"]}));
    assert_node(&mut world, "a", &["10.0.0.0/24"], "");
    world.delete(Kind::CiliumNode, "a");
    assert_node(&mut world, "b", &[], "allocator full");
    world.delete(Kind::Node, "a");
    assert_node(&mut world, "b", &["10.0.0.0/24"], "");
}

#[test]
fn a_pod_cidr_in_use_is_restored_or_stays_held() {
    let mut world = with_nodes(ipv4_pool(&["10.0.0.0/23"], 24), &["a"]);
    world.set_ipam("a", &json!({"podCIDRs": null}));
    assert_node(&mut world, "a", &["10.0.0.0/24"], "");
    assert_eq!(reported(&mut world), [Reason::RemovedCidr]);
    world.set_ipam("a", &json!({"podCIDRs": ["10.0.1.0/24"]}));
    world.set_ipam("b", &json!({}));
    let error =
        "node has CIDRs allocated (10.0.0.0/24) that conflict with requested CIDRs 10.0.1.0/24";
    assert_node(&mut world, "a", &["10.0.1.0/24"], error);
    assert_node(&mut world, "b", &[], "allocator full");
}

#[test]
fn after_a_restart_the_older_node_keeps_a_shared_block() {
    let mut world = with_nodes(ipv4_pool(&["10.0.0.0/16"], 24), &["older"]);
    world.set_ipam("newer", &json!({"podCIDRs": ["10.0.0.128/25"]}));
    world.restart();
    assert_node(&mut world, "older", &["10.0.0.0/24"], "");
    assert_node(&mut world, "newer", &["10.0.1.0/24"], "");
    assert_eq!(reported(&mut world), [Reason::BlockConflict]);
}

#[test]
fn ignored_and_unreadable_nodes_hold_their_blocks_unchanged() {
    let mut world = World::new(ipv4_pool(&["10.0.0.0/16"], 24));
    let ignored = json!({"metadata": {"annotations": {"ipam.cilium.io/ignore": "true"}}});
    world.patch(Kind::CiliumNode, "empty", &ignored);
    world.patch(Kind::CiliumNode, "ignored", &ignored);
    world.set_ipam("ignored", &json!({"podCIDRs": ["10.0.0.0/24"]}));
    world.set_ipam("unreadable", &json!({"podCIDRs": ["10.0.1.0/24", "text"]}));
    world.set_ipam("a", &json!({}));
    let before = world.node("empty");
    world.restart();
    assert_node(&mut world, "a", &["10.0.2.0/24"], "");
    assert_node(
        &mut world,
        "unreadable",
        &["10.0.1.0/24"],
        "spec.ipam.podCIDRs is invalid",
    );
    assert_eq!(world.node("empty"), before);
}

#[test]
fn a_single_block_of_another_size_is_an_error_of_its_node_only() {
    let mut world = with_nodes(ipv4_pool(&["10.0.0.0/16"], 24), &["a"]);
    world.set_ipam("b", &json!({"podCIDRs": ["10.0.1.0/25"]}));
    world.set_ipam("c", &json!({}));
    assert_node(
        &mut world,
        "b",
        &["10.0.1.0/25"],
        "cannot change IPv4 mask size",
    );
    assert_node(&mut world, "c", &["10.0.2.0/24"], "");
}

#[test]
fn a_new_operator_invalidates_writes_in_flight_before_it_assigns() {
    let mut world = World::new(ipv4_pool(&["10.0.0.0/16"], 24));
    world.set_ipam("b", &json!({}));
    world.deliver(Kind::CiliumNode, 1);
    world.send(1);
    world.restart();
    world.set_ipam("a", &json!({}));
    world.deliver(Kind::CiliumNode, 1);
    world.send(9);
    let targets: Vec<_> = world
        .requests
        .iter()
        .map(|(_, write)| (&*write.node, write.target))
        .collect();
    assert_eq!(targets, [("b", Target::Spec), ("b", Target::Metadata)]);
    world.finish(0, Fate::Applied);
    assert_node(&mut world, "b", &["10.0.0.0/24"], "");
    assert_node(&mut world, "a", &["10.0.1.0/24"], "");
}

#[test]
fn the_block_of_a_write_that_timed_out_stays_held() {
    let mut world = World::new(ipv4_pool(&["10.0.0.0/24"], 24));
    world.set_ipam("a", &json!({}));
    world.deliver(Kind::CiliumNode, 1);
    world.send(1);
    world.finish(0, Fate::Delayed);
    world.set_ipam("b", &json!({}));
    world.deliver(Kind::CiliumNode, 1);
    world.send(9);
    assert_eq!(world.requests[1].1.target, Target::Status);
    assert_node(&mut world, "a", &["10.0.0.0/24"], "");
    assert_node(&mut world, "b", &[], "allocator full");
}

#[test]
fn a_node_that_rejects_all_writes_blocks_no_other_and_is_retried_with_backoff() {
    let mut world = World::new(ipv4_pool(&["10.0.0.0/16"], 24));
    world.set_ipam("a", &json!({}));
    world.restart();
    let (mut now, mut delays) = (Duration::ZERO, Vec::new());
    for _ in 0..10 {
        let write = world.operator.next_write(now).unwrap();
        world.operator.write_failed(&write, Failure::Rejected, now);
        assert_eq!(world.operator.next_write(now), None);
        let next = world.operator.next_retry().unwrap();
        delays.push((next - std::mem::replace(&mut now, next)).as_millis());
    }
    assert_eq!(
        delays,
        [100, 200, 400, 800, 1600, 3200, 6400, 12800, 15000, 15000]
    );
    world.set_ipam("b", &json!({}));
    assert_node(&mut world, "b", &["10.0.1.0/24"], "");
}

#[test]
fn demand_counts_the_usable_addresses_of_all_blocks() {
    let mut world = with_default_pool();
    world.request("a", "default", 15);
    assert_node(&mut world, "a", &["10.0.0.0/28", "10.0.0.16/28"], "");
    world.set_pool("full", &["10.1.0.0/24"], 28);
    world.patch(
        Kind::Pool,
        "full",
        &json!({"spec": {"allowFirstIP": true, "allowLastIP": true}}),
    );
    world.request("b", "full", 16);
    assert_node(&mut world, "b", &["10.1.0.0/28"], "");
    assert!(world.node("b").unwrap().pools.allocated[0].allow_last_ip);
    world.request("c", "default", 99);
    let error = r#"allocation failed: failed to allocate ipv4 address for node "c" from pool "default": pool empty"#;
    assert_node(&mut world, "c", &["10.0.0.32/28", "10.0.0.48/28"], error);
}

#[test]
fn the_blocks_of_one_node_are_limited() {
    let mut world = World::new(multi_pool());
    world.set_pool("default", &["10.0.0.0/8"], 32);
    world.request("a", "default", u64::MAX);
    world.settle();
    assert_eq!(world.blocks("a").len(), MAX_BLOCKS_PER_NODE);
    assert!(
        world
            .node("a")
            .unwrap()
            .error
            .contains("at most 4096 blocks")
    );
}

#[test]
fn an_orphan_stays_with_its_node_until_the_node_releases_it() {
    let mut world = with_default_pool();
    world.delete(Kind::Pool, "default");
    world.set_pool("mars", &["10.0.0.0/27"], 27);
    world.request("b", "mars", 1);
    world.restart();
    assert_node(
        &mut world,
        "a",
        &["10.0.0.0/28"],
        "pool still in use by node",
    );
    assert_node(&mut world, "b", &[], "pool empty");
    world.set_ipam("a", &json!({"pools": null}));
    assert_node(&mut world, "a", &[], "");
    assert_node(&mut world, "b", &["10.0.0.0/27"], "");
}

#[test]
fn a_block_of_another_node_is_removed_once_and_then_reported() {
    let mut world = with_default_pool();
    world.request("b", "default", 1);
    let list =
        |cidrs: &[&str]| json!({"pools": {"allocated": [{"pool": "default", "cidrs": cidrs}]}});
    world.set_ipam("b", &list(&["10.0.0.0/28"]));
    assert_node(&mut world, "b", &["10.0.0.16/28"], "");
    let both = ["10.0.0.16/28", "10.0.0.0/28"];
    world.set_ipam("b", &list(&both));
    assert_node(
        &mut world,
        "b",
        &both,
        r#"cidr 10.0.0.0/28 has already been allocated to node "a""#,
    );
    world.delete(Kind::CiliumNode, "a");
    assert_node(&mut world, "b", &both, "");
}

#[test]
fn a_cidr_in_use_wins_an_overlap_with_an_older_pool() {
    let mut world = with_default_pool();
    world.set_pool("mars", &["10.1.0.0/24"], 28);
    world.request("b", "mars", 1);
    world.settle();
    world.set_pool("default", &["10.1.0.0/16", "10.0.0.0/26"], 28);
    world.request("a", "default", 15);
    world.request("b", "mars", 15);
    assert_node(&mut world, "a", &["10.0.0.0/28", "10.0.0.16/28"], "");
    assert_node(&mut world, "b", &["10.1.0.0/28", "10.1.0.16/28"], "");
    assert_eq!(reported(&mut world), [Reason::PoolOverlap]);
}

#[test]
fn a_reserved_range_keeps_its_blocks_and_may_contain_nodes() {
    let mut world = with_default_pool();
    world.patch(
        Kind::Node,
        "a",
        &json!({"status": {"addresses": [{"type": "InternalIP", "address": "10.0.0.17"}]}}),
    );
    world.request("b", "default", 1);
    assert_node(
        &mut world,
        "b",
        &[],
        r#"it contains 10.0.0.17, the address of node "a""#,
    );
    let reserved = json!([{"cidr": "10.0.0.0/26", "reservedRanges": [{"start": "10.0.0.0", "end": "10.0.0.32"}]}]);
    world.patch(
        Kind::Pool,
        "default",
        &json!({"spec": {"ipv4": {"pool": reserved}}}),
    );
    assert_node(&mut world, "b", &["10.0.0.48/28"], "");
    assert_node(&mut world, "a", &["10.0.0.0/28"], "");
}

#[test]
fn an_invalid_pool_keeps_its_last_valid_form_and_an_unknown_field_is_reported() {
    let mut world = with_default_pool();
    world.set_pool("default", &["text"], 28);
    world.request("b", "default", 1);
    assert_node(&mut world, "b", &["10.0.0.16/28"], "");
    assert_eq!(reported(&mut world), [Reason::InvalidObject]);
    world.request("c", "default", 1);
    world.restart();
    assert_node(&mut world, "c", &[], r#"pool "default" is invalid"#);
    reported(&mut world);
    world.set_pool("default", &["10.0.0.0/26"], 28);
    world.patch(
        Kind::Pool,
        "default",
        &json!({"spec": {"allowFirstIp": true}}),
    );
    let error = "spec.allowFirstIp: unknown field";
    assert_node(&mut world, "c", &[], error);
    assert!(
        world.operator.take_reports()[0]
            .refusal
            .message
            .contains(error)
    );
    assert_node(&mut world, "a", &["10.0.0.0/28"], error);
    assert_eq!(draining(&world, "a"), "");
    world.patch(
        Kind::Pool,
        "default",
        &json!({"spec": {"allowFirstIp": null}}),
    );
    assert_node(&mut world, "c", &["10.0.0.32/28"], "");
}

#[test]
fn the_migration_needs_its_flag_and_a_matching_pool_and_is_one_way() {
    let mut world = with_nodes(ipv4_pool(&["10.0.0.0/16"], 24), &["a"]);
    let mode = |mode: &str| json!({"metadata": {"annotations": {"culvert.io/ipam-mode": mode}}});
    world.patch(Kind::CiliumNode, "a", &mode("cluster-pool"));
    world.patch(Kind::CiliumNode, "b", &mode("kubernetes"));
    let block = ["10.0.0.0/24"];
    world.restart_with(multi_pool());
    assert_node(
        &mut world,
        "a",
        &block,
        "--enable-cluster-pool-to-multi-pool-migration",
    );
    world.restart_with(migration());
    assert_node(
        &mut world,
        "a",
        &block,
        r#"the default pool "default" does not exist"#,
    );
    world.set_pool("default", &["10.1.0.0/16"], 24);
    assert_node(&mut world, "a", &block, "covers 10.0.0.0/24");
    world.set_pool("default", &["10.0.0.0/16"], 25);
    assert_node(&mut world, "a", &block, "has mask size 25");
    world.set_pool("default", &["10.0.0.0/16"], 24);
    assert_node(&mut world, "a", &block, "");
    assert!(world.node("a").unwrap().pod_cidrs.is_empty());
    assert_node(
        &mut world,
        "b",
        &[],
        "from IPAM mode kubernetes to multi-pool",
    );
    world.restart_with(ipv4_pool(&["10.0.0.0/16"], 24));
    assert_node(
        &mut world,
        "a",
        &block,
        "from IPAM mode multi-pool to cluster-pool",
    );
}

#[test]
fn a_block_drains_for_as_long_as_its_pool_lacks_its_cidr() {
    let mut world = with_default_pool();
    world.set_pool("default", &["10.1.0.0/26"], 28);
    world.request("a", "default", 15);
    let both = ["10.0.0.0/28", "10.1.0.0/28"];
    assert_node(&mut world, "a", &both, "not part of the requested pool");
    assert_eq!(draining(&world, "a"), both[0]);
    world.delete(Kind::Pool, "default");
    assert_node(&mut world, "a", &both, "deleted pool");
    assert_eq!(draining(&world, "a"), both.join(","));
    world.set_pool("default", &["10.0.0.0/15"], 28);
    assert_node(&mut world, "a", &both, "");
    assert_eq!(draining(&world, "a"), "");
}

#[test]
fn no_new_block_overlaps_the_service_range() {
    let services = || vec!["10.0.0.0/27".parse().unwrap()];
    let mut world = with_nodes(ipv4_pool(&["10.0.0.0/26"], 28), &["a"]);
    world.operator.set_service_ranges(services());
    world.set_ipam("b", &json!({}));
    let error = "overlaps the Service range 10.0.0.0/27";
    assert_node(&mut world, "a", &["10.0.0.0/28"], error);
    assert_node(&mut world, "b", &["10.0.0.32/28"], "");

    let mut world = with_default_pool();
    world.operator.set_service_ranges(services());
    world.set_pool("default", &["10.0.0.0/25"], 28);
    world.request("a", "default", 15);
    assert_node(&mut world, "a", &["10.0.0.0/28", "10.0.0.32/28"], error);
    assert_eq!(draining(&world, "a"), "10.0.0.0/28");

    let mut world = World::new(multi_pool());
    world.operator.set_service_ranges(services());
    world.set_pool("default", &["10.0.0.16/28"], 29);
    world.request("a", "default", 1);
    assert_node(&mut world, "a", &[], error);
    assert_eq!(reported(&mut world), [Reason::ServiceOverlap]);
    world.operator.set_service_ranges(Vec::new());
    assert_node(&mut world, "a", &["10.0.0.16/29"], "");
}

#[test]
fn the_errors_of_one_pool_can_be_told_from_the_others() {
    let mut world = with_default_pool();
    world.set_pool("mars", &["10.0.0.0/24"], 28);
    let request = |pool| json!({"pool": pool, "needed": {"ipv4-addrs": 1}});
    let requested = ["default", "mars", "venus"].map(request);
    world.set_ipam("a", &json!({"pools": {"requested": requested}}));
    world.settle();
    let status = OperatorStatus {
        error: world.node("a").unwrap().error,
    };
    let errors = |pool: &str| Vec::from_iter(status.errors_of(pool).map(str::to_owned));
    assert!(errors("default").is_empty());
    assert!(matches!(&errors("mars")[..], [only] if only.contains("overlaps")));
    assert!(matches!(&errors("venus")[..], [only] if only.contains("non-existing pool")));
}
