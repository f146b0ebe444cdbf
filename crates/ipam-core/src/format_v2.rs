// SPDX-License-Identifier: Apache-2.0
//! Storage format version 2: what the second release wrote to Cilium's resources and to Services. See
//! `tests/fixtures/v2/README.md`.

use std::net::IpAddr;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::Family;
use crate::load_balancer::{CiliumLoadBalancerIPPool, POOL_CONFLICT};
use crate::resource::{CiliumNode, CiliumPodIPPool, MODE_ANNOTATION};
use crate::service::{Condition, Service};

const MODES: [&str; 3] = ["cluster-pool", "crd", "multi-pool"];

fn read<T: DeserializeOwned>(name: &str) -> T {
    let package = env!("CARGO_MANIFEST_DIR");
    let text = std::fs::read_to_string(format!("{package}/tests/fixtures/v2/{name}.json"));
    serde_json::from_str(&text.unwrap()).unwrap()
}

#[test]
fn a_node_keeps_every_value() {
    for mode in MODES {
        let name = format!("ciliumnode.{mode}");
        let stored: Value = read(&name);
        let node = json!(read::<CiliumNode>(&name));

        assert_eq!(node["spec"], stored["spec"], "{mode}");
        assert_eq!(node["status"], stored["status"], "{mode}");
    }
}

#[test]
fn a_node_names_the_mode_of_its_agent() {
    for mode in MODES {
        let node: CiliumNode = read(&format!("ciliumnode.{mode}"));
        assert_eq!(node.metadata.annotation(MODE_ANNOTATION), Some(mode));
    }
}

#[test]
fn a_node_keeps_its_pools() {
    let pools = read::<CiliumNode>("ciliumnode.multi-pool").spec.ipam.pools;

    assert_eq!(pools.allocated[1].pool, "mars");
    assert_eq!(
        json!(pools.allocated[1].cidrs),
        json!(["10.20.0.0/27", "fd20::/123"])
    );
    assert_eq!(pools.requested[0].pool, "default");
    assert_eq!(pools.requested[0].needed.of(Family::Ipv4), 16);
}

#[test]
fn a_created_pool_keeps_its_ranges() {
    let pool: CiliumPodIPPool = read("ciliumpodippool.default");
    let ipv4 = pool.spec.family(Family::Ipv4).unwrap();
    let ipv6 = pool.spec.family(Family::Ipv6).unwrap();

    assert_eq!(json!(ipv4.cidrs), json!(["10.244.0.0/16"]));
    assert_eq!(ipv4.mask_size, 26);
    assert_eq!(json!(ipv6.cidrs), json!(["fd44::/112"]));
    assert_eq!(ipv6.mask_size, 122);
}

#[test]
fn a_load_balancer_pool_keeps_its_conditions() {
    let pool: CiliumLoadBalancerIPPool = read("ciliumloadbalancerippool.edge");
    let condition = |kind| Condition::find(&pool.status.conditions, kind).unwrap();

    assert_eq!(condition(POOL_CONFLICT).status, "False");
    assert_eq!(condition(POOL_CONFLICT).observed_generation, 1);
    assert_eq!(condition("cilium.io/IPsAvailable").message, "9");
    assert_eq!(condition("cilium.io/IPsUsed").message, "1");
}

#[test]
fn a_service_keeps_its_address() {
    let service: Service = read("service.edge-istio");

    let addresses: Vec<_> = service.ingress_ips().collect();
    assert_eq!(addresses, [IpAddr::from([10, 77, 0, 200])]);
}

#[test]
fn a_service_keeps_the_reason_why_it_lacks_an_address() {
    let service: Service = read("service.edge-istio");

    let condition = Condition::find(&service.status.conditions, "cilium.io/IPAMRequestSatisfied");
    assert_eq!(condition.unwrap().reason, "no_pool");
}
