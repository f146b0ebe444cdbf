// SPDX-License-Identifier: Apache-2.0
//! Random sequences of changes and faults: no block has two nodes, and none leaks.

use ipnet::IpNet;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, RngSeed};
use serde_json::json;

use super::Source;
use super::simulation::{Fate, Kind, World, cluster_pool, migration, multi_pool};
use crate::overlap;

const ALL: &str = "10.0.0.0/26";
const NODES: &[&str] = &["a", "b", "c", "d", "e"];
const POOLS: &[&str] = &["default", "mars"];
const CIDRS: &[&[&str]] = &[
    &[ALL],
    &["10.0.0.0/27"],
    &["10.0.0.32/27"],
    &["10.0.0.48/28", "10.0.0.0/28"],
];
const KINDS: &[Kind] = &[Kind::Node, Kind::Pool, Kind::CiliumNode, Kind::CiliumNode];
const FATES: &[Fate] = &[
    Fate::Applied,
    Fate::Applied,
    Fate::Applied,
    Fate::ResponseLost,
    Fate::RequestLost,
    Fate::Delayed,
    Fate::Delayed,
];

#[derive(Clone, Debug)]
enum Step {
    /// Creates the node if it is missing.
    Request(&'static str, &'static str, u64),
    ReleaseBlock(&'static str),
    Delete(Kind, &'static str),
    SetPool(&'static str, &'static [&'static str], u8),
    Deliver(Kind, usize),
    Send(usize),
    Finish(Index, Fate),
    Restart,
    Migrate,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (select(NODES), select(POOLS), 0..30_u64).prop_map(|(node, pool, count)| Step::Request(node, pool, count)),
        3 => select(NODES).prop_map(Step::ReleaseBlock),
        3 => (select(KINDS), select([NODES, POOLS].concat())).prop_map(|(kind, name)| Step::Delete(kind, name)),
        2 => (select(POOLS), select(CIDRS), 28..=29_u8).prop_map(|(pool, cidrs, mask)| Step::SetPool(pool, cidrs, mask)),
        14 => (select(KINDS), 1..8_usize).prop_map(|(kind, count)| Step::Deliver(kind, count)),
        12 => (1..4_usize).prop_map(Step::Send),
        12 => (any::<Index>(), select(FATES)).prop_map(|(index, fate)| Step::Finish(index, fate)),
        3 => prop_oneof![5 => Just(Step::Restart), 1 => Just(Step::Migrate)],
    ]
}

fn apply(world: &mut World, step: Step) {
    match step {
        Step::Request(node, pool, count) => {
            world.patch(Kind::Node, node, &json!({}));
            world.request(node, pool, count);
        }
        Step::ReleaseBlock(name) => {
            let mut allocated = world.node(name).unwrap_or_default().pools.allocated;
            if allocated
                .iter_mut()
                .any(|entry| entry.cidrs.pop().is_some())
            {
                world.set_ipam(name, &json!({"pools": {"allocated": allocated}}));
            }
        }
        Step::Delete(kind, name) => world.delete(kind, name),
        Step::SetPool(name, cidrs, mask) => world.set_pool(name, cidrs, mask),
        Step::Deliver(kind, count) => world.deliver(kind, count),
        Step::Send(count) => {
            world.now += std::time::Duration::from_millis(100);
            world.send(count);
        }
        Step::Finish(_, _) if world.requests.is_empty() => {}
        Step::Finish(index, fate) => world.finish(index.index(world.requests.len()), fate),
        Step::Restart => world.restart(),
        Step::Migrate => {
            world.source = migration();
            world.restart();
        }
    }
}

/// All listed blocks, which must be disjoint.
fn disjoint_blocks(world: &World) -> Vec<IpNet> {
    let nodes = world.nodes();
    let mut blocks: Vec<IpNet> = nodes
        .iter()
        .flat_map(|node| node.blocks(""))
        .map(|(cidr, _)| cidr)
        .collect();
    blocks.sort();
    assert!(
        blocks.windows(2).all(|pair| !overlap(pair[0], pair[1])),
        "{nodes:#?}"
    );
    blocks
}

fn check(source: Source, steps: Vec<Step>) {
    let mut world = World::new(source);
    // Few blocks, so that one that is released too early is soon assigned again.
    world.set_pool("default", &["10.0.0.0/27"], 28);
    world.restart();
    for step in steps {
        let is_write = matches!(step, Step::Finish(..));
        apply(&mut world, step);
        if is_write {
            disjoint_blocks(&world);
        }
    }
    world.settle();
    let is_cluster_pool = matches!(world.source, Source::ClusterPool(_));
    for node in world.nodes().iter().filter(|node| node.error.is_empty()) {
        let request = &node.pools.requested[0];
        let entries = node
            .pools
            .allocated
            .iter()
            .filter(|entry| entry.pool == request.pool);
        let usable: u128 = entries
            .flat_map(|entry| entry.blocks())
            .map(|block| block.usable())
            .sum();
        match is_cluster_pool {
            true => assert_eq!(node.pod_cidrs.len(), 1, "{node:?}"),
            false => assert!(usable >= request.needed.ipv4_addrs.into(), "{node:?}"),
        }
    }

    // Without a restart, new demand must get every address that no node lists.
    for name in NODES {
        world.delete(Kind::Node, name);
    }
    for name in POOLS {
        world.delete(Kind::Pool, name);
    }
    world.set_pool("rest", &[ALL], 29);
    for name in ["w", "x", "y", "z"] {
        world.request(name, "rest", 64);
    }
    world.settle();
    let listed: usize = disjoint_blocks(&world)
        .iter()
        .map(|block| 1 << (32 - block.prefix_len()))
        .sum();
    assert_eq!(listed, 64, "{:#?}", world.nodes());
}

proptest! {
    #![proptest_config(Config { cases: 200, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn cluster_pool_and_its_migration_neither_share_nor_leak_a_block(steps in prop::collection::vec(step(), 0..120)) {
        check(cluster_pool(&json!({"ipv4": {"cidrs": [ALL], "maskSize": 28}})), steps);
    }

    #[test]
    fn multi_pool_neither_shares_nor_leaks_a_block(steps in prop::collection::vec(step(), 0..120)) {
        check(multi_pool(), steps);
    }
}
