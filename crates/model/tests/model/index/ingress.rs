// SPDX-License-Identifier: Apache-2.0
//! Findings and defaults of ingress gateways.

use kinds::{Kind, ObjectKey};
use model::index::Index;
use model::output::xds::{ResourceType, describe};
use proto::waypoint as wire;
use serde_json::{Value, json};

use super::{apply, index};

const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";

/// `name` is `NAMESPACE/NAME`.
fn object(version: &str, kind: &str, name: &str, spec: Value) -> Value {
    let (namespace, name) = name.split_once('/').expect("a namespace");
    let mut object = json!({"apiVersion": version, "kind": kind, "metadata": {"namespace": namespace, "name": name}});
    object[if ["Secret", "ConfigMap"].contains(&kind) {
        "data"
    } else {
        "spec"
    }] = spec;
    object
}

fn gateway(listeners: Value) -> Value {
    let mut gateway = object(
        GATEWAY_API,
        "Gateway",
        "shop/edge",
        json!({"gatewayClassName": "istio"}),
    );
    gateway["spec"]["listeners"] = listeners;
    gateway["status"] = json!({"addresses": [{"value": "192.0.2.1"}]});
    gateway
}

fn http_gateway() -> Value {
    gateway(json!([{"name": "http", "port": 80, "protocol": "HTTP"}]))
}

fn route(name: &str, parent: &Value) -> Value {
    object(
        GATEWAY_API,
        "HTTPRoute",
        name,
        json!({"parentRefs": [parent], "rules": [{}]}),
    )
}

/// Its certificate is X.509 version 1, with the common name `shop.com`.
fn secret(name: &str, [chain, key]: [&str; 2]) -> Value {
    let mut secret = object("v1", "Secret", name, json!({}));
    secret["stringData"] = json!({
        chain: include_str!("../../support/version1.crt"), key: include_str!("../../support/version1.key"),
    });
    secret
}

fn pod(name: &str, mode: &str) -> Value {
    let container = json!({"name": "proxy", "env": [{"name": "PROXY_MODE", "value": mode}]});
    let mut pod = object("v1", "Pod", name, json!({"containers": [container]}));
    pod["metadata"]["labels"] = json!({"app": "edge"});
    pod
}

fn findings(index: &Index) -> Vec<String> {
    let findings = index.findings().into_iter();
    let lines = findings.flat_map(|(object, problems)| {
        let problems = problems.into_iter();
        problems.map(move |problem| format!("{}: {problem}", object.name))
    });
    let mut lines: Vec<_> = lines.collect();
    lines.sort();
    lines
}

#[test]
fn a_missing_parent_is_a_finding_and_gets_no_status() {
    let set = json!({"parentRef": {"name": "gone"}, "listeners": [{"name": "a", "port": 81, "protocol": "HTTP"}]});
    let manifests = [
        http_gateway(),
        route("shop/attached", &json!({"name": "edge"})),
        route("bank/a", &json!({"name": "edge"})),
        route("shop/b", &json!({"name": "egde"})),
        route("shop/c", &json!({"kind": "ListenerSet", "name": "edge"})),
        object(GATEWAY_API, "ListenerSet", "shop/d", set),
    ];
    let (mut index, mut disabled) = (index(), index().without_ingress());
    apply(&mut index, &manifests);
    assert_eq!(
        findings(&index),
        [
            "a: spec.parentRefs: there is no Gateway bank/edge; for shop/edge, set namespace: shop",
            "b: spec.parentRefs: there is no Gateway shop/egde",
            "c: spec.parentRefs: there is no ListenerSet shop/edge",
            "d: spec.parentRef: there is no Gateway shop/gone",
        ]
    );
    assert!(
        index
            .parents(&ObjectKey::namespaced(Kind::HTTPRoute, "shop", "b"))
            .is_empty()
    );
    apply(&mut disabled, &manifests);
    assert_eq!(findings(&disabled), [""; 0]);
}

