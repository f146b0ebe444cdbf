// SPDX-License-Identifier: Apache-2.0
//! LB IPAM and L2 announcements: pools and their conditions here, ARP and NDP in `announcements`, and traffic through an
//! ingress gateway in `gateway`.

mod announcements;
mod gateway;
mod segment;

use anyhow::{Result, ensure};
use e2e::handle::metrics::Metrics;
use serde_json::{Value, json};

use crate::fixture::{Api, TestCluster, wait};

pub(crate) const SERVICES: &str = "/api/v1/namespaces/default/services";
const POOLS: &str = "/apis/cilium.io/v2/ciliumloadbalancerippools";
const SATISFIED: &str = "cilium.io/IPAMRequestSatisfied";
const IPS: &str = "lbipam.cilium.io/ips";
const SHARING_KEY: &str = "lbipam.cilium.io/sharing-key";

/// Applies a LoadBalancer Service in `default`, with these further fields of `spec`.
pub(crate) fn service(api: &Api, name: &str, annotations: Value, fields: Value) -> Result<()> {
    let mut spec = json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
    spec.as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    let metadata = json!({"namespace": "default", "name": name, "annotations": annotations});
    api.put(&json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}))
}

/// Applies a Service's EndpointSlice, with an endpoint on each node and whether it is ready.
pub(crate) fn endpoints(api: &Api, service: &str, nodes: &[(&str, bool)]) -> Result<()> {
    let endpoint = |(node, ready): &(&str, bool)| json!({"addresses": ["10.244.0.1"], "nodeName": node, "conditions": {"ready": ready}});
    let labels = json!({"kubernetes.io/service-name": service});
    api.put(&json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"namespace": "default", "name": service, "labels": labels},
        "endpoints": Vec::from_iter(nodes.iter().map(endpoint)),
    }))
}

/// Waits until a Service has these addresses, followed by the reasons of its conditions.
pub(crate) fn wait_for_status(api: &Api, name: &str, expected: &str) -> Result<()> {
    wait(&format!("{name} has {expected:?}"), || {
        let status = api.get(&format!("{SERVICES}/{name}"))?["status"].take();
        let each = |list: &Value, field: &str| -> Vec<String> {
            let entries = list.as_array().into_iter().flatten();
            entries
                .map(|entry| entry[field].as_str().unwrap().to_owned())
                .collect()
        };
        let words = [
            each(&status["loadBalancer"]["ingress"], "ip"),
            each(&status["conditions"], "reason"),
        ];
        ensure!(words.concat().join(" ") == expected, "{status}");
        Ok(())
    })
}

/// Waits until the status, reason and message of a condition, separated by spaces, start with `expected`.
fn wait_for_condition(api: &Api, path: &str, kind: &str, expected: &str) -> Result<()> {
    wait(&format!("{path} has {kind}: {expected}"), || {
        let status = api.get(path)?["status"].take();
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        let found = conditions.find(|condition| condition["type"] == kind);
        let text = found.map(|found| {
            ["status", "reason", "message"]
                .map(|field| found[field].as_str().unwrap())
                .join(" ")
        });
        ensure!(
            text.is_some_and(|text| text.starts_with(expected)),
            "{status}"
        );
        Ok(())
    })
}

fn pool(api: &Api, name: &str, spec: Value) -> Result<()> {
    api.put(&json!({"apiVersion": "cilium.io/v2", "kind": "CiliumLoadBalancerIPPool", "metadata": {"name": name}, "spec": spec}))
}

