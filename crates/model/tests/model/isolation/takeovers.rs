// SPDX-License-Identifier: Apache-2.0
//! An object that takes another namespace's host, address or provider has a finding, and so has the object that loses it.

use model::finding::Code;

use super::Cluster;

/// `name` is `namespace/name`. A lower `age` is older.
fn object(api_version: &str, kind: &str, name: &str, age: u8, spec: &str) -> String {
    let (namespace, name) = name.split_once('/').expect("namespace/name");
    format!(
        "---\n{{apiVersion: {api_version}, kind: {kind}, spec: {{{spec}}},
          metadata: {{namespace: {namespace}, name: {name}, creationTimestamp: '202{age}-01-01T00:00:00Z'}}}}\n"
    )
}

fn istio(kind: &str, name: &str, age: u8, spec: &str) -> String {
    object("networking.istio.io/v1", kind, name, age, spec)
}

fn gateway_api(kind: &str, name: &str, spec: &str) -> String {
    object("gateway.networking.k8s.io/v1", kind, name, 1, spec)
}

fn entry(name: &str, age: u8, spec: &str) -> String {
    let spec =
        format!("ports: [{{name: http, number: 80, protocol: HTTP}}], resolution: DNS, {spec}");
    istio("ServiceEntry", name, age, &spec)
}

fn takeovers(manifests: &[&str]) -> Vec<String> {
    let findings = Cluster::of(&manifests.concat()).index.findings();
    let all = findings.iter().flat_map(|(object, findings)| {
        let own = findings
            .iter()
            .filter(|finding| finding.code == Code::TakenOver);
        own.map(move |finding| format!("{object}: {finding}"))
    });
    let mut all = Vec::from_iter(all);
    all.sort();
    all
}

#[test]
fn an_older_entry_takes_an_address_only_if_entries_are_public() {
    let older = entry("shop/old", 1, "hosts: [a.example], addresses: [192.0.2.9]");
    let machine = istio("WorkloadEntry", "bank/vm", 2, "address: 192.0.2.9");
    assert_eq!(takeovers(&[&older, &machine]), [""; 0]);
    assert_eq!(
        takeovers(&[&older, &machine, super::PUBLIC_ENTRIES]),
        [
            "ServiceEntry shop/old: spec.addresses: has the address 192.0.2.9, which WorkloadEntry bank/vm declares too",
            "WorkloadEntry bank/vm: spec.address: loses the address 192.0.2.9 to ServiceEntry shop/old",
        ]
    );
}

#[test]
fn a_tenants_entry_takes_an_authorizer_that_names_no_namespace() {
    let config = |service: &str| {
        format!(
            "---\n{{apiVersion: v1, kind: ConfigMap, metadata: {{namespace: istio-system, name: istio}},
              data: {{mesh: 'extensionProviders: [{{name: login, envoyExtAuthzHttp: {{service: {service}, port: 80}}}}]'}}}}\n"
        )
    };
    let tenants = entry("shop/login", 1, "hosts: [login.example]");
    assert_eq!(
        takeovers(&[&config("login.example"), &tenants]),
        [
            "ConfigMap istio-system/istio: data.mesh.extensionProviders: loses the calls to the provider \"login\" at login.example to ServiceEntry shop/login",
            "ServiceEntry shop/login: spec.hosts: has the calls to the provider \"login\" at login.example, which ConfigMap istio-system/istio declares too",
        ]
    );

    let operators = entry("istio-system/login", 2, "hosts: [login.example]");
    assert_eq!(
        takeovers(&[&config("login.example"), &tenants, &operators]),
        [""; 0]
    );
    assert_eq!(
        takeovers(&[&config("shop/login.example"), &tenants]),
        [""; 0]
    );
}

#[test]
fn a_listener_set_takes_the_host_of_a_route_at_a_wildcard() {
    let gateway = gateway_api(
        "Gateway",
        "edge/shared",
        "gatewayClassName: istio, allowedListeners: {namespaces: {from: All}},
         listeners: [{name: all, port: 80, protocol: HTTP, hostname: '*.example', allowedRoutes: {namespaces: {from: All}}}]",
    );
    let route = gateway_api(
        "HTTPRoute",
        "bank/site",
        "parentRefs: [{namespace: edge, name: shared}], hostnames: [bank.example]",
    );
    let set = |name: &str, host: &str| {
        let spec = format!(
            "parentRef: {{namespace: edge, name: shared}}, listeners: [{{name: own, port: 80, protocol: HTTP, hostname: {host}}}]"
        );
        gateway_api("ListenerSet", name, &spec)
    };
    assert_eq!(
        takeovers(&[&gateway, &route, &set("shop/set", "bank.example")]),
        [
            "HTTPRoute bank/site: spec.hostnames: loses the host bank.example on port 80 of edge/shared to ListenerSet shop/set",
            "ListenerSet shop/set: spec.listeners[0].hostname: has the host bank.example on port 80 of edge/shared, which HTTPRoute bank/site declares too",
        ]
    );

    for harmless in [
        set("shop/set", "shop.example"),
        set("bank/set", "bank.example"),
    ] {
        assert_eq!(
            takeovers(&[&gateway, &route, &harmless]),
            [""; 0],
            "{harmless}"
        );
    }
}

#[test]
fn an_older_istio_gateway_takes_the_host_of_a_virtual_service() {
    let pod = "---
{apiVersion: v1, kind: Pod, metadata: {namespace: istio-system, name: edge, labels: {istio: edge}},
 spec: {containers: [{name: istio-proxy, env: [{name: PROXY_MODE, value: gateway}]}]}}\n";
    let gateway = |name: &str, age, host: &str| {
        let spec = format!(
            "selector: {{istio: edge}}, servers: [{{port: {{name: a, number: 80, protocol: HTTP}}, hosts: ['{host}']}}]"
        );
        istio("Gateway", name, age, &spec)
    };
    let site = istio(
        "VirtualService",
        "bank/site",
        3,
        "hosts: [bank.example], gateways: [istio-system/public], http: [{directResponse: {status: 200}}]",
    );
    let owner = gateway("shop/old", 2, "./bank.example");
    let unrelated = gateway("istio-system/public", 1, "other.example");
    assert_eq!(takeovers(&[pod, &unrelated, &site, &owner]), [""; 0]);

    let public = gateway("istio-system/public", 1, "*");

    let found = takeovers(&[
        pod,
        &public,
        &site,
        &gateway("shop/old", 2, "./bank.example"),
    ]);
    let [winner, loser] = &found[..] else {
        panic!("{found:?}");
    };
    assert!(
        winner.contains("shop/old: spec.servers: has the host bank.example on port 80"),
        "{winner}"
    );
    assert!(
        loser.starts_with("VirtualService bank/site: spec.hosts: loses"),
        "{loser}"
    );

    assert_eq!(
        takeovers(&[
            pod,
            &public,
            &site,
            &gateway("shop/old", 2, "./shop.example")
        ]),
        [""; 0]
    );
}
