// SPDX-License-Identifier: Apache-2.0
//! The time that a new operator takes for 1,000 nodes, each of which requests a block from each of two pools.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use ipam_core::PerFamily;
use ipam_core::cluster::{Config, ObservedNode, Operator, Source, Target};
use serde_json::{Value, json};

use super::{MULTI_POOL, create, expect_distinct, listed, operator, put_pool};
use crate::fixture::*;

const NODES: usize = 1000;
const POOLS: [(&str, &str); 2] = [("default", "10.0.0.0/12"), ("mars", "10.16.0.0/12")];

fn demand() -> Value {
    json!({"pools": {"requested": POOLS.map(|(pool, _)| json!({"pool": pool, "needed": {"ipv4-addrs": 16}}))}})
}

/// The time includes reading each version of each node, and the test's own work of applying the patches.
#[test]
#[ignore = "a benchmark"]
fn decisions_for_1000_nodes_take_less_than_a_second() -> Result<()> {
    let metadata = |index: usize| json!({"name": index.to_string(), "resourceVersion": "1"});
    let node = |index| json!({"metadata": metadata(index), "spec": {"ipam": demand()}});
    let mut objects: Vec<Value> = (0..NODES).map(node).collect();
    let config = Config {
        source: Source::MultiPool {
            default_pool: "default".into(),
            migrates: false,
        },
        families: PerFamily {
            ipv4: true,
            ipv6: false,
        },
        instance: "benchmark".into(),
    };

    let start = Instant::now();
    let nodes: Vec<ObservedNode> = objects.iter().cloned().map(Into::into).collect();
    let mut operator = Operator::new(config, &nodes);
    for index in 0..NODES {
        let addresses = json!([{"type": "InternalIP", "address": format!("172.16.{}.{}", index / 250, index % 250)}]);
        let node = serde_json::from_value(json!({"status": {"addresses": addresses}}))?;
        operator.set_node(&index.to_string(), Some(&node));
    }
    for (name, cidr) in POOLS {
        let pool =
            serde_json::from_value(json!({"spec": {"ipv4": {"cidrs": [cidr], "maskSize": 24}}}))?;
        operator.set_pool(name, Some(&pool));
    }
    let mut version = 1;
    while let Some(mut write) = operator.next_write(Duration::ZERO) {
        let object = &mut objects[write.node.parse::<usize>()?];
        if write.target == Target::Spec {
            object["spec"]["ipam"]["pools"]["allocated"] =
                write.patch["spec"]["ipam"]["pools"]["allocated"].take();
        }
        version += 1;
        object["metadata"]["resourceVersion"] = version.to_string().into();
        operator.set_cilium_node(&write.node, Some(&object.clone().into()));
    }
    let elapsed = start.elapsed();

    println!("operator, in process: {NODES} nodes and two pools in {elapsed:.0?}");
    assert_eq!(
        objects
            .iter()
            .flat_map(listed)
            .collect::<BTreeSet<_>>()
            .len(),
        2 * NODES
    );
    assert!(elapsed < Duration::from_secs(1));
    Ok(())
}

/// It has no bound, because most of the time is the API server's.
#[test]
#[ignore = "a benchmark"]
fn all_1000_nodes_are_written_to_an_api_server() -> Result<()> {
    let cluster = TestCluster::start(0)?;
    let api = &cluster.api;
    for (name, cidr) in POOLS {
        put_pool(api, "v2", name, &json!({"cidrs": [cidr], "maskSize": 24}))?;
    }
    (0..NODES).try_for_each(|index| create(api, &format!("n{index}"), &demand()))?;
    let operator = operator(&cluster, &[MULTI_POOL, "--log=warn"])?;
    let start = Instant::now();
    // A new leader annotates each waiting node before it assigns blocks.
    let done = format!(
        r#"culvert_ipam_node_writes_total{{result="success"}} {}"#,
        2 * NODES
    );
    wait("all nodes are written", || {
        ensure!(operator.metrics()?.contains(&done));
        Ok(())
    })?;
    println!(
        "operator, from its start: {NODES} nodes written twice in {:.1?}",
        start.elapsed()
    );
    expect_distinct(api, NODES, 2)
}