#[test]
fn a_version_1_certificate_is_valid_and_wrong_keys_or_hosts_are_named() {
    let listeners = [("shop.com", "v1"), ("bank.com", "v1"), ("keys.com", "keys")].map(|(host, secret)| {
        json!({"name": host, "hostname": host, "port": 443, "protocol": "HTTPS", "tls": {"certificateRefs": [{"name": secret}]}})
    });
    let mut index = index();
    apply(
        &mut index,
        &[
            gateway(json!(listeners)),
            secret("shop/v1", ["tls.crt", "tls.key"]),
            secret("shop/keys", ["server.crt", "server.key"]),
        ],
    );
    assert_eq!(
        findings(&index),
        [
            "edge: spec.listeners[1].tls.certificateRefs: the certificate in Secret shop/v1 is not for bank.com",
            "edge: spec.listeners[2].tls.certificateRefs[0]: Secret shop/keys: it lacks tls.crt or tls.key",
        ]
    );
}

#[test]
fn a_server_needs_an_exposed_port_and_a_certificate_for_its_host() {
    let http = |port| json!({"port": {"number": port, "protocol": "HTTP"}, "hosts": ["*"]});
    let https = json!({
        "port": {"number": 443, "protocol": "HTTPS"}, "hosts": ["shop.com", "bank.com"],
        "tls": {"mode": "SIMPLE", "credentialName": "v1"},
    });
    let spec =
        json!({"selector": {"app": "edge"}, "servers": [http(80), http(8080), https, http(8000)]});
    let mut index = index();
    apply(
        &mut index,
        &[
            pod("shop/edge", "gateway"),
            secret("shop/v1", ["tls.crt", "tls.key"]),
            object("networking.istio.io/v1", "Gateway", "shop/a", spec),
        ],
    );
    let host = "a: spec.servers[2]: at shop/workload:edge: the certificate in Secret shop/v1 is not for bank.com";
    assert_eq!(findings(&index), [host]);
    let ports = json!([{"name": "a", "port": 80, "targetPort": 8080}, {"name": "b", "port": 443}]);
    let spec = json!({"selector": {"app": "edge"}, "ports": ports});
    apply(&mut index, &[object("v1", "Service", "shop/edge", spec)]);
    let port = "a: spec.servers[3]: at shop/workload:edge: no Service exposes port 8000";
    assert_eq!(findings(&index), [host, port]);
}

