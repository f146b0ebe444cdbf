// SPDX-License-Identifier: Apache-2.0

use time::macros::datetime;

use super::*;
use crate::client::response::Response as _;

fn dump() -> Dump {
    let json = json!({
        "workloads": [
            {
                "uid": "c//Pod/shop/web", "name": "web", "namespace": "shop", "node": "node-a", "protocol": "HBONE",
                "status": "Healthy", "workloadIps": ["10.1.0.5", "fd::5"], "waypoint": {"destination": "shop/wp.shop.svc.cluster.local", "hboneMtlsPort": 15008},
            },
            {"uid": "h", "name": "far", "namespace": "infra", "protocol": "TCP", "workloadIps": [], "hostname": "far.example", "status": "Unhealthy"},
        ],
        "services": {"shop/web": {
            "name": "web", "namespace": "shop", "hostname": "web.shop.svc", "vips": ["/10.96.0.7", "/fd::7"],
            "waypoint": {"destination": "/10.96.0.9"},
            "endpoints": {"a": {"workloadUid": "c//Pod/shop/web"}, "b": {"workloadUid": "h"}, "c": {"workloadUid": "gone"}},
        }, "shop/wp": {"name": "wp", "namespace": "shop", "hostname": "wp.shop.svc.cluster.local", "vips": []}},
        "policies": [{"name": "deny", "namespace": "shop", "action": "Deny", "scope": "Namespace", "rules": []}],
        "certificates": [
            {
                "identity": "spiffe://cluster.local/ns/shop/sa/web", "state": "Available",
                "certChain": [
                    {"serialNumber": "1", "validFrom": "2026-01-01T00:00:00Z", "expirationTime": "2026-01-02T00:00:00Z"},
                    {"serialNumber": "2", "validFrom": "2026-01-01T00:00:00Z", "expirationTime": "2026-01-01T06:00:00Z"},
                ],
                "rootCerts": [{"serialNumber": "3", "validFrom": "2026-01-01T12:00:00Z", "expirationTime": "2036-01-01T00:00:00Z"}],
            },
            {"identity": "spiffe://cluster.local/ns/infra/sa/x", "state": "Unavailable: refused", "certChain": [], "rootCerts": []},
        ],
        "workloadState": {"u1": {
            "info": {"name": "web", "namespace": "shop"}, "state": "Up",
            "connections": {
                "inbound": [{"src": "10.1.0.5:41000", "originalDst": null, "actualDst": "10.1.0.5:8080", "protocol": "HBONE"}],
                "outbound": [{"src": "10.1.0.5:41000", "originalDst": "10.96.0.7:80", "actualDst": "10.2.0.1:15008", "protocol": "HBONE"}],
            },
        }},
    });
    Dump::from_json(&json).unwrap()
}

/// Asserts the table for `dump()`, and that the JSON has one entry per row.
fn check(kind: ResourceKind, namespace: Option<&str>, expected: &str) {
    let mut listing = list(kind, &[dump()], datetime!(2026-01-01 06:00 UTC));
    listing.retain(namespace);
    assert_eq!(listing.table(), expected);
    let lines = expected.lines().count() - 1;
    assert_eq!(listing.json().as_array().unwrap().len(), lines);
}

#[test]
fn each_listing_has_the_columns_of_istioctl() {
    check(
        ResourceKind::Workloads,
        None,
        "NAMESPACE  POD NAME  ADDRESS         NODE    WAYPOINT  PROTOCOL\n\
         infra      far       far.example             None      TCP\n\
         shop       web       10.1.0.5,fd::5  node-a  wp        HBONE\n",
    );
    check(
        ResourceKind::Services,
        None,
        "NAMESPACE  SERVICE NAME  SERVICE VIP      WAYPOINT  ENDPOINTS\n\
         shop       web           10.96.0.7,fd::7  NA        1/3\n\
         shop       wp                             None      0/0\n",
    );
    check(
        ResourceKind::Policies,
        Some("shop"),
        "NAMESPACE  POLICY NAME  ACTION  SCOPE\nshop       deny         Deny    Namespace\n",
    );
    check(
        ResourceKind::Connections,
        None,
        "WORKLOAD  DIRECTION  LOCAL           REMOTE          REMOTE TARGET    PROTOCOL\n\
         web.shop  Inbound    web.shop:8080   web.shop:41000                   HBONE\n\
         web.shop  Outbound   web.shop:41000  10.2.0.1:15008  web.shop.svc:80  HBONE\n",
    );
}

#[test]
fn certificate_validity_includes_not_before_and_excludes_not_after() {
    check(
        ResourceKind::Certificates,
        Some("shop"),
        "CERTIFICATE NAME                       TYPE          STATUS     VALID CERT  SERIAL NUMBER  NOT AFTER             NOT BEFORE\n\
         spiffe://cluster.local/ns/shop/sa/web  Leaf          Available  true        1              2026-01-02T00:00:00Z  2026-01-01T00:00:00Z\n\
         spiffe://cluster.local/ns/shop/sa/web  Intermediate  Available  false       2              2026-01-01T06:00:00Z  2026-01-01T00:00:00Z\n\
         spiffe://cluster.local/ns/shop/sa/web  Root          Available  false       3              2036-01-01T00:00:00Z  2026-01-01T12:00:00Z\n",
    );
    let all = list(
        ResourceKind::Certificates,
        &[dump()],
        datetime!(2026-01-01 06:00 UTC),
    );
    assert!(all.table().contains("Unavailable: refused"));
}

#[test]
fn mesh_state_is_deduplicated_but_certificates_and_connections_are_not() {
    let count = |kind| {
        let two = list(kind, &[dump(), dump()], datetime!(2026-01-01 06:00 UTC));
        two.json().as_array().unwrap().len()
    };
    assert_eq!(
        (
            count(ResourceKind::Workloads),
            count(ResourceKind::Services)
        ),
        (2, 2)
    );
    assert_eq!(
        (
            count(ResourceKind::Certificates),
            count(ResourceKind::Connections)
        ),
        (8, 4)
    );
}

#[test]
fn an_empty_dump_gives_empty_lists() {
    let listing = list(
        ResourceKind::Workloads,
        &[Dump::from_json(&json!({})).unwrap()],
        datetime!(2026-01-01 06:00 UTC),
    );
    assert_eq!(listing.table().lines().count(), 1);
    assert_eq!(listing.json(), json!([]));
}

#[test]
fn serial_numbers_are_hexadecimal_also_beyond_128_bits() {
    assert_eq!(hexadecimal("255"), "ff");
    assert_eq!(
        hexadecimal("340282366920938463463374607431768211456"),
        format!("1{:032x}", 0)
    );
}

#[test]
fn the_json_keeps_what_only_a_newer_ztunnel_knows() {
    let workloads = json!([{"name": "web", "protocol": "QUIC", "waypoint": null, "new": {"a": 1}}]);
    let dump = Dump::from_json(&json!({"workloads": workloads})).unwrap();
    let listing = list(
        ResourceKind::Workloads,
        &[dump],
        datetime!(2026-01-01 06:00 UTC),
    );
    assert_eq!(listing.json(), workloads);
}

#[test]
fn a_pod_is_listed_once_although_its_own_node_knows_more() {
    let dumps = [json!({"uid": "a"}), json!({"uid": "a", "podUid": "1"})]
        .map(|pod| Dump::from_json(&json!({"workloads": [pod]})).unwrap());
    assert_eq!(
        list(
            ResourceKind::Workloads,
            &dumps,
            datetime!(2026-01-01 06:00 UTC)
        )
        .entries
        .len(),
        1
    );
}
