// SPDX-License-Identifier: Apache-2.0
//! What a route takes from its parents and backends.

use super::super::{index_of, key};
use super::*;

fn reference(name: &str) -> Value {
    let (namespace, name) = name.split_once('/').expect("a namespace");
    json!({"group": "", "kind": "Service", "namespace": namespace, "name": name})
}

/// A rule for each backend, with the path `/0`, `/1` and so on.
fn route(name: &str, parent: &Value, backends: &[&str]) -> Value {
    let rules = times(backends.len(), |n| {
        let mut backend = reference(backends[n]);
        backend["port"] = 80.into();
        json!({"matches": [{"path": {"value": format!("/{n}")}}], "backendRefs": [backend]})
    });
    object(
        Kind::HTTPRoute,
        name,
        json!({"parentRefs": [parent], "rules": rules}),
    )
}

/// A route of about 16 KB.
fn large_route(name: &str, parent: &Value) -> Value {
    let rules = times(
        16,
        |n| json!({"matches": [{"path": {"value": format!("/{n:01000}")}}]}),
    );
    object(
        Kind::HTTPRoute,
        name,
        json!({"parentRefs": [parent], "rules": rules}),
    )
}

fn waypoint_policy(namespace: &str, kilobytes: usize) -> Value {
    let target = json!({"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "wp"});
    let paths = times(kilobytes, |n| format!("/{n:01000}").into());
    let spec =
        json!({"targetRefs": [target], "rules": [{"to": [{"operation": {"paths": paths}}]}]});
    object(Kind::AuthorizationPolicy, &format!("{namespace}/big"), spec)
}

fn gateway(name: &str, ports: usize) -> Value {
    let listeners = times(
        ports,
        |n| json!({"name": format!("l{n}"), "port": 8000 + n, "protocol": "HTTP", "allowedRoutes": {"namespaces": {"from": "All"}}}),
    );
    object(
        Kind::Gateway,
        name,
        json!({"gatewayClassName": "istio", "listeners": listeners}),
    )
}

/// Routes of `acme` for `shop/app`, each with another backend behind a waypoint with a large policy.
fn consumer_routes(count: usize) -> Vec<Value> {
    let mut objects = vec![waypoint_policy("acme", 100)];
    for n in 0..count {
        let backend = format!("acme/s{n:02}");
        objects.push(service(&backend, 1));
        objects.push(route(
            &format!("acme/r{n:02}"),
            &reference("shop/app"),
            &[&backend],
        ));
    }
    objects
}

#[test]
fn the_policies_of_backends_are_charged() {
    let cluster = cluster(&consumer_routes(40));

    assert_within_budget(&cluster);
    assert_reported(&cluster, Kind::HTTPRoute, "acme/r39", OVER_BUDGET);
}

/// A waypoint denies the requests to a backend that is not listed.
#[test]
fn a_backend_is_listed_with_all_its_policies_or_not_at_all() {
    let cluster = cluster(&consumer_routes(40));

    let backends = at_waypoint(&cluster, "app.shop")
        .expect("is served")
        .backends;
    assert!((1..40).contains(&backends.len()));
    assert!(backends.iter().all(|backend| backend.policies.len() == 1));
}

#[test]
fn routes_with_the_same_backend_pay_once_for_its_policies() {
    let mut objects = times(40, |n| {
        route(
            &format!("acme/r{n:02}"),
            &reference("shop/app"),
            &["acme/api"],
        )
    });
    objects.push(waypoint_policy("acme", 100));

    let cluster = cluster(&objects);

    assert_eq!(
        at_waypoint(&cluster, "app.shop")
            .expect("is served")
            .backends
            .len(),
        1
    );
    assert_eq!(cluster.findings(Kind::HTTPRoute, "acme/r39"), "");
}

/// Objects of `shop` that are newer than its others, and take half its budget.
fn newer_objects() -> Vec<Value> {
    let route = large_route("shop/newer", &reference("shop/newer"));
    vec![
        created_in(2040, service("shop/newer", 32)),
        created_in(2040, route),
    ]
}

/// `acme` tries several sizes, since only one just below the budget displaces anything.
#[track_caller]
fn assert_nothing_is_displaced(of_shop: &[Value], of_acme: impl Fn(usize) -> Vec<Value>) {
    let mut cluster = cluster(&[of_shop, &newer_objects()].concat());
    let before = at_waypoint(&cluster, "newer.shop");
    assert_eq!(rules_at_waypoint(&cluster, "newer.shop").len(), 16);

    for size in [16, 32, 48, 56, 64] {
        cluster.apply(&of_acme(size));
        assert!(at_waypoint(&cluster, "newer.shop") == before, "size {size}");
    }
}

#[test]
fn the_ports_of_a_parent_displace_nothing_in_the_namespace_of_a_route() {
    let route = large_route("shop/call", &reference("acme/api"));
    assert_nothing_is_displaced(&[route], |size| vec![service("acme/api", size)]);
}

#[test]
fn the_listeners_of_a_gateway_displace_nothing_in_the_namespace_of_a_route() {
    let route = large_route("shop/site", &json!({"namespace": "acme", "name": "edge"}));
    assert_nothing_is_displaced(&[route], |size| vec![gateway("acme/edge", size)]);
}

#[test]
fn the_destination_rule_of_a_backend_displaces_nothing_in_the_namespace_of_a_route() {
    let route = route("shop/call", &reference("shop/app"), &["acme/api"; 16]);
    assert_nothing_is_displaced(&[service("shop/app", 4), route], |size| {
        vec![destination_rule("acme/api", "api", &traffic_policy(size))]
    });
}

#[test]
fn the_destination_rule_of_a_waypoint_displaces_nothing_in_the_namespace_of_a_service() {
    let mut guest = service("shop/guest", 64);
    guest["metadata"]["labels"]["istio.io/use-waypoint-namespace"] = "acme".into();
    assert_nothing_is_displaced(&[guest], |size| {
        let host = "guest.shop.svc.cluster.local";
        vec![destination_rule("acme/guest", host, &traffic_policy(size))]
    });
}

fn with_oversized_backend() -> Cluster {
    cluster(&[
        service("shop/app", 128),
        route(
            "shop/split",
            &reference("shop/app"),
            &["shop/app", "acme/api"],
        ),
        destination_rule("acme/api", "api", &traffic_policy(64)),
    ])
}

#[test]
fn a_backend_over_the_budget_fails_only_its_own_requests() {
    let rules = rules_at_waypoint(&with_oversized_backend(), "app.shop");
    assert_eq!(outline(&rules), ["/0 app", "/1 error"]);
}

#[test]
fn a_backend_over_the_budget_is_an_unresolved_reference() {
    let cluster = with_oversized_backend();

    let parents = cluster.index.parents(&key(Kind::HTTPRoute, "shop/split"));
    let conditions = &parents[0].conditions;
    let resolved = conditions
        .iter()
        .find(|one| one.kind == "ResolvedRefs")
        .expect("is set");
    assert_eq!(resolved.reason, "OverBudget");
    assert!(resolved.message.contains("acme"), "{}", resolved.message);
}

#[test]
fn a_destination_rule_that_only_the_gateway_sees_is_charged() {
    let mut rule = destination_rule("acme/api", "api", &traffic_policy(64));
    rule["spec"]["exportTo"] = json!(["shop"]);
    let parent = json!({"namespace": "shop", "name": "edge"});

    let cluster = cluster(&[
        gateway("shop/edge", 8),
        route("acme/site", &parent, &["acme/api"; 16]),
        rule,
    ]);

    assert_within_budget(&cluster);
    assert_reported(&cluster, Kind::HTTPRoute, "acme/site", OVER_BUDGET);
}

#[test]
fn the_settings_of_a_backends_second_port_are_charged() {
    let mut settings = traffic_policy(64);
    settings["port"] = json!({"number": 81});
    let rules = times(
        128,
        |_| json!({"route": [{"destination": {"host": "api"}}]}),
    );

    let cluster = cluster(&[
        service("acme/api", 2),
        destination_rule("acme/api", "api", &json!({"portLevelSettings": [settings]})),
        object(
            Kind::VirtualService,
            "acme/api",
            json!({"hosts": ["api"], "http": rules}),
        ),
    ]);

    assert_within_budget(&cluster);
    assert_reported(&cluster, Kind::VirtualService, "acme/api", OVER_BUDGET);
}

#[test]
fn long_texts_of_a_route_are_charged() {
    let long = "x".repeat(64_000);
    let mut tcp = object(
        Kind::TCPRoute,
        "acme/api",
        json!({"parentRefs": [reference("acme/api")], "rules": [{}]}),
    );
    tcp["apiVersion"] = "gateway.networking.k8s.io/v1alpha2".into();
    tcp["spec"]["rules"][0][&long] = 1.into();
    let rules = json!([{"match": [{"sourceNamespace": long}], "directResponse": {"status": 200}}]);
    let scoped = object(
        Kind::VirtualService,
        "acme/api",
        json!({"hosts": ["api"], "http": rules}),
    );

    for route in [tcp, scoped] {
        assert_within_budget(&cluster(&[service("acme/api", 64), route]));
    }
}

#[test]
fn an_invalid_rate_limit_is_not_copied_to_each_rule() {
    let rules = times(512, |_| json!({"directResponse": {"status": 200}}));
    let mut route = object(
        Kind::VirtualService,
        "acme/api",
        json!({"hosts": ["api"], "http": rules}),
    );
    route["metadata"]["annotations"] = json!({"culvert.io/rate-limit": "x".repeat(64_000)});

    let cluster = cluster(&[route]);

    assert_eq!(
        outline(&rules_at_waypoint(&cluster, "api.acme")),
        ["* error"; 512]
    );
}

/// Otherwise the route displaces the entry, is then no longer charged, and the index never settles.
#[test]
fn a_route_does_not_displace_the_newer_service_entry_that_it_is_for() {
    let ports = times(
        40,
        |n| json!({"name": format!("http-{n}"), "number": 80 + n, "protocol": "HTTP"}),
    );
    let mut entry = object(
        Kind::ServiceEntry,
        "acme/ext",
        json!({"hosts": ["ext.example"], "ports": ports}),
    );
    entry["metadata"]["labels"] = json!({"istio.io/use-waypoint": "wp"});
    let parent = json!({"group": "networking.istio.io", "kind": "ServiceEntry", "name": "ext"});

    let cluster = cluster(&[
        created_in(2020, large_route("acme/api", &parent)),
        created_in(2040, entry),
        destination_rule("acme/ext", "ext.example", &traffic_policy(64)),
    ]);

    assert!(at_waypoint(&cluster, "ext.example").is_some());
    assert_reported(&cluster, Kind::HTTPRoute, "acme/api", OVER_BUDGET);
}

#[test]
fn a_virtual_service_does_not_displace_the_newer_gateway_that_it_is_for() {
    let container = json!({"name": "proxy", "env": [{"name": "PROXY_MODE", "value": "gateway"}]});
    let hosts = times(16, |n| format!("h{n}.example").into());
    let servers = times(
        32,
        |n| json!({"port": {"number": 8000 + n, "protocol": "HTTP"}, "hosts": hosts}),
    );
    let rules = json!([{"name": "x".repeat(20_000), "directResponse": {"status": 200}}]);
    let spec = json!({"hosts": ["*"], "gateways": ["edge"], "http": rules});

    let cluster = cluster(&[
        object(
            Kind::Pod,
            "acme/classic",
            json!({"containers": [container]}),
        ),
        created_in(
            2040,
            object(Kind::IstioGateway, "acme/edge", json!({"servers": servers})),
        ),
        created_in(2020, object(Kind::VirtualService, "acme/site", spec)),
    ]);

    assert_reported(&cluster, Kind::VirtualService, "acme/site", OVER_BUDGET);
}

#[test]
fn a_service_profile_is_charged_for_each_port() {
    let routes = times(
        64,
        |n| json!({"name": format!("{n:01000}"), "condition": {"method": "GET"}}),
    );
    let name = "acme/app.shop.svc.cluster.local";
    let mut profile = object(Kind::ServiceProfile, name, json!({"routes": routes}));
    profile["apiVersion"] = "linkerd.io/v1alpha2".into();
    let index = index_of(|installation| {
        installation.consent.namespace_budget = BUDGET;
        installation.linkerd = Some(Default::default());
    });

    let mut cluster = Cluster::new(index, &common_objects());
    cluster.apply(&[service("shop/app", 64), profile]);

    assert_within_budget(&cluster);
    assert_reported(&cluster, Kind::ServiceProfile, name, OVER_BUDGET);
}

#[test]
fn the_policies_of_a_service_entry_do_not_displace_the_entry() {
    let hosts = times(512, |n| format!("h{n}.example").into());
    let ports = json!([{"name": "http", "number": 80, "protocol": "HTTP"}]);
    let mut entry = object(
        Kind::ServiceEntry,
        "acme/big",
        json!({"hosts": hosts, "ports": ports}),
    );
    entry["metadata"]["labels"] = json!({"istio.io/use-waypoint": "wp"});
    let mut cluster = cluster(&[entry]);
    let addresses = cluster.names(ResourceType::Address).len();

    // At some size, the entry and its policy each fit, but not both.
    for length in (1700..2100).step_by(50) {
        let target = json!({"group": "networking.istio.io", "kind": "ServiceEntry", "name": "big"});
        let operation = json!({"paths": [format!("/{}", "x".repeat(length))]});
        let spec = json!({"targetRefs": [target], "rules": [{"to": [{"operation": operation}]}]});
        cluster.apply(&[object(Kind::AuthorizationPolicy, "acme/big", spec)]);

        assert_eq!(cluster.names(ResourceType::Address).len(), addresses);
    }
    assert_reported(&cluster, Kind::ServiceEntry, "acme/big", OVER_BUDGET);
}