#[test]
fn a_deny_rule_for_http_is_reported_if_it_reaches_a_tcp_listener() {
    let to = |operation: Value| json!({"to": [{"operation": operation}]});
    let rules = json!([
        to(json!({"paths": ["/admin"], "ports": ["80"]})),
        to(json!({"paths": ["/admin"], "notPorts": ["9000"]})),
        to(json!({"ports": ["9000"]})),
        {"when": [{"key": "request.auth.claims[groups]", "notValues": ["admin"]}]},
    ]);
    let targets =
        json!([{"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "edge"}]);
    let selector = json!({"matchLabels": {"gateway.networking.k8s.io/gateway-name": "edge"}});
    for spec in [
        json!({"action": "DENY", "rules": rules, "targetRefs": targets}),
        json!({"action": "DENY", "rules": rules, "selector": selector}),
    ] {
        let mut index = index();
        let policy = object(
            "security.istio.io/v1",
            "AuthorizationPolicy",
            "shop/a",
            spec,
        );
        let mut instance = pod("shop/edge", "gateway");
        instance["metadata"]["labels"] = selector["matchLabels"].clone();
        let mut policy = policy;
        policy["metadata"]["annotations"] =
            json!({"culvert.io/suppress-findings": "PortNeverMatches, MissingAuthentication"});
        apply(&mut index, &[http_gateway(), instance, policy]);
        assert_eq!(findings(&index), [""; 0]);
        apply(
            &mut index,
            &[gateway(
                json!([{"name": "db", "port": 9000, "protocol": "TCP"}]),
            )],
        );
        let found = findings(&index);
        assert!(
            matches!(&found[..], [one] if one.starts_with("a: spec.rules[3]: ") && one.contains("listener db of shop/edge")),
            "{found:?}"
        );
    }
}

#[test]
fn a_policy_has_a_ztunnel_condition_only_if_it_selects_more_than_gateways() {
    let spec = json!({"selector": {"matchLabels": {"app": "edge"}}, "rules": [{"to": [{"operation": {"paths": ["/"]}}]}]});
    let policy = object(
        "security.istio.io/v1",
        "AuthorizationPolicy",
        "istio-system/a",
        spec,
    );
    let key = ObjectKey::namespaced(Kind::AuthorizationPolicy, "istio-system", "a");
    let types = |index: &Index| {
        Vec::from_iter(
            index
                .conditions(&key)
                .iter()
                .map(|condition| condition.kind),
        )
    };
    let mut index = index();
    apply(&mut index, &[pod("shop/edge", "gateway"), policy]);
    assert_eq!(types(&index), ["culvert.io/GatewayAccepted"]);
    apply(&mut index, &[pod("bank/app", "none")]);
    assert_eq!(
        types(&index),
        ["ZtunnelAccepted", "culvert.io/GatewayAccepted"]
    );
}

#[test]
fn an_http_route_gets_the_default_retry_policy() {
    let mut index = index();
    apply(
        &mut index,
        &[http_gateway(), route("shop/a", &json!({"name": "edge"}))],
    );
    let mesh = json!({"mesh": "defaultHttpRetryPolicy: {attempts: 5}"});
    let changes = apply(
        &mut index,
        &[object("v1", "ConfigMap", "istio-system/istio", mesh)],
    );
    let mut resources = changes.resources.iter();
    let route = resources.find(|change| change.key.kind == ResourceType::GatewayRoute);
    let body = route
        .and_then(|route| route.content.body())
        .expect("a changed route");
    let route = describe::resource(ResourceType::GatewayRoute, body).expect("decodes");
    assert_eq!(route["http"]["rules"][0]["retry"]["attempts"], 5, "{route}");
}

/// The resources of one type that these objects result in, and their findings.
fn translated<M: prost::Message + Default>(
    kind: ResourceType,
    objects: &[Value],
) -> (Vec<M>, Vec<String>) {
    let mut index = index();
    let objects = objects
        .iter()
        .filter_map(|object| kinds::Document::from(object.clone()).object().0);
    let changes = index.apply(objects.map(kinds::Event::Applied).collect::<Vec<_>>());

    let resources = changes
        .resources
        .iter()
        .filter(|change| change.key.kind == kind);
    let messages = resources
        .map(|change| M::decode(&**change.content.body().expect("present")).expect("decodes"));
    (messages.collect(), findings(&index))
}

#[test]
fn a_gateway_reads_port_names_as_istio_does() {
    for (mut port, expected, is_warned) in [
        (json!({"name": "https"}), Some(wire::Protocol::Http1), true),
        (
            json!({"name": "grpc-web-api"}),
            Some(wire::Protocol::Http2),
            false,
        ),
        (json!({"name": "web", "appProtocol": "https"}), None, false),
    ] {
        port["port"] = 443.into();
        let service = object("v1", "Service", "shop/web", json!({"ports": [port]}));
        let mut route = route("shop/web", &json!({"name": "edge"}));
        route["spec"]["rules"][0]["backendRefs"] = json!([{"name": "web", "port": 443}]);

        let (routes, findings) = translated::<wire::GatewayRoute>(
            ResourceType::GatewayRoute,
            &[http_gateway(), service, route],
        );

        let Some(wire::gateway_route::Route::Http(http)) = &routes[0].route else {
            panic!("{routes:?}");
        };
        let protocol = match &http.rules[0].backends[0].target {
            Some(wire::http_backend::Target::Destination(to)) => Some(to.protocol()),
            _ => None,
        };
        assert_eq!(protocol, expected, "{port}");
        assert_eq!(
            findings.concat().contains("gets plain HTTP"),
            is_warned,
            "{findings:?}"
        );
    }
}

#[test]
fn the_drain_duration_is_the_pods_or_else_that_of_the_mesh() {
    let mesh = json!({"mesh": "defaultConfig: {terminationDrainDuration: 10s}"});
    let mesh = object("v1", "ConfigMap", "istio-system/istio", mesh);
    for (annotation, expected) in [
        ("{}", 10_000),
        ("terminationDrainDuration: 25s", 25_000),
        ("terminationDrainDuration: 25", 10_000),
    ] {
        let mut pod = pod("shop/edge", "gateway");
        pod["metadata"]["annotations"] = json!({"proxy.istio.io/config": annotation});

        let (gateways, _) =
            translated::<wire::Gateway>(ResourceType::Gateway, &[mesh.clone(), pod]);

        assert_eq!(gateways[0].drain_millis, Some(expected), "{annotation}");
    }
}
