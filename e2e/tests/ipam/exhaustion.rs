// SPDX-License-Identifier: Apache-2.0
//! A node in the mode `cluster-pool` runs out of addresses, while the mesh keeps working.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use e2e::topology::Node;
use ipnet::IpNet;
use serde_json::json;

use crate::fixture::{MeshLab, wait};

/// The sample applications on node-a.
const SAMPLE_PODS: usize = 4;
const PODS: usize = 20;
const REFUSAL: &str = "unable to allocate IP via local cilium agent";

/// The names of the test's pods that run, and of those that wait.
fn running_and_waiting(lab: &MeshLab, running: usize) -> Result<(Vec<String>, Vec<String>)> {
    wait(&format!("{running} pods run on node-a"), || {
        let mut pods = lab.state().pods()?;
        pods.retain(|pod| pod.pod.name.starts_with("fill-"));
        let names = |has_address: bool| -> Vec<String> {
            let matching = pods
                .iter()
                .filter(|pod| pod.addresses.is_some() == has_address);
            matching.map(|pod| pod.pod.to_string()).collect()
        };
        let found = (names(true), names(false));
        ensure!(SAMPLE_PODS + found.0.len() == running, "{found:?}");
        Ok(found)
    })
}

/// Requires that every IPv4 address of node-a has an owner, that each pod owns its own, and that no failed ADD keeps an
/// IPv6 address.
fn assert_full(lab: &MeshLab, reserved: &[&str]) -> Result<()> {
    let mut expected: Vec<String> = reserved.iter().map(ToString::to_string).collect();
    let allocations = lab.allocations(Node::A)?;
    let owner = |text: &String| text.trim_end_matches(" [restored]").to_owned();
    for pod in lab.state().pods()? {
        if let Some(addresses) = pod
            .addresses
            .filter(|_| pod.node == Node::A && !pod.host_network)
        {
            for address in addresses.both() {
                assert_eq!(
                    owner(&allocations[&address.to_string()]),
                    pod.pod.to_string()
                );
            }
            expected.push(pod.pod.to_string());
        }
    }
    assert_eq!(expected.len(), 14, "{expected:?}");
    assert_eq!(allocations.len(), 2 * 14, "{allocations:?}");
    assert_eq!(
        BTreeSet::from_iter(allocations.values().map(owner)),
        BTreeSet::from_iter(expected)
    );
    let (_, health) = lab.node(Node::A)?.rest("GET", "/v1/healthz")?;
    let status = health["ipam"]["status"].as_str().unwrap();
    assert!(
        status.contains("IPv4: 14/14 allocated from 10.244."),
        "{status}"
    );
    Ok(())
}

#[test]
fn pods_beyond_the_block_wait_until_an_address_is_free() -> Result<()> {
    let lab = MeshLab::start(
        "cluster-pool",
        &["--enable-envoy-config=true"],
        &["--cluster-pool-ipv4-mask-size=28"],
        "",
    )?;
    let [a, b] = Node::ALL.map(|node| {
        let cidrs = lab.api.cilium_node(node.name()).unwrap()["spec"]["ipam"]["podCIDRs"].take();
        let cidrs: Vec<IpNet> = serde_json::from_value(cidrs).unwrap();
        cidrs
            .into_iter()
            .find(|cidr| cidr.addr().is_ipv4())
            .unwrap()
    });
    assert_ne!(a, b);
    for block in [a, b] {
        assert!(
            block.prefix_len() == 28 && "10.244.0.0/16".parse::<IpNet>()?.contains(&block),
            "{block}"
        );
    }
    let load = lab.start_load()?;

    for index in SAMPLE_PODS..PODS {
        lab.api
            .pod("shop", &format!("fill-{index}"), "node-a", &json!({}))?;
        if index < 11 {
            lab.wait_ready(&format!("shop/fill-{index}"))?;
        }
    }
    let (running, waiting) = wait("the kubelet has seen all pods", || {
        let found = running_and_waiting(&lab, 11)?;
        ensure!(found.1.len() == PODS - 11, "{found:?}");
        Ok(found)
    })?;
    for pod in &waiting {
        lab.wait_for_refusal(pod, REFUSAL)?;
        lab.wait_for_refusal(pod, "range is full")?;
    }
    assert_full(&lab, &["router", "health", "ingress"])?;
    assert!(lab.run_ok(&["status"])?.contains(REFUSAL));

    let freed = lab.pod(&running[0])?.addresses.unwrap().v4;
    lab.delete("pod", &running[0])?;
    lab.wait_gone(&running[0])?;
    let (now_running, still_waiting) = running_and_waiting(&lab, 11)?;
    let started: Vec<&String> = now_running
        .iter()
        .filter(|pod| waiting.contains(pod))
        .collect();
    assert_eq!((started.len(), still_waiting.len()), (1, waiting.len() - 1));
    assert_eq!(lab.pod(started[0])?.addresses.unwrap().v4, freed);
    assert_full(&lab, &["router", "health", "ingress"])?;
    lab.assert_mutual_tls(started[0], "shop/web-b")?;

    lab.replace(
        "ipam-agent-a",
        &[
            "--enable-envoy-config=false",
            "--enable-health-checking=false",
        ],
    )?;
    running_and_waiting(&lab, 13)?;
    assert_full(&lab, &["router"])?;
    lab.assert_undisturbed(load)
}
