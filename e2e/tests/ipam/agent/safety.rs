// SPDX-License-Identifier: Apache-2.0
//! No address gets a second owner through an outage, a lost write, a lost journal or a deleted CiliumNode.

use std::net::IpAddr;

use anyhow::{Result, ensure};
use ipnet::IpNet;
use serde_json::{Value, json};

use super::{
    FAST_UPDATES, NODE, assign, cilium_node_path, exhaust, lose_state, post, release, running_pod,
    wait_for_field,
};
use crate::fixture::{TestCluster, wait};

const KEEP_BLOCKS: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: keep-blocks}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [cilium.io], apiVersions: [v2], operations: [UPDATE], resources: [ciliumnodes]}]
  validations: [{expression: 'size(object.spec.ipam.pools.allocated[0].cidrs) == 2'}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: keep-blocks}
spec: {policyName: keep-blocks, validationActions: [Deny]}
";

fn pools(entries: &[(&str, &[&str])]) -> Value {
    entries
        .iter()
        .map(|(pool, cidrs)| json!({"pool": pool, "cidrs": cidrs}))
        .collect()
}

#[test]
fn a_block_whose_release_may_have_been_written_is_never_used_again() -> Result<()> {
    let cluster = TestCluster::start(1)?;
    let node = &cluster.nodes[0];
    let (kept, spare) = ("10.10.0.0/29", "10.10.1.0/29");
    let mut agent = cluster.agent(
        0,
        &[
            "--ipam=multi-pool",
            "--ipam-multi-pool-pre-allocation=default=1",
            FAST_UPDATES,
        ],
    )?;
    assign(
        &cluster,
        json!({"pools": {"allocated": pools(&[("default", &[kept])])}}),
    )?;
    agent.wait_ready()?;
    let mut ips = exhaust(node);
    assign(
        &cluster,
        json!({"pools": {"allocated": pools(&[("default", &[kept, spare])])}}),
    )?;
    wait("the second block is in use", || {
        ips.extend(exhaust(node));
        ensure!(ips.len() == 10, "{ips:?}");
        Ok(())
    })?;
    // The agent cannot distinguish a refused write from one whose response was lost.
    cluster.api.apply(KEEP_BLOCKS)?;
    wait("no block can be removed", || {
        let removal =
            json!({"spec": {"ipam": {"pools": {"allocated": pools(&[("default", &[kept])])}}}});
        let result = cluster
            .api
            .merge(&format!("{}?dryRun=All", cilium_node_path()), &removal);
        ensure!(result.is_err_and(|error| format!("{error:#}").contains("keep-blocks")));
        Ok(())
    })?;
    release(node, ips)?;
    agent.wait_for_log("releasing an unused block")?;

    cluster.fault_proxy().block();
    agent.restart()?;
    agent.wait_ready()?;
    let free = exhaust(node);
    let kept_block: IpNet = kept.parse()?;
    assert!(
        free.len() == 4 && free.iter().all(|ip| kept_block.contains(ip)),
        "{free:?}"
    );
    cluster.api.delete(
        "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings/keep-blocks",
    )?;
    cluster.fault_proxy().open();
    wait_for_field(
        &cluster,
        "/spec/ipam/pools/allocated",
        &pools(&[("default", &[kept])]),
    )
}

