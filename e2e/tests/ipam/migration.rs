// SPDX-License-Identifier: Apache-2.0
//! A cluster moves from `cluster-pool` to `multi-pool` under mesh traffic.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use e2e::topology::Node;
use ipnet::IpNet;
use serde_json::json;

use crate::fixture::{MeshLab, blocks, wait};

const POOLS: &str = "
apiVersion: cilium.io/v2alpha1
kind: CiliumPodIPPool
metadata: {name: default}
spec:
  ipv4: {cidrs: [10.244.0.0/16], maskSize: 24}
  ipv6: {cidrs: ['fd44::/112'], maskSize: 120}
---
apiVersion: cilium.io/v2alpha1
kind: CiliumPodIPPool
metadata: {name: test-pool}
spec:
  ipv4: {cidrs: [10.11.0.0/16], maskSize: 24}
  ipv6: {cidrs: ['fd11::/104'], maskSize: 120}
";

fn pod_cidrs(lab: &MeshLab, node: Node) -> Result<BTreeSet<IpNet>> {
    let cidrs = lab.api.cilium_node(node.name())?["spec"]["ipam"]["podCIDRs"].take();
    Ok(serde_json::from_value::<Option<_>>(cidrs)?.unwrap_or_default())
}

fn default_blocks(lab: &MeshLab, node: Node) -> Result<BTreeSet<IpNet>> {
    let mut pools = blocks(&lab.api.cilium_node(node.name())?);
    Ok(pools.remove("default").into_iter().flatten().collect())
}

#[test]
fn addresses_and_connections_survive_the_migration() -> Result<()> {
    let lab = MeshLab::start("cluster-pool", &[], &[], "")?;
    let load = lab.start_load()?;
    let before = [
        (Node::A, pod_cidrs(&lab, Node::A)?),
        (Node::B, pod_cidrs(&lab, Node::B)?),
    ];

    lab.apply(POOLS)?;
    lab.replace(
        "ipam-operator",
        &[
            "--ipam=multi-pool",
            "--enable-cluster-pool-to-multi-pool-migration=true",
        ],
    )?;
    for (node, cidrs) in &before {
        assert_eq!(cidrs.len(), 2);
        wait(&format!("the operator migrates {node}"), || {
            let left = pod_cidrs(&lab, *node)?;
            ensure!(left.is_empty(), "it still has {left:?}");
            Ok(())
        })?;
        assert_eq!(default_blocks(&lab, *node)?, *cidrs);
    }

    for (node, cidrs) in &before {
        // An agent that has not been restarted keeps assigning addresses from its range.
        let pod = format!("shop/meanwhile-{node}");
        for address in lab.run_pod(&pod, *node, &json!({}))?.both() {
            assert!(
                cidrs.iter().any(|cidr| cidr.contains(&address)),
                "{address}"
            );
        }
        let owners = lab.allocations(*node)?;
        lab.replace(
            &e2e::lab::ipam::pod_name("ipam-agent", *node),
            &["--ipam=multi-pool"],
        )?;
        let restored = lab.allocations(*node)?;
        assert!(
            restored.keys().eq(owners.keys()),
            "{owners:?} became {restored:?}"
        );
        for (address, owner) in owners.iter().filter(|(_, owner)| owner.contains('/')) {
            assert_eq!(restored[address], format!("{owner} [restored]"));
        }
        assert_eq!(
            BTreeSet::from_iter(lab.wait_for_demand(*node, "default", 16)?),
            *cidrs
        );
    }
    lab.assert_mutual_tls("shop/meanwhile-node-a", "shop/meanwhile-node-b")?;

    let metadata = json!({"annotations": {"ipam.cilium.io/ip-pool": "test-pool"}});
    let address = lab.run_pod("shop/afterwards", Node::B, &metadata)?.v4;
    let added = lab.wait_for_demand(Node::B, "test-pool", 1)?;
    assert!(added.contains(&"10.11.0.0/24".parse()?), "{added:?}");
    assert_eq!(address.octets()[..3], [10, 11, 0]);
    lab.assert_mutual_tls("shop/client", "shop/afterwards")?;

    // An address from before the migration is released like any other.
    lab.delete("pod", "shop/stranger")?;
    lab.wait_gone("shop/stranger")?;
    assert!(
        lab.allocations(Node::A)?
            .values()
            .all(|owner| !owner.contains("stranger"))
    );
    for (node, cidrs) in &before {
        assert_eq!(default_blocks(&lab, *node)?, *cidrs);
    }
    lab.assert_undisturbed(load)
}
