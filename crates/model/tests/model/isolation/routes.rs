// SPDX-License-Identifier: Apache-2.0
//! Routes join the objects of several namespaces. All that results is charged, and no namespace pays for another.

mod charges;
mod delegates;

use kinds::Kind;
use model::output::xds::ResourceType;
use proto::waypoint as wire;
use serde_json::{Value, json};

use super::{Cluster, index_with};

const BUDGET: usize = 1 << 20;
const OVER_BUDGET: &str = "NAMESPACE_BUDGET_MIB";

/// With a waypoint in each namespace, and the Services `shop/app` and `acme/api`.
fn cluster(objects: &[Value]) -> Cluster {
    cluster_with_budget(BUDGET, objects)
}

fn cluster_with_budget(budget: usize, objects: &[Value]) -> Cluster {
    let index = index_with(|consent| consent.namespace_budget = budget);
    let mut cluster = Cluster::new(index, &common_objects());
    cluster.apply(objects);
    cluster
}

fn common_objects() -> [Value; 4] {
    [
        waypoint("shop", "10.96.0.8"),
        waypoint("acme", "10.96.0.9"),
        service("shop/app", 1),
        service("acme/api", 1),
    ]
}

/// `name` is `NAMESPACE/NAME`.
fn object(kind: Kind, name: &str, spec: Value) -> Value {
    let (namespace, name) = name.split_once('/').expect("a namespace");
    let version = match kind.group() {
        "" => "v1".to_owned(),
        group => format!("{group}/v1"),
    };
    json!({"apiVersion": version, "kind": kind.name(), "metadata": {"name": name, "namespace": namespace}, "spec": spec})
}

fn created_in(year: u16, mut object: Value) -> Value {
    object["metadata"]["creationTimestamp"] = format!("{year}-01-01T00:00:00Z").into();
    object
}

fn times(count: usize, item: impl Fn(usize) -> Value) -> Vec<Value> {
    (0..count).map(item).collect()
}

fn waypoint(namespace: &str, address: &str) -> Value {
    let listener = json!({"name": "mesh", "port": 15008, "protocol": "HBONE", "allowedRoutes": {"namespaces": {"from": "All"}}});
    let spec = json!({"gatewayClassName": "istio-waypoint", "listeners": [listener]});
    let mut gateway = object(Kind::Gateway, &format!("{namespace}/wp"), spec);
    gateway["status"] = json!({"addresses": [{"value": address}]});
    gateway
}

/// It uses the waypoint of its namespace. Its first port is 80.
fn service(name: &str, ports: usize) -> Value {
    let ports = times(
        ports,
        |n| json!({"name": format!("http-{n}"), "port": 80 + n}),
    );
    let mut service = object(Kind::Service, name, json!({"ports": ports}));
    service["metadata"]["labels"] = json!({"istio.io/use-waypoint": "wp"});
    service
}

/// A traffic policy with names of 250 bytes, of which it may have 64.
fn traffic_policy(names: usize) -> Value {
    let label = "x".repeat(60);
    let names = times(names, |n| {
        format!("n{n:05}.{label}.{label}.{label}.{label}").into()
    });
    json!({"tls": {"mode": "SIMPLE", "subjectAltNames": names}})
}

fn destination_rule(name: &str, host: &str, policy: &Value) -> Value {
    let spec = json!({"host": host, "trafficPolicy": policy});
    object(Kind::DestinationRule, name, spec)
}

fn at_waypoint(cluster: &Cluster, host: &str) -> Option<wire::Service> {
    let services = cluster.decoded::<wire::Service>(ResourceType::WaypointService);
    services
        .into_iter()
        .find(|service| service.hostname.starts_with(host))
}

/// The rules in the last table of a service's first port.
fn rules_at_waypoint(cluster: &Cluster, host: &str) -> Vec<wire::HttpRule> {
    let service = at_waypoint(cluster, host).expect("is served");
    let routes = service.ports[0]
        .tables
        .last()
        .into_iter()
        .flat_map(|table| &table.http);
    routes.flat_map(|route| route.rules.clone()).collect()
}

/// The rules of the first route at any gateway.
fn rules_at_gateway(cluster: &Cluster) -> Vec<wire::HttpRule> {
    let routes = cluster.decoded::<wire::GatewayRoute>(ResourceType::GatewayRoute);
    match routes.into_iter().next().and_then(|route| route.route) {
        Some(wire::gateway_route::Route::Http(route)) => route.rules,
        _ => Vec::new(),
    }
}

/// For each rule, its first path, and the name of its first backend or `error`.
fn outline(rules: &[wire::HttpRule]) -> Vec<String> {
    use wire::http_backend::Target;
    use wire::path_match::Kind;

    let line = |rule: &wire::HttpRule| {
        let path = rule
            .matches
            .first()
            .and_then(|first| first.path.clone()?.kind);
        let path = match &path {
            Some(Kind::Start(path) | Kind::Prefix(path)) => path,
            _ => "*",
        };
        let backend = match rule
            .backends
            .first()
            .and_then(|first| first.target.as_ref())
        {
            Some(Target::Destination(to)) if rule.invalid.is_empty() => &to.hostname,
            _ => "error",
        };
        format!("{path} {}", backend.split('.').next().unwrap_or_default())
    };
    rules.iter().map(line).collect()
}

#[track_caller]
fn assert_within_budget(cluster: &Cluster) {
    assert!(cluster.bytes() < BUDGET + BUDGET / 4, "{}", cluster.bytes());
}

#[track_caller]
fn assert_reported(cluster: &Cluster, kind: Kind, name: &str, text: &str) {
    let findings = cluster.findings(kind, name);
    assert!(findings.contains(text), "{name}: {findings:.2000}");
}