fn policy(api: &Api, name: &str, spec: Value) -> Result<()> {
    let kind = "CiliumL2AnnouncementPolicy";
    api.put(&json!({"apiVersion": "cilium.io/v2alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec}))
}

#[test]
fn pools_give_addresses_and_report_conflicts_exhaustion_and_errors() -> Result<()> {
    let cluster = TestCluster::start(0)?;
    let api = &cluster.api;
    let mut operator = cluster.operator(&["--ipam=none", "--enable-l2-announcements=true"])?;
    let plain = |name| service(api, name, json!({}), json!({}));
    let condition = |pool: &str, kind, expected: &str| {
        wait_for_condition(api, &format!("{POOLS}/{pool}"), kind, expected)
    };
    let available = |count: u8| {
        condition(
            "main",
            "cilium.io/IPsAvailable",
            &format!("Unknown noreason {count}"),
        )
    };
    let range = json!([{"start": "172.30.0.200", "stop": "172.30.0.202"}]);

    pool(api, "main", json!({"blocks": range}))?;
    available(3)?;
    service(
        api,
        "foreign",
        json!({}),
        json!({"loadBalancerClass": "example.com/other"}),
    )?;
    let class = json!({"loadBalancerClass": "io.cilium/l2-announcer"});
    service(api, "web", json!({SHARING_KEY: "k"}), class)?;
    wait_for_status(api, "web", "172.30.0.200 satisfied")?;
    available(2)?;
    service(
        api,
        "dns",
        json!({SHARING_KEY: "k"}),
        json!({"ports": [{"port": 53}]}),
    )?;
    wait_for_status(api, "dns", "172.30.0.200 satisfied")?;
    service(
        api,
        "clash",
        json!({SHARING_KEY: "k", IPS: "172.30.0.200"}),
        json!({}),
    )?;
    let clash = "False already_allocated_incompatible_service The IP '172.30.0.200' is already allocated to an incompatible service. Reason: same port";
    wait_for_condition(api, &format!("{SERVICES}/clash"), SATISFIED, clash)?;

    // Its name sorts first, and it may be created in the same second.
    pool(
        api,
        "extra",
        json!({"blocks": [{"cidr": "172.30.0.200/29"}]}),
    )?;
    condition(
        "extra",
        "cilium.io/PoolConflict",
        "True cidr_overlap Pool conflicts since range '172.30.0.200 - 172.30.0.207'",
    )?;
    condition("main", "cilium.io/PoolConflict", "False resolved")?;
    pool(api, "main", json!({"blocks": range, "disabled": true}))?;
    wait_for_status(api, "clash", "no_pool")?;
    plain("a")?;
    wait_for_status(api, "a", "no_pool")?;

    // A restart writes nothing, even though the addresses are from a disabled pool.
    let versions = || -> Result<Vec<Value>> {
        let version = |name| {
            Ok(api.get(&format!("{SERVICES}/{name}"))?["metadata"]["resourceVersion"].take())
        };
        ["web", "dns", "clash", "a", "foreign"]
            .into_iter()
            .map(version)
            .collect()
    };
    let before = versions()?;
    operator.terminate()?;
    service(
        api,
        "b",
        json!({}),
        json!({"loadBalancerIP": "172.30.0.202"}),
    )?;
    operator.restart()?;
    wait_for_status(api, "b", "no_pool")?;
    assert_eq!(versions()?, before);

    pool(api, "main", json!({"blocks": range}))?;
    wait_for_status(api, "a", "172.30.0.201 satisfied")?;
    wait_for_status(api, "b", "172.30.0.202 satisfied")?;
    plain("c")?;
    wait_for_status(api, "c", "out_of_ips")?;
    available(0)?;
    let metrics = Metrics::parse(&operator.metrics()?);
    let gauge = |name, labels| metrics.sum(&format!("cilium_operator_lbipam_{name}"), labels);
    assert_eq!(
        ["ips_used", "ips_available"].map(|name| gauge(name, &[("pool", "main")])),
        [3.0, 0.0]
    );
    let totals = [
        "conflicting_pools",
        "services_matching",
        "services_unsatisfied",
    ];
    assert_eq!(totals.map(|name| gauge(name, &[])), [1.0, 6.0, 2.0]);

    api.merge(
        &format!("{SERVICES}/a"),
        &json!({"spec": {"type": "NodePort"}}),
    )?;
    wait_for_status(api, "a", "")?;
    wait_for_status(api, "c", "172.30.0.201 satisfied")?;
    pool(
        api,
        "extra",
        json!({"blocks": [{"cidr": "172.30.0.208/29"}], "serviceSelector": {"matchLabel": {"a": "b"}}}),
    )?;
    condition(
        "extra",
        "culvert.io/InvalidPool",
        "True invalid spec.serviceSelector.matchLabel",
    )?;
    condition("extra", "cilium.io/PoolConflict", "False resolved")?;

    for name in ["extra", "main"] {
        api.delete(&format!("{POOLS}/{name}"))?;
    }
    for name in ["web", "dns", "clash", "b", "c", "foreign"] {
        wait_for_status(api, name, "")?;
    }
    Ok(())
}

#[test]
fn the_address_of_a_node_is_skipped() -> Result<()> {
    let cluster = TestCluster::start(1)?;
    let api = &cluster.api;
    let _operator = cluster.operator(&["--ipam=none"])?;
    pool(
        api,
        "main",
        json!({"blocks": [{"start": "172.30.0.10", "stop": "172.30.0.11"}]}),
    )?;
    service(api, "any", json!({}), json!({}))?;
    service(api, "same", json!({IPS: "172.30.0.10"}), json!({}))?;
    wait_for_status(api, "any", "172.30.0.11 satisfied")?;
    wait_for_status(api, "same", "node_address")?;
    wait_for_condition(
        api,
        &format!("{POOLS}/main"),
        "culvert.io/NodeOverlap",
        "True node_address",
    )
}
