// SPDX-License-Identifier: Apache-2.0
//! Node IPAM: a Service's addresses follow the nodes' addresses, labels and taints, and its endpoints.

use anyhow::Result;
use serde_json::{Value, json};

use crate::fixture::TestCluster;
use crate::load_balancer::{SERVICES, endpoints, service, wait_for_status};

const SELECTOR: &str = "io.cilium.nodeipam/match-node-labels";
const ALL: &str = "172.30.0.10 172.30.0.11 172.30.0.12";

#[test]
fn a_service_lists_the_addresses_of_its_nodes() -> Result<()> {
    let cluster = TestCluster::start(3)?;
    let api = &cluster.api;
    let flags = ["--ipam=none", "--enable-node-ipam=true"];
    let mut operator = cluster.operator(&flags)?;
    let node = |path: &str, patch: Value| api.merge(&format!("/api/v1/nodes/{path}"), &patch);
    let select = |text: Value| {
        api.merge(
            &format!("{SERVICES}/web"),
            &json!({"metadata": {"annotations": {SELECTOR: text}}}),
        )
    };
    let expect = |expected| wait_for_status(api, "web", expected);
    let class = "io.cilium/node";

    service(api, "classless", json!({}), json!({}))?;
    service(api, "web", json!({}), json!({"loadBalancerClass": class}))?;
    expect(ALL)?;
    wait_for_status(api, "classless", "")?;

    let excluded = |value: Value| json!({"metadata": {"labels": {"node.kubernetes.io/exclude-from-external-load-balancers": value}}});
    node("node-0", excluded(json!("")))?;
    expect("172.30.0.11 172.30.0.12")?;
    node(
        "node-1",
        json!({"spec": {"taints": [{"key": "ToBeDeletedByClusterAutoscaler", "effect": "NoSchedule"}]}}),
    )?;
    expect("172.30.0.12")?;
    node("node-0", excluded(Value::Null))?;
    node("node-1", json!({"spec": {"taints": null}}))?;
    expect(ALL)?;

    node("node-1", json!({"metadata": {"labels": {"zone": "edge"}}}))?;
    select(json!("zone in (edge)"))?;
    expect("172.30.0.11")?;
    select(json!("zone in (edge"))?;
    expect("172.30.0.11 invalid_selector")?;
    select(json!("zone=core"))?;
    expect("no_nodes")?;
    select(Value::Null)?;
    expect(ALL)?;

    let local = json!({"loadBalancerClass": class, "externalTrafficPolicy": "Local"});
    service(api, "local", json!({}), local)?;
    endpoints(api, "local", &[("node-0", true), ("node-1", false)])?;
    wait_for_status(api, "local", "172.30.0.10")?;

    // The order is that of the text, and one external address hides all internal ones.
    for (name, address) in [("node-1", "192.0.2.9"), ("node-2", "192.0.2.10")] {
        let addresses = json!([{"type": "ExternalIP", "address": address}]);
        node(
            &format!("{name}/status"),
            json!({"status": {"addresses": addresses}}),
        )?;
    }
    expect("192.0.2.10 192.0.2.9")?;
    wait_for_status(api, "local", "172.30.0.10")?;
    api.delete("/api/v1/nodes/node-2")?;
    expect("192.0.2.9")?;

    operator.terminate()?;
    operator.restart_with(&[&flags[..], &["--default-lb-service-ipam=nodeipam"]].concat())?;
    wait_for_status(api, "classless", "192.0.2.9")
}
