// SPDX-License-Identifier: Apache-2.0

use serde_json::{Value, json};

use super::*;
use crate::local::LocalConfig;

/// Loads `file` as a local config and checks the `key` section of its dump.
#[track_caller]
fn check(file: &str, key: &str, expected: &Value) {
    let mut store = Store::new(None);
    LocalConfig::parse(file).unwrap().load_into(&mut store);
    let dump = serde_json::to_value(Dump::new(&store)).unwrap();
    assert_eq!(&dump[key], expected);
}

#[test]
fn an_empty_store_has_all_four_keys() {
    let dump = serde_json::to_value(Dump::new(&Store::new(None))).unwrap();
    let expected = json!({"workloads": [], "services": [], "policies": [], "stagedServices": {}});
    assert_eq!(dump, expected);
}

#[test]
fn minimal_workload_omits_defaults() {
    check(
        "workloads: [{uid: u, name: a, namespace: shop, workloadIps: [10.0.0.1], services: {}}]",
        "workloads",
        &json!([{
            "workloadIps": ["10.0.0.1"],
            "protocol": "TCP",
            "networkMode": "Standard",
            "uid": "u",
            "name": "a",
            "namespace": "shop",
            "trustDomain": "cluster.local",
            "serviceAccount": "default",
            "workloadType": "deployment",
            "status": "Healthy",
            "clusterId": "Kubernetes",
            "capacity": 1,
        }]),
    );
}

#[test]
fn all_workload_fields_are_dumped() {
    check(
        "
        workloads:
        - workloadIps: [10.0.0.1, 'fd00::1']
          waypoint: {destination: shop/wp.shop, hboneMtlsPort: 15008}
          networkGateway: {destination: net/10.9.0.1, hboneMtlsPort: 15009}
          protocol: HBONE
          networkMode: HostNetwork
          uid: u
          name: a
          namespace: shop
          trustDomain: td
          serviceAccount: cart
          network: net
          workloadName: a
          workloadType: cronjob
          canonicalName: a
          canonicalRevision: v1
          hostname: a.example.com
          node: n1
          nativeTunnel: true
          applicationTunnel: {protocol: PROXY, port: 15088}
          authorizationPolicies: [shop/p]
          status: Unhealthy
          clusterId: c1
          locality: {region: r, zone: z, subzone: s}
          services: {shop/cart: {80: 8080}}
          capacity: 0
        ",
        "workloads",
        &json!([{
            "workloadIps": ["10.0.0.1", "fd00::1"],
            "waypoint": {"destination": "shop/wp.shop", "hboneMtlsPort": 15008},
            "networkGateway": {"destination": "net/10.9.0.1", "hboneMtlsPort": 15009},
            "protocol": "HBONE",
            "networkMode": "HostNetwork",
            "uid": "u",
            "name": "a",
            "namespace": "shop",
            "trustDomain": "td",
            "serviceAccount": "cart",
            "network": "net",
            "workloadName": "a",
            "workloadType": "cronjob",
            "canonicalName": "a",
            "canonicalRevision": "v1",
            "hostname": "a.example.com",
            "node": "n1",
            "nativeTunnel": true,
            "applicationTunnel": {"protocol": "PROXY", "port": 15088},
            "authorizationPolicies": ["shop/p"],
            "status": "Unhealthy",
            "clusterId": "c1",
            "locality": {"region": "r", "zone": "z", "subzone": "s"},
            "services": ["shop/cart"],
            "capacity": 0,
        }]),
    );
}