#[test]
fn an_outage_stops_only_the_pods_that_the_agent_does_not_know() -> Result<()> {
    let cluster = TestCluster::start(1)?;
    let node = &cluster.nodes[0];
    cluster.api.pod(
        "shop",
        "known",
        NODE,
        &json!({"annotations": {"ipam.cilium.io/ip-pool": "mars"}}),
    )?;
    let uid = cluster.api.get("/api/v1/namespaces/shop/pods/known")?["metadata"]["uid"].take();
    let mut agent = cluster.agent(
        0,
        &[
            "--ipam=multi-pool",
            "--ipam-multi-pool-pre-allocation=default=4,mars=4",
        ],
    )?;
    assign(
        &cluster,
        json!({"pools": {"allocated": pools(&[("default", &["10.10.0.0/27"]), ("mars", &["10.20.0.0/27"])])}}),
    )?;
    agent.wait_ready()?;
    let add = |pod: &str, uid: &Value| {
        let key = json!({"network": "n", "container-id": pod, "interface": "eth0"});
        post(
            node,
            "/v1/attachments/add",
            "",
            &json!({"key": key, "owner": format!("shop/{pod}"), "pod-uid": uid}),
        )
    };
    let assert_not_found =
        |response: Value| assert!(response.to_string().contains("not found"), "{response}");
    assert_not_found(add("known", &json!("of-an-earlier-pod"))?);
    assert_not_found(add("missing", &json!(""))?);
    // No watch has to deliver it first.
    cluster.api.pod("shop", "new", NODE, &json!({}))?;
    let pod = node.add("shop", "new")?;

    // The watches may not have listed yet when an outage begins.
    wait("the known pod gets its address during an outage", || {
        cluster.fault_proxy().block();
        let response = add("known", &uid)?;
        if response["addresses"][0]["pool"] != "mars" {
            cluster.fault_proxy().open();
            anyhow::bail!("{response}");
        }
        Ok(())
    })?;
    cluster.api.pod("shop", "unseen", NODE, &json!({}))?;
    assert_not_found(add("unseen", &json!(""))?);
    node.del(&pod)?;
    let before = node.allocations()?;
    assert_eq!(before.len(), 3, "{before:?}");

    agent.restart()?;
    agent.wait_ready()?;
    assert!(node.allocations()?.keys().eq(before.keys()));
    assert_eq!(add("known", &uid)?["addresses"][0]["pool"], "mars");
    assert!(
        add("unseen", &json!(""))?
            .to_string()
            .contains("has not synced all pod IP pools yet")
    );
    let wait_for_state = |state: &str| {
        wait(&format!("the API server's state is {state}"), || {
            let health = node.rest("GET", "/v1/healthz")?.1;
            ensure!(health["kubernetes"]["state"] == state, "{health}");
            Ok(())
        })
    };
    wait_for_state("Warning")?;
    cluster.fault_proxy().open();
    wait_for_state("Ok")?;
    assert_eq!(
        add("unseen", &json!(""))?["addresses"][0]["pool"],
        "default"
    );
    Ok(())
}

#[test]
fn without_its_journal_the_agent_waits_for_the_pods_and_keeps_their_addresses() -> Result<()> {
    let cluster = TestCluster::start(1)?;
    let node = &cluster.nodes[0];
    let mut agent = cluster.agent(0, &["--ipam=cluster-pool"])?;
    assign(&cluster, json!({"podCIDRs": ["10.5.0.0/29"]}))?;
    agent.wait_ready()?;
    // The kernel does not show these pods, as after a reboot or behind a bridge.
    let ips: Vec<IpAddr> = exhaust(node).into_iter().collect();
    for (index, ip) in ips.iter().enumerate() {
        running_pod(&cluster, &format!("pod-{index}"), *ip)?;
    }
    wait_for_field(
        &cluster,
        "/metadata/annotations/culvert.io~1ipam-mode",
        &json!("cluster-pool"),
    )?;
    agent.restart_with(&["--ipam=multi-pool"])?;
    agent.wait_for_log("waiting for the operator to migrate this node")?;
    assert!(node.add("shop", "early").is_err());

    lose_state(&cluster, &mut agent)?;
    cluster.fault_proxy().block();
    agent.restart_with(&["--ipam=cluster-pool"])?;
    agent.wait_for_log("waiting for Node node-0")?;
    assert!(!node.socket().exists());
    cluster.fault_proxy().open();
    agent.wait_ready()?;
    assert_eq!((ips.len(), exhaust(node).len()), (4, 0));
    assert_eq!(
        node.allocations()?[&ips[3].to_string()],
        "shop/pod-3 [restored]"
    );

    let restarted = wait("a pod's new sandbox gets an address", || {
        node.add("shop", "pod-0")
    })?;
    assert_eq!(restarted.addresses(), [ips[0]]);
    cluster
        .api
        .delete("/api/v1/namespaces/shop/pods/pod-1?gracePeriodSeconds=0")?;
    assert_eq!(
        wait("the deleted pod's address is free", || node
            .add("shop", "next"))?
        .addresses(),
        [ips[1]]
    );
    Ok(())
}

#[test]
fn an_agent_that_restarts_before_the_migration_waits_for_its_operator() -> Result<()> {
    let cluster = TestCluster::start(1)?;
    let node = &cluster.nodes[0];
    let mut agent = cluster.agent(0, &["--ipam=cluster-pool"])?;
    assign(&cluster, json!({"podCIDRs": ["10.5.0.0/28"]}))?;
    agent.wait_ready()?;
    cluster.api.pod("shop", "old", NODE, &json!({}))?;
    let old = node.add("shop", "old")?;

    agent.restart_with(&["--ipam=multi-pool"])?;
    agent.wait_for_log("waiting for the operator to migrate this node")?;
    put_default_pool(&cluster, "10.5.0.0/16", 28)?;
    let _operator = cluster.operator(&[
        "--ipam=multi-pool",
        "--enable-cluster-pool-to-multi-pool-migration=true",
    ])?;
    agent.wait_ready()?;
    let owners = node.allocations()?;
    let address = old.addresses()[0].to_string();
    let owner = owners.iter().find(|(key, _)| key.ends_with(&address));
    assert_eq!(
        owner.map(|(_, owner)| owner.as_str()),
        Some("shop/old [restored]"),
        "{owners:?}"
    );
    Ok(())
}

