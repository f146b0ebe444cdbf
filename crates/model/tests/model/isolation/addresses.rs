// SPDX-License-Identifier: Apache-2.0
//! No namespace takes the generated address of another, or all the addresses that are allocated.

use kinds::Kind;
use model::VipRanges;
use serde_json::{Value, json};

use super::{Cluster, index_allocating, index_with, key};

#[test]
fn a_newer_service_with_the_same_hash_takes_no_generated_address() {
    let federated = |namespace: &str, name: &str, year: u32| {
        json!({
            "apiVersion": "v1", "kind": "Service", "spec": {"ports": [{"port": 80}]},
            "metadata": {
                "namespace": namespace, "name": name, "labels": {"mirror.linkerd.io/federated": "member"},
                "creationTimestamp": format!("{year}-01-01T00:00:00Z"),
            },
        })
    };
    let objects = [
        federated("shop", "pay", 2025),
        federated("acme", "s26267804", 2026),
    ];
    let store = Cluster::new(index_with(|_| {}).with_multi_cluster(true), &objects).store();

    let owner = |last| {
        let service = store.service_by_vip("", [241, 13, 173, last].into(), Some("shop"));
        service.expect("a generated service").namespace.to_string()
    };
    assert_eq!([125, 126].map(owner), ["shop", "acme"]);
}

/// With 1,023 IPv4 addresses to allocate.
fn allocating(objects: &[Value]) -> Cluster {
    let ranges = VipRanges {
        v4: "240.240.0.0/22".parse().expect("a range"),
        v6: "2001:2::/48".parse().expect("a range"),
    };
    Cluster::new(index_allocating(Some(ranges), |_| {}), objects)
}

fn entry(namespace: &str, name: &str, hosts: usize, addresses: &[String]) -> Value {
    let hosts = Vec::from_iter((0..hosts).map(|n| format!("h{n}.{name}.example")));
    json!({
        "apiVersion": "networking.istio.io/v1", "kind": "ServiceEntry",
        "metadata": {"namespace": namespace, "name": name},
        "spec": {"hosts": hosts, "addresses": addresses, "resolution": "DNS", "ports": [{"name": "tcp", "number": 5432, "protocol": "TCP"}]},
    })
}

fn allocated(cluster: &Cluster, name: &str) -> usize {
    let addresses = cluster.index.allocation(&key(Kind::ServiceEntry, name));
    addresses.map_or(0, <[_]>::len)
}

#[test]
fn a_namespace_with_many_hosts_leaves_addresses_for_another() {
    let mut cluster = allocating(&Vec::from_iter(
        (0..4).map(|n| entry("acme", &format!("e{n}"), 256, &[])),
    ));
    cluster.apply(&[entry("shop", "db", 10, &[])]);

    assert_eq!(allocated(&cluster, "shop/db"), 2 * 10);
    assert!(
        cluster
            .findings(Kind::ServiceEntry, "acme/e3")
            .contains("no address left")
    );
}

#[test]
fn a_namespace_cannot_list_the_whole_range() {
    let listing = |n: usize| {
        let addresses =
            (n * 64..(n + 1) * 64).map(|at| format!("240.240.{}.{}", at / 256, at % 256));
        entry("acme", &format!("e{n:02}"), 1, &Vec::from_iter(addresses))
    };
    let objects = Vec::from_iter((0..16).map(listing));
    let mut cluster = allocating(&objects);
    assert!(cluster.resources == allocating(&Vec::from_iter(objects.into_iter().rev())).resources);
    cluster.apply(&[entry("shop", "db", 1, &[])]);

    assert_eq!(allocated(&cluster, "shop/db"), 2);
    assert_eq!(
        ["acme/e00", "acme/e01"].map(|name| allocated(&cluster, name)),
        [0, 2]
    );
    assert!(
        cluster
            .findings(Kind::ServiceEntry, "acme/e01")
            .contains("may list 64 addresses")
    );

    cluster.delete(Kind::ServiceEntry, "acme/e00");
    assert_eq!(allocated(&cluster, "acme/e01"), 0);
    assert_eq!(cluster.findings(Kind::ServiceEntry, "acme/e01"), "");
}
