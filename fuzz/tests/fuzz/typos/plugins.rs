// SPDX-License-Identifier: Apache-2.0
//! The property for fail-closed plugins, and for token rules at a gateway: the traffic that the correct resource covers
//! is still covered, or refused.

use std::collections::BTreeSet;

use proto::waypoint::{FailStrategy, PluginReference, PluginType};

use super::*;

const GATEWAY_AND_DATABASE: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge, namespace: shop}
spec:
  gatewayClassName: istio
  listeners: [{name: http, port: 80, protocol: HTTP}, {name: tcp, port: 90, protocol: TCP}]
---
apiVersion: v1
kind: Pod
metadata: {name: edge, namespace: shop, labels: {app: web, tier: front, gateway.networking.k8s.io/gateway-name: edge}}
spec: {nodeName: a, serviceAccountName: edge-istio, containers: [{name: istio-proxy, env: [{name: PROXY_MODE, value: gateway}]}]}
status: {phase: Running, podIP: 10.1.0.3}
---
apiVersion: v1
kind: Service
metadata: {name: db, namespace: shop, labels: {istio.io/use-waypoint: wp}}
spec: {clusterIP: 10.96.0.2, ports: [{name: http, port: 80}, {name: tcp, port: 90}]}
";

/// The ports of each fail-closed plugin, and whether it sees only requests.
fn fail_closed(plugins: &[PluginReference]) -> impl Iterator<Item = (&[u32], bool)> {
    plugins
        .iter()
        .filter(|plugin| plugin.fail_strategy() != FailStrategy::FailOpen)
        .map(|plugin| (&*plugin.ports, plugin.r#type() == PluginType::Http))
}

fn includes(ports: &[u32], port: u32) -> bool {
    ports.is_empty() || ports.contains(&port)
}

/// The traffic that does not pass unchecked.
fn covered(cluster: &[Object], kind: Kind, resource: &Value) -> BTreeSet<String> {
    let resource = cluster::fuzzing::object_or_placeholder(kind, &resource.to_string());
    let resources = translate(cluster, resource.unwrap());

    let mut traffic = BTreeSet::new();
    for update in updates(&resources, ResourceType::Waypoint) {
        let proxy = proto::waypoint::Waypoint::decode(update.body).unwrap();
        if !proxy.token_rules.is_empty() || !proxy.policies.is_empty() {
            traffic.insert(format!("tokens at {}", proxy.name));
        }
        let blocks = proxy.closures.iter();
        let blocks = blocks.map(|block| (&*block.ports, block.requests_only));
        for (ports, requests_only) in blocks.chain(fail_closed(&proxy.plugins)) {
            for port in [80, 90].into_iter().filter(|port| includes(ports, *port)) {
                traffic.insert(format!("requests at {}:{port}", proxy.name));
                if !requests_only {
                    traffic.insert(format!("connections at {}:{port}", proxy.name));
                }
            }
        }
    }
    for update in updates(&resources, ResourceType::WaypointService) {
        let service = proto::waypoint::Service::decode(update.body).unwrap();
        for port in &service.ports {
            let is_tcp = port.protocol() == proto::waypoint::Protocol::Tcp;
            let sees =
                |(ports, requests_only)| includes(ports, port.number) && !(requests_only && is_tcp);
            if fail_closed(&service.plugins).any(sees)
                || format!("{:?}", port.tables).contains("shop/t is not run")
            {
                traffic.insert(format!("{}:{}", service.hostname, port.number));
            }
        }
    }
    traffic
}

fn resource(spec: &Value) -> Value {
    json!({"metadata": {"name": "t", "namespace": "shop"}, "spec": spec})
}

fn assert_stays_covered(kind: Kind, correct: &Value, forms: impl IntoIterator<Item = Value>) {
    let cluster = [objects(CLUSTER), objects(GATEWAY_AND_DATABASE)].concat();
    let expected = covered(&cluster, kind, correct);
    assert!(!expected.is_empty(), "{correct} covers nothing");
    for form in forms {
        let actual = covered(&cluster, kind, &form);
        let lost: Vec<_> = expected.difference(&actual).collect();
        assert!(
            lost.is_empty(),
            "{lost:?}\n is covered by {correct}\n and not by {form}"
        );
    }
}

fn selector() -> Value {
    json!({"selector": {"matchLabels": {"app": "web", "tier": "front"}}})
}

fn random_plugin(rng: &mut StdRng, kind: Kind) -> Value {
    let gateway = |name| json!({"targetRefs": [{"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": name}]});
    let service = json!({"targetRefs": [{"kind": "Service", "name": "db"}]});
    let module = [
        json!([{"url": "oci://registry.example/auth:1"}]),
        json!([{}, {"type": "NETWORK"}, {"type": "NETWORK"}, {"type": "HTTP"}]),
        json!([{}, {"failStrategy": "FAIL_CLOSE"}, {"vmConfig": {"env": [{"name": "A", "value": "b"}]}}]),
    ];
    let module = match merged(rng, &module) {
        module if kind == Kind::WasmPlugin => module,
        module => json!({"wasm": module}),
    };
    let choices = [
        json!([selector(), service, gateway("wp"), gateway("edge")]),
        json!([{}, {"phase": "AUTHN", "priority": 1}]),
        json!([{}, {"match": [{"mode": "CLIENT_AND_SERVER", "ports": [{"number": 80}, {"number": 90}]}]}]),
        json!([module]),
    ];
    resource(&merged(rng, &choices))
}

#[test]
fn a_typo_in_a_plugin_lets_no_traffic_pass_unchecked() {
    for kind in [Kind::WasmPlugin, Kind::TrafficExtension] {
        for seed in 0..24 {
            let correct = random_plugin(&mut StdRng::seed_from_u64(seed), kind);
            assert_stays_covered(kind, &correct, [typos(&correct), nulls(&correct)].concat());
        }
    }
}

/// The resource with these fields in its spec.
fn with_fields(resource: &Value, fields: &Value) -> Value {
    let mut resource = resource.clone();
    let spec = resource["spec"].as_object_mut().unwrap();
    spec.extend(fields.as_object().unwrap().clone());
    resource
}

#[test]
fn an_invalid_scope_of_a_plugin_lets_no_traffic_pass_unchecked() {
    let plugin = resource(&json!({"url": "oci://registry.example/auth:1"}));
    let targeted = json!({"targetRefs": [{"kind": "Service", "name": "web"}]});
    for (scope, invalid) in [
        (targeted, invalid_targets()),
        (selector(), invalid_selectors()),
    ] {
        let forms = invalid.iter().map(|scope| with_fields(&plugin, scope));
        assert_stays_covered(Kind::WasmPlugin, &with_fields(&plugin, &scope), forms);
    }
}

#[test]
fn a_mistake_in_a_request_authentication_for_a_gateway_lets_no_token_pass_unchecked() {
    let rules =
        json!([{"issuer": "https://issuer", "jwks": include_str!("../../../fixtures/jwks.json")}]);
    let correct = with_fields(&resource(&json!({"jwtRules": rules})), &selector());
    let invalid = invalid_selectors();
    let invalid = invalid.iter().map(|scope| with_fields(&correct, scope));
    let forms = invalid.chain(typos(&correct)).chain(nulls(&correct));
    assert_stays_covered(Kind::RequestAuthentication, &correct, forms);
}
