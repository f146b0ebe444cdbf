// SPDX-License-Identifier: Apache-2.0
//! Pods in the mesh get their addresses from the pools that annotations and selectors choose.

use anyhow::{Result, ensure};
use e2e::topology::{IpPair, Node};
use serde_json::{Value, json};

use crate::fixture::{MeshLab, wait};

/// Each pool's name, the number in its CIDRs, and the pod label that it selects.
const POOLS: [(&str, u8, Option<&str>); 5] = [
    ("default", 10, None),
    ("mars", 20, None),
    ("venus", 30, Some("hot")),
    ("neptune", 40, Some("blue")),
    ("uranus", 50, Some("blue")),
];

fn manifest() -> String {
    let pools = POOLS.map(|(name, number, label)| {
        let mut spec = json!({
            "ipv4": {"cidrs": [format!("10.{number}.0.0/16")], "maskSize": 27},
            "ipv6": {"cidrs": [format!("fd00:{number}::/112")], "maskSize": 123},
        });
        if let Some(label) = label {
            spec["podSelector"] = json!({"matchLabels": {"planet": label}});
        }
        json!({"apiVersion": "cilium.io/v2alpha1", "kind": "CiliumPodIPPool", "metadata": {"name": name}, "spec": spec})
    });
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {
        "name": "red", "labels": {"istio.io/dataplane-mode": "ambient"}, "annotations": {"ipam.cilium.io/ip-pool": "mars"},
    }});
    let documents: Vec<String> = pools
        .iter()
        .chain([&namespace])
        .map(Value::to_string)
        .collect();
    documents.join("\n---\n")
}

/// The pools that contain the IPv4 and the IPv6 address.
fn pools_of(addresses: IpPair) -> [&'static str; 2] {
    let find = |address: String, prefix: fn(u8) -> String| {
        let pool = POOLS
            .iter()
            .find(|(_, number, _)| address.starts_with(&prefix(*number)));
        pool.unwrap_or_else(|| panic!("{address} is in no pool")).0
    };
    [
        find(addresses.v4.to_string(), |number| format!("10.{number}.")),
        find(addresses.v6.to_string(), |number| format!("fd00:{number}:")),
    ]
}

#[test]
fn pods_get_addresses_from_the_selected_pools() -> Result<()> {
    let agent = [
        "--ipam-multi-pool-pre-allocation=default=8,mars=4,venus=8",
        "--ipam-cilium-node-update-rate=1s",
    ];
    let lab = MeshLab::start("multi-pool", &agent, &[], &manifest())?;
    let load = lab.start_load()?;
    assert_eq!(
        pools_of(lab.pod("shop/client")?.addresses.unwrap()),
        ["default"; 2]
    );
    lab.wait_for_demand(Node::B, "mars", 4)?;
    check_precedence(&lab)?;
    check_refusals(&lab)?;
    check_demand(&lab)?;
    lab.assert_undisturbed(load)
}

fn check_precedence(lab: &MeshLab) -> Result<()> {
    let annotated = |annotations: Value| json!({"annotations": annotations});
    let hot = json!({"labels": {"planet": "hot"}});
    let split = json!({"ipam.cilium.io/ipv4-pool": "mars", "ipam.cilium.io/ipv6-pool": "venus", "ipam.cilium.io/ip-pool": "default"});
    for (pod, metadata, expected) in [
        ("red/by-namespace", json!({}), ["mars"; 2]),
        ("red/namespace-before-selector", hot.clone(), ["mars"; 2]),
        (
            "red/pod-before-namespace",
            annotated(json!({"ipam.cilium.io/ip-pool": "default"})),
            ["default"; 2],
        ),
        ("shop/by-selector", hot, ["venus"; 2]),
        ("shop/split", annotated(split), ["mars", "venus"]),
        (
            "shop/on-demand",
            annotated(json!({"ipam.cilium.io/ip-pool": "neptune"})),
            ["neptune"; 2],
        ),
        (
            "shop/wrong-key",
            annotated(json!({"ipam.cilium.io/ipam-pool": "mars"})),
            ["default"; 2],
        ),
    ] {
        let addresses = lab.run_pod(pod, Node::B, &metadata)?;
        assert_eq!(pools_of(addresses), expected, "{pod}");
        let key = format!("{}/{}", expected[0], addresses.v4);
        assert_eq!(
            lab.allocations(Node::B)?[key.trim_start_matches("default/")],
            pod
        );
    }
    lab.assert_mutual_tls("shop/client", "shop/split")?;
    lab.assert_mutual_tls("shop/client", "shop/on-demand")?;
    lab.assert_mutual_tls("red/by-namespace", "shop/web-a")
}

fn check_refusals(lab: &MeshLab) -> Result<()> {
    let strict = json!({"annotations": {"ipam.cilium.io/require-pool-match": "true"}});
    for (pod, metadata, texts) in [
        (
            "strict",
            strict,
            [
                "no matching CiliumPodIPPool found for pod shop/strict (family=",
                "require-pool-match annotation is set on pod",
            ],
        ),
        (
            "ambiguous",
            json!({"labels": {"planet": "blue"}}),
            [
                "multiple CiliumPodIPPools match pod shop/ambiguous (family=",
                "[neptune uranus]",
            ],
        ),
        (
            "early",
            json!({"annotations": {"ipam.cilium.io/ip-pool": "pluto"}}),
            [
                r#"unable to allocate from pool "pluto""#,
                "pool not (yet) available",
            ],
        ),
    ] {
        lab.api.pod("shop", pod, "node-b", &metadata)?;
        for text in texts {
            lab.wait_for_refusal(&format!("shop/{pod}"), text)?;
        }
    }
    // A waiting pod starts once the cause is removed.
    lab.delete("CiliumPodIPPool", "uranus")?;
    assert_eq!(
        pools_of(lab.wait_ready("shop/ambiguous")?.addresses.unwrap()),
        ["neptune"; 2]
    );
    lab.label("pod", "shop/strict", &["planet=hot"])?;
    assert_eq!(
        pools_of(lab.wait_ready("shop/strict")?.addresses.unwrap()),
        ["venus"; 2]
    );
    Ok(())
}

/// The demand rises in steps of the pre-allocation, and a second block comes and goes with it.
fn check_demand(lab: &MeshLab) -> Result<()> {
    let has_blocks = |needed: u64, count: usize| {
        wait(&format!("node-a has {count} blocks of venus"), || {
            let mut blocks = lab.wait_for_demand(Node::A, "venus", needed)?;
            blocks.retain(|block| block.addr().is_ipv4());
            ensure!(blocks.len() == count, "{blocks:?}");
            assert!(
                blocks.iter().all(|block| block.prefix_len() == 27),
                "{blocks:?}"
            );
            Ok(())
        })
    };
    has_blocks(8, 1)?;
    let mut pods = Vec::new();
    for (total, needed, blocks) in [(1, 16, 1), (8, 16, 1), (9, 24, 1), (17, 32, 2)] {
        for index in pods.len()..total {
            lab.api.pod(
                "outside",
                &format!("hot-{index}"),
                "node-a",
                &json!({"labels": {"planet": "hot"}}),
            )?;
            pods.push(format!("outside/hot-{index}"));
        }
        pods.iter()
            .try_for_each(|pod| lab.wait_ready(pod).map(drop))?;
        has_blocks(needed, blocks)?;
    }
    pods.iter().try_for_each(|pod| lab.delete("pod", pod))?;
    has_blocks(8, 1)
}