#[test]
fn a_service_is_written_with_its_endpoints() {
    check(
        "
        workloads:
        - {uid: u, name: a, namespace: shop, workloadIps: [10.0.0.1], services: {shop/cart: {80: 8080}}}
        services:
        - name: cart
          namespace: shop
          hostname: cart
          vips: [/10.96.0.1, net/10.96.0.1]
          cidrVips: [{network: net, cidr: 10.97.0.0/16}]
          ports: {80: 8080}
          subjectAltNames: ['spiffe://td/ns/a/sa/b']
          waypoint: {destination: net/10.9.0.1, hboneMtlsPort: 15008}
          weightedWaypoints: [{destination: {destination: shop/wp, hboneMtlsPort: 15008}, weight: 2}]
          loadBalancer: {routingPreferences: [Network, Region], mode: Failover, healthPolicy: OnlyHealthy}
          ipFamilies: IPv4
          canonical: true
          visibility: Namespace
        - {name: plain, namespace: shop, hostname: plain, vips: [], ports: {}}
        ",
        "services",
        &json!([
            {
                "name": "cart",
                "namespace": "shop",
                "hostname": "cart",
                "vips": ["/10.96.0.1", "net/10.96.0.1"],
                "cidrVips": [{"network": "net", "cidr": "10.97.0.0/16"}],
                "ports": {"80": 8080},
                "endpoints": {
                    "u": {"workloadUid": "u", "port": {"80": 8080}, "status": "Healthy"},
                },
                "subjectAltNames": ["spiffe://td/ns/a/sa/b"],
                "waypoint": {"destination": "net/10.9.0.1", "hboneMtlsPort": 15008},
                "weightedWaypoints": [{
                    "destination": {"destination": "shop/wp", "hboneMtlsPort": 15008},
                    "weight": 2,
                }],
                "loadBalancer": {
                    "routingPreferences": ["Network", "Region"],
                    "mode": "Failover",
                    "healthPolicy": "OnlyHealthy",
                },
                "ipFamilies": "IPv4",
                "canonical": true,
                "visibility": "Namespace",
            },
            {
                "name": "plain",
                "namespace": "shop",
                "hostname": "plain",
                "vips": [],
                "ports": {},
                "endpoints": {},
                "visibility": "Public",
            },
        ]),
    );
}

#[test]
fn endpoints_of_unknown_services_are_staged() {
    check(
        "workloads: [{uid: u, namespace: shop, workloadIps: [10.0.0.1], services: {shop/cart: {80: 8080}}}]",
        "stagedServices",
        &json!({
            "shop/cart": {
                "u": {"workloadUid": "u", "port": {"80": 8080}, "status": "Healthy"},
            },
        }),
    );
}

#[test]
fn a_policy_is_written_with_its_rules() {
    check(
        "
        policies:
        - name: p
          namespace: shop
          scope: WorkloadSelector
          action: Deny
          dryRun: true
          rules:
          - - - namespaces: [!Exact a, !Prefix b, !Suffix c, !Presence []]
                notServiceAccounts: [{namespace: shop, serviceAccount: web}]
                sourceIps: [10.0.0.0/8]
                destinationPorts: [80]
        ",
        "policies",
        &json!([{
            "name": "p",
            "namespace": "shop",
            "scope": "WorkloadSelector",
            "action": "Deny",
            "rules": [[[{
                "namespaces": [{"Exact": "a"}, {"Prefix": "b"}, {"Suffix": "c"}, {"Presence": []}],
                "notServiceAccounts": [{"namespace": "shop", "serviceAccount": "web"}],
                "sourceIps": ["10.0.0.0/8"],
                "destinationPorts": [80],
            }]]],
            "dryRun": true,
        }]),
    );
}

#[test]
fn unparsable_value_is_marked_in_the_dump() {
    let values = Values::<u16>::from_iter([Ok(80), Err(Unparsable("port 70000".into()))]);
    let dumped = serde_json::to_value(values).unwrap();
    assert_eq!(dumped, json!([80, {"Unparsable": "port 70000"}]));
}

#[test]
fn a_linkerd_sidecar_is_visible_to_readers_of_the_dump() {
    let file =
        "workloads: [{uid: u, name: a, namespace: shop, workloadIps: [10.0.0.1], services: {},
        linkerd: {serverName: a.example, sidecar: true}}]";
    let mut store = Store::new(None);
    LocalConfig::parse(file).unwrap().load_into(&mut store);

    let dump = serde_json::to_value(Dump::new(&store)).unwrap();
    let mesh: api::Mesh = serde_json::from_value(dump).unwrap();
    assert!(mesh.workloads[0].linkerd.as_ref().unwrap().sidecar);
}

#[test]
fn string_matches_are_understood_by_readers_of_the_dump() {
    let cases = [
        (
            StringMatch::Exact("a".into()),
            api::MatchValue::Exact("a".into()),
        ),
        (
            StringMatch::Prefix("a".into()),
            api::MatchValue::Prefix("a".into()),
        ),
        (
            StringMatch::Suffix("a".into()),
            api::MatchValue::Suffix("a".into()),
        ),
        (StringMatch::Presence, api::MatchValue::Presence([])),
    ];
    for (written, expected) in cases {
        let read: api::MatchValue = serde_json::from_value(json!(written)).unwrap();
        assert_eq!(read, expected);
    }
}
