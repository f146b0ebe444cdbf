// SPDX-License-Identifier: Apache-2.0
//! `ambient ipam status` and `ambient check` against the lab.

use std::process::Command;

use anyhow::{Result, ensure};
use e2e::topology::Node;
use serde_json::{Value, json};

use crate::fixture::{MeshLab, bin_dir, wait};

/// The exit status and standard output.
pub(crate) fn ambient(lab: &MeshLab, arguments: &str) -> Result<(i32, String)> {
    let mut command = Command::new(bin_dir().join("ambient"));
    let output = command
        .args(arguments.split(' '))
        .arg(format!("--lab={}", lab.name()))
        .output()?;
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    Ok((
        output.status.code().unwrap(),
        String::from_utf8(output.stdout)?,
    ))
}

/// The exit status and report of `ambient ipam status`.
fn status(lab: &MeshLab, flags: &str) -> Result<(i32, Value)> {
    let (code, text) = ambient(lab, &format!("ipam status --output=json{flags}"))?;
    Ok((code, serde_json::from_str(&text)?))
}

fn rows<'a>(status: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> {
    status[list].as_array().unwrap().iter()
}

/// Waits until `ambient check` prints each line. Returns its exit status and report.
fn wait_for_findings(lab: &MeshLab, lines: &[&str]) -> Result<(i32, String)> {
    wait("the findings", || {
        let (code, report) = ambient(lab, "check")?;
        let missing: Vec<_> = lines
            .iter()
            .filter(|line| !report.contains(**line))
            .collect();
        ensure!(missing.is_empty(), "{missing:?} are not in\n{report}");
        Ok((code, report))
    })
}

fn pod_pool(name: &str, cidrs: [&str; 2]) -> Value {
    json!({
        "apiVersion": "cilium.io/v2alpha1", "kind": "CiliumPodIPPool", "metadata": {"name": name},
        "spec": {"ipv4": {"cidrs": [cidrs[0]], "maskSize": 27}, "ipv6": {"cidrs": [cidrs[1]], "maskSize": 123}},
    })
}

fn load_balancer_pool(name: &str) -> Value {
    json!({
        "apiVersion": "cilium.io/v2", "kind": "CiliumLoadBalancerIPPool", "metadata": {"name": name},
        "spec": {"blocks": [{"start": "192.0.2.1"}], "serviceSelector": {"matchLabels": {"pool": "small"}}},
    })
}

fn service(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "shop", "name": name, "labels": {"pool": "small"}},
        "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]},
    })
}

