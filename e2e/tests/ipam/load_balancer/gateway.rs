// SPDX-License-Identifier: Apache-2.0
//! An ingress gateway gets its addresses from a pool, and serves a client on the nodes' segment across a failover.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use e2e::harness::ingress::Ingress;
use e2e::topology::Node;
use serde_json::json;

use super::segment::{Segment, mac_of};
use super::{POOLS, policy, pool, wait_for_condition};
use crate::fixture::{MeshLab, wait};

const GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: ingress, namespace: shop}
spec:
  gatewayClassName: istio
  listeners: [{name: http, port: 80, protocol: HTTP}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: ingress, namespace: shop}
spec:
  parentRefs: [{name: ingress}]
  rules: [{backendRefs: [{name: web, port: 80}]}]
";
const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/cilium-l2announce-shop-ingress-istio";

/// The node that holds the Lease has advertised each address, is alone in answering for it, and forwards requests.
fn assert_served(
    lab: &MeshLab,
    segment: &mut Segment,
    addresses: [IpAddr; 2],
    nodes: &[Node],
) -> Result<Node> {
    wait("the holder serves both addresses", || {
        let lease = lab.api.get(LEASE)?;
        let holder = nodes
            .iter()
            .find(|node| lease["spec"]["holderIdentity"] == node.name());
        let holder = *holder.with_context(|| lease.to_string())?;
        let mac = mac_of(&lab.netns(holder.name())?)?;
        for address in addresses {
            segment.wait_for_unsolicited(address, mac)?;
            let request = segment.ask(address)?;
            let report = lab.traffic(
                "external",
                &["get", &SocketAddr::new(address, 80).to_string(), "/"],
            )?;
            let body = report.response.unwrap_or_default();
            ensure!(
                body.contains(r#""pod":"web-"#),
                "{address}: {} {body}",
                report.outcome
            );
            let answers = segment.answers_to(request);
            assert!(answers.len() <= 1, "two nodes answer for {address}");
            ensure!(answers == BTreeSet::from([mac]), "{answers:?}");
        }
        Ok(holder)
    })
}

#[test]
fn a_gateway_serves_a_client_on_the_segment_before_and_after_a_failover() -> Result<()> {
    let times = [
        "--l2-announcements-lease-duration=8s",
        "--l2-announcements-retry-period=500ms",
    ];
    let lab = MeshLab::start_with_l2("cluster-pool", &[], &times, &[], "")?;
    let api = &lab.api;
    let addresses = ["10.77.0.200", "fd77::200"].map(|text| text.parse::<IpAddr>().unwrap());
    let blocks = json!([{"start": addresses[0], "stop": "10.77.0.209"}, {"start": addresses[1], "stop": "fd77::209"}]);
    pool(api, "edge", json!({"blocks": blocks}))?;
    policy(api, "edge", json!({"loadBalancerIPs": true}))?;
    let mut segment = Segment::open(&lab.netns("external")?)?;
    lab.apply(GATEWAY)?;
    let ingress = Ingress::wait(&lab, "shop", "ingress")?;
    assert_eq!(ingress.address, addresses[0]);
    wait_for_condition(
        api,
        &format!("{POOLS}/edge"),
        "cilium.io/IPsAvailable",
        "Unknown noreason 18",
    )?;
    wait("the Gateway lists its address", || {
        let gateway =
            api.get("/apis/gateway.networking.k8s.io/v1/namespaces/shop/gateways/ingress")?;
        ensure!(
            gateway["status"]["addresses"][0]["value"] == "10.77.0.200",
            "{gateway}"
        );
        Ok(())
    })?;
    let holder = assert_served(&lab, &mut segment, addresses, &Node::ALL)?;
    wait("a ztunnel logs the gateway's identity", || {
        let entries = [lab.access_log(Node::A)?, lab.access_log(Node::B)?].concat();
        ensure!(
            entries
                .iter()
                .any(|entry| entry.is_inbound() && entry.is("src.identity", &ingress.identity))
        );
        Ok(())
    })?;

    let load = lab.start_load()?;
    let mut segment = Segment::open(&lab.netns("external")?)?;
    lab.keep_down(&holder.name().replace("node", "ipam-l2"))?;
    assert_served(&lab, &mut segment, addresses, &[holder.other()])?;
    lab.assert_undisturbed(load)
}