#[test]
fn an_add_that_needs_a_new_block_waits_for_it() -> Result<()> {
    let cluster = TestCluster::start(1)?;
    put_default_pool(&cluster, "10.5.0.0/24", 32)?;
    let _operator = cluster.operator(&["--ipam=multi-pool"])?;
    let agent = cluster.agent(
        0,
        &[
            "--ipam=multi-pool",
            "--ipam-multi-pool-pre-allocation=default=0",
        ],
    )?;
    agent.wait_ready()?;
    for name in ["first", "second", "third"] {
        cluster.api.pod("shop", name, NODE, &json!({}))?;
        assert_eq!(cluster.nodes[0].add("shop", name)?.addresses().len(), 1);
    }
    Ok(())
}

fn put_default_pool(cluster: &TestCluster, cidr: &str, mask_size: u8) -> Result<()> {
    cluster.api.put(&json!({
        "apiVersion": "cilium.io/v2alpha1", "kind": "CiliumPodIPPool", "metadata": {"name": "default"},
        "spec": {"ipv4": {"cidrs": [cidr], "maskSize": mask_size}},
    }))
}

#[test]
fn a_deleted_cilium_node_returns_with_its_range_which_waits_for_the_operator() -> Result<()> {
    let cluster = TestCluster::start(1)?;
    let node = &cluster.nodes[0];
    let agent = cluster.agent(0, &["--ipam=cluster-pool"])?;
    assign(&cluster, json!({"podCIDRs": ["10.5.7.0/24"]}))?;
    agent.wait_ready()?;
    let first = node.add("shop", "first")?;
    cluster.api.delete(&cilium_node_path())?;
    wait_for_field(
        &cluster,
        "/metadata/annotations/culvert.io~1ipam-reclaim",
        &json!("sent"),
    )?;
    wait_for_field(&cluster, "/spec/ipam/podCIDRs", &json!(["10.5.7.0/24"]))?;
    assert!(exhaust(node).is_empty());
    let mut operator = cluster.operator(&[
        "--ipam=cluster-pool",
        "--cluster-pool-ipv4-cidr=10.5.0.0/16",
    ])?;
    let second = wait("the range is confirmed", || node.add("shop", "second"))?;
    assert!(
        "10.5.7.0/24"
            .parse::<IpNet>()?
            .contains(&second.addresses()[0])
    );
    operator.kill()?;

    // Another range is not used until the node is drained.
    assign(&cluster, json!({"podCIDRs": ["10.5.8.0/24"]}))?;
    agent.wait_for_log("the node's pod CIDR has changed from 10.5.7.0/24 to 10.5.8.0/24")?;
    let error = node.add("shop", "third").unwrap_err().to_string();
    assert!(error.contains("drain the node"), "{error}");
    node.del(&first)?;
    node.del(&second)?;
    wait("the new range is used", || node.add("shop", "third"))?;
    assert!(
        node.allocations()?
            .keys()
            .all(|ip| ip.starts_with("10.5.8."))
    );
    Ok(())
}

#[test]
fn a_node_moves_from_a_removed_cidr_to_a_block_outside_the_service_range() -> Result<()> {
    let cluster = TestCluster::start(1)?;
    let node = &cluster.nodes[0];
    let set_cidr = |cidr: &str| put_default_pool(&cluster, cidr, 27);
    set_cidr("10.30.0.0/16")?;
    let _operator = cluster.operator(&["--ipam=multi-pool"])?;
    let agent = cluster.agent(0, &["--ipam=multi-pool", FAST_UPDATES])?;
    agent.wait_ready()?;
    for name in ["old", "new"] {
        cluster.api.pod("shop", name, NODE, &json!({}))?;
    }
    let old = node.add("shop", "old")?;

    // The Service range is 10.96.0.0/16.
    set_cidr("10.96.0.0/15")?;
    let blocks = "/spec/ipam/pools/allocated/0/cidrs";
    wait_for_field(&cluster, blocks, &json!(["10.30.0.0/27", "10.97.0.0/27"]))?;
    let new = wait("the replacement is used", || node.add("shop", "new"))?;
    assert!(
        "10.97.0.0/27"
            .parse::<IpNet>()?
            .contains(&new.addresses()[0])
    );

    // The router address leaves the block too.
    node.del(&old)?;
    node.del(&new)?;
    wait_for_field(&cluster, blocks, &json!(["10.97.0.0/27"]))?;
    wait_for_field(&cluster, "/status/ipam/operator-status/error", &Value::Null)
}