#[test]
fn status_and_check_show_owners_and_faults() -> Result<()> {
    let lab = MeshLab::start(
        "multi-pool",
        &["--ipam-cilium-node-update-rate=1s"],
        &[],
        "",
    )?;
    let healthy = [
        "ok    all components are ready",
        "ok    no pool or node is exhausted or in conflict",
    ];
    let (code, report) = wait_for_findings(&lab, &healthy)?;
    assert_eq!(code, 0, "{report}");

    let (code, listed) = status(&lab, "")?;
    assert_eq!(code, 0, "{listed}");
    for node in [Node::A, Node::B] {
        let of_node = rows(&listed, "addresses").filter(|row| row["node"] == node.name());
        let owners = of_node.map(|row| {
            (
                row["address"].as_str().unwrap().to_owned(),
                row["owner"].as_str().unwrap().to_owned(),
            )
        });
        assert_eq!(lab.allocations(node)?, owners.collect());
    }
    let address = lab.v4("shop/client", 0)?.ip().to_string();
    let table = ambient(&lab, "ipam status --node=node-a")?.1;
    let has_row = |line: &str| {
        line.split_whitespace()
            .eq([address.as_str(), "node-a", "default", "shop/client"])
    };
    assert!(
        table.lines().any(has_row) && !table.contains("node-b"),
        "{table}"
    );

    // One block for two nodes, and one address for two Services.
    lab.api
        .put(&pod_pool("tiny", ["10.30.0.0/27", "fd00:30::/123"]))?;
    let in_pool = |pool: &str| json!({"annotations": {"ipam.cilium.io/ip-pool": pool}});
    lab.api.pod("shop", "first", "node-a", &in_pool("tiny"))?;
    lab.wait_ready("shop/first")?;
    lab.api.pod("shop", "second", "node-b", &in_pool("tiny"))?;
    lab.api.pod("shop", "lost", "node-a", &in_pool("venus"))?;
    lab.api.pod(
        "shop",
        "misspelt",
        "node-a",
        &json!({"annotations": {"ipam.cilium.io/ipam-pool": "tiny"}}),
    )?;
    lab.api.put(&load_balancer_pool("small"))?;
    lab.api.put(&service("one"))?;
    wait("the Service's address", || {
        let listed = status(&lab, "")?.1;
        let expected = json!({"address": "192.0.2.1", "service": "shop/one"});
        ensure!(
            rows(&listed, "serviceAddresses").any(|row| *row == expected),
            "{listed}"
        );
        ensure!(
            rows(&listed, "loadBalancerPools")
                .any(|row| row["name"] == "small" && row["available"] == 0),
            "{listed}"
        );
        ensure!(
            rows(&listed, "addresses")
                .any(|row| row["pool"] == "tiny" && row["owner"] == "shop/first"),
            "{listed}"
        );
        Ok(())
    })?;
    lab.api.put(&service("two"))?;
    lab.api.put(&load_balancer_pool("twin"))?;
    lab.api
        .put(&pod_pool("wide", ["10.30.0.0/16", "fd00:31::/112"]))?;
    let (code, report) = wait_for_findings(
        &lab,
        &[
            "from pool \"tiny\": pool empty; add a CIDR to spec.ipv4.cidrs",
            "FAIL  Pod shop/lost gets no address: the pool \"venus\" does not exist; create it",
            "FAIL  pool \"wide\": 10.30.0.0/16 overlaps 10.30.0.0/27 of pool \"tiny\"",
            "warn  Pod shop/misspelt: the annotation ipam.cilium.io/ipam-pool has no effect",
            "FAIL  CiliumLoadBalancerIPPool twin: Pool conflicts",
            "ran out of allocatable IPs for IPv4; add a block to a pool that selects it",
        ],
    )?;
    println!("{report}\n{}", ambient(&lab, "ipam status")?.1);
    assert_eq!(code, 1);

    lab.keep_down("ipam-agent-b")?;
    let listed = wait("an unreachable agent", || {
        let (code, listed) = status(&lab, "")?;
        ensure!(code == 2, "{listed}");
        Ok(listed)
    })?;
    assert!(
        listed["errors"][0]
            .as_str()
            .unwrap()
            .starts_with("node node-b: "),
        "{listed}"
    );
    assert!(
        rows(&listed, "addresses").any(|row| row["address"] == *address),
        "{listed}"
    );
    Ok(())
}

#[test]
fn status_shows_the_cluster_pool_and_check_names_a_refused_mode() -> Result<()> {
    let lab = MeshLab::start("cluster-pool", &[], &[], "")?;
    let listed = status(&lab, "")?.1;
    let pool = &listed["podPools"][0];
    assert!(
        pool["name"] == "(cluster-pool)" && pool["assignedBlocks"] == 2,
        "{listed}"
    );
    assert!(
        rows(&listed, "nodes").all(|node| node["mode"] == "cluster-pool"),
        "{listed}"
    );

    let path = "/api/v1/namespaces/istio-system/pods/ipam-agent-a";
    let mut pod = lab.api.get(path)?;
    lab.api.delete(path)?;
    wait("the agent is gone", || {
        lab.api
            .find(path)?
            .map_or(Ok(()), |_| anyhow::bail!("it still exists"))
    })?;
    let args = pod["spec"]["containers"][0]["args"].as_array_mut().unwrap();
    args.retain(|arg| !arg.as_str().unwrap().starts_with("--ipam="));
    args.push("--ipam=crd".into());
    let metadata = json!({"namespace": "istio-system", "name": "ipam-agent-a", "labels": pod["metadata"]["labels"]});
    lab.api.put(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": pod["spec"]}),
    )?;
    let refusal = "node node-a cannot switch from the mode cluster-pool to crd while it has pods: restore --ipam=cluster-pool";
    assert_eq!(wait_for_findings(&lab, &[refusal])?.0, 1);
    Ok(())
}
