// SPDX-License-Identifier: Apache-2.0
//! A delegate affects only the requests that are delegated to it.

use proptest::prelude::*;

use super::*;

const REFUSED: [&str; 3] = ["/pay app", "/acme error", "* app"];

fn prefix(path: &str) -> Value {
    json!({"uri": {"prefix": path}})
}

fn rule(matches: &[Value], host: &str) -> Value {
    json!({"match": matches, "route": [{"destination": {"host": host}}]})
}

fn delegating(matches: &[Value], namespace: &str) -> Value {
    json!({"match": matches, "delegate": {"name": "leaf", "namespace": namespace}})
}

fn root_with(delegating: &[Value]) -> Value {
    let first = [rule(&[prefix("/pay")], "app")];
    let rules = [&first, delegating, &[rule(&[], "app")]].concat();
    let spec = json!({"hosts": ["app"], "http": rules});
    object(Kind::VirtualService, "shop/root", spec)
}

fn root() -> Value {
    root_with(&[delegating(&[prefix("/acme")], "acme")])
}

fn leaf(rules: &[Value]) -> Value {
    object(Kind::VirtualService, "acme/leaf", json!({"http": rules}))
}

fn leaf_of(rules: usize) -> Value {
    leaf(&times(rules, |n| {
        rule(&[prefix(&format!("/acme/{n:03}"))], "api")
    }))
}

/// About 64 KB of rules.
fn large_leaf() -> Value {
    leaf(&times(64, |n| {
        rule(&[prefix(&format!("/acme/{n:01000}"))], "api")
    }))
}

fn served(cluster: &Cluster) -> Vec<String> {
    outline(&rules_at_waypoint(cluster, "app.shop"))
}

#[test]
fn a_delegate_with_too_many_rules_fails_only_its_own_requests() {
    let cluster = cluster_with_budget(32 * BUDGET, &[root(), leaf_of(512)]);

    assert_eq!(served(&cluster), REFUSED);
    assert_reported(&cluster, Kind::VirtualService, "acme/leaf", "shop/root");
}

#[test]
fn a_delegate_is_applied_again_once_it_fits() {
    let mut cluster = cluster_with_budget(32 * BUDGET, &[root(), leaf_of(512)]);

    cluster.apply(&[leaf_of(510)]);

    assert_eq!(served(&cluster).len(), 512);
    assert_eq!(cluster.findings(Kind::VirtualService, "acme/leaf"), "");
}

#[test]
fn a_delegate_takes_no_room_from_that_of_another_namespace() {
    let root = root_with(&[
        delegating(&[prefix("/acme")], "acme"),
        delegating(&[prefix("/blog")], "blog"),
    ]);
    let rules = times(10, |_| rule(&[], "app.shop.svc.cluster.local"));
    let blog = object(Kind::VirtualService, "blog/leaf", json!({"http": rules}));

    let cluster = cluster_with_budget(32 * BUDGET, &[root, leaf_of(505), blog]);

    assert!(served(&cluster).contains(&"/blog app".to_owned()));
}

#[test]
fn too_many_merged_matches_fail_all_delegated_requests() {
    let with_header =
        |n: usize| json!({"uri": {"prefix": "/acme"}, "headers": {"x": {"exact": n.to_string()}}});
    for (of_root, of_leaf) in [(1, 300), (9, 9), (64, 64)] {
        let root = root_with(&[delegating(&times(of_root, with_header), "acme")]);
        let matches = times(of_leaf, |n| prefix(&format!("/acme/{n}")));

        let cluster = cluster_with_budget(32 * BUDGET, &[root, leaf(&[rule(&matches, "api")])]);

        assert_eq!(served(&cluster), REFUSED, "{of_root} x {of_leaf}");
        assert_reported(&cluster, Kind::VirtualService, "acme/leaf", "shop/root");
    }
}

#[test]
fn the_matches_of_an_oversized_root_rule_are_not_multiplied() {
    let matches = times(300, |_| prefix("/acme"));
    let root = root_with(&[delegating(&matches, "acme")]);

    let cluster = cluster(&[root, leaf(&[rule(&matches, "api")])]);

    let findings = cluster.findings(Kind::VirtualService, "shop/root");
    assert!(
        findings.contains("has 300 entries") && !findings.contains("90000"),
        "{findings}"
    );
}

#[test]
fn conflicting_pairs_of_matches_do_not_count() {
    let matches = times(9, |n| prefix(&format!("/acme/{n}")));
    let root = root_with(&[delegating(&matches, "acme")]);

    let cluster = cluster(&[root, leaf(&[rule(&matches, "api")])]);

    assert_eq!(served(&cluster), ["/pay app", "/acme/0 api", "* app"]);
}

#[test]
fn an_invalid_match_of_a_delegate_leaves_no_request_to_later_rules() {
    let invalid = json!({"headers": {"x": {"regex": "("}}});
    let rules = [rule(&[invalid], "api"), rule(&[prefix("/acme/a")], "api")];

    let cluster = cluster(&[root(), leaf(&rules)]);

    assert_eq!(
        served(&cluster),
        ["/pay app", "/acme/a api", "/acme error", "* app"]
    );
}

#[test]
fn each_copy_of_a_delegate_is_charged_even_if_no_proxy_gets_it() {
    let mut objects = times(64, |n| {
        let spec = json!({"hosts": ["none"], "http": [delegating(&[], "acme")]});
        object(Kind::VirtualService, &format!("acme/r{n:02}"), spec)
    });
    objects.push(large_leaf());

    let cluster = cluster(&objects);

    assert_reported(&cluster, Kind::VirtualService, "acme/r63", OVER_BUDGET);
}

#[test]
fn a_delegate_over_the_budget_of_a_waypoint_fails_only_its_own_requests() {
    let cluster = cluster(&[service("shop/app", 64), root(), large_leaf()]);

    assert_eq!(served(&cluster), REFUSED);
    assert_reported(&cluster, Kind::VirtualService, "acme/leaf", OVER_BUDGET);
}

#[test]
fn a_delegate_over_the_budget_of_a_gateway_fails_only_its_own_requests() {
    let container = json!({"name": "proxy", "env": [{"name": "PROXY_MODE", "value": "gateway"}]});
    let pod = object(
        Kind::Pod,
        "shop/classic",
        json!({"containers": [container]}),
    );
    let servers = times(
        64,
        |n| json!({"port": {"number": 8000 + n, "protocol": "HTTP"}, "hosts": ["*"]}),
    );
    let gateway = object(Kind::IstioGateway, "shop/edge", json!({"servers": servers}));
    let mut root = root();
    root["spec"]["gateways"] = json!(["edge"]);

    let cluster = cluster(&[pod, gateway, root, large_leaf()]);

    assert_eq!(outline(&rules_at_gateway(&cluster)), REFUSED);
}

#[test]
fn a_delegate_pays_for_the_tables_of_the_client_namespaces_that_it_names() {
    let mut root = root();
    root["spec"]["http"][0]["name"] = "x".repeat(64_000).into();
    let clients = times(64, |n| json!({"sourceNamespace": format!("n{n}")}));

    let cluster = cluster(&[root, leaf(&[rule(&clients, "api")])]);

    assert_eq!(served(&cluster), REFUSED);
    assert_within_budget(&cluster);
}

/// Versions of objects that together exceed the budget in many ways.
fn competing_objects() -> Vec<Value> {
    let clients = times(8, |n| json!({"sourceNamespace": format!("n{n}")}));
    let large = |matches: &[Value], host| {
        let mut rule = rule(matches, host);
        rule["name"] = "x".repeat(4000).into();
        rule
    };
    let of_acme = |name, host, namespace| {
        let rules = [large(&[prefix("/own")], "api"), delegating(&[], namespace)];
        object(
            Kind::VirtualService,
            name,
            json!({"hosts": [host], "http": rules}),
        )
    };
    let leaf_of_shop = json!({"http": [large(&clients[..2], "api.acme.svc.cluster.local")]});
    let mut guest = service("acme/api", 4);
    guest["metadata"]["labels"]["istio.io/use-waypoint-namespace"] = "shop".into();
    let mut wildcard = root();
    wildcard["spec"]["hosts"] = json!(["*"]);

    vec![
        root(),
        created_in(2030, root()),
        wildcard,
        leaf(&[large(&[], "api")]),
        leaf(&[large(&clients, "app.shop.svc.cluster.local")]),
        object(Kind::VirtualService, "shop/leaf", leaf_of_shop),
        of_acme("acme/root", "api", "shop"),
        created_in(2035, of_acme("acme/all", "*", "acme")),
        guest,
        created_in(2040, service("acme/api", 3)),
        created_in(2040, service("shop/app", 2)),
        service("shop/app", 8),
        destination_rule("acme/api", "api", &traffic_policy(16)),
        destination_rule("acme/api", "api", &traffic_policy(64)),
        destination_rule("shop/app", "app", &traffic_policy(24)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn what_is_refused_does_not_depend_on_the_order_of_events(
        objects in prop::collection::vec(prop::sample::select(competing_objects()), 4..20),
        kilobytes in 16..128_usize,
    ) {
        let mut stepwise = cluster_with_budget(kilobytes << 10, &[]);
        for object in objects.chunks(1) {
            stepwise.apply(object);
        }

        let at_once = cluster_with_budget(kilobytes << 10, &objects);
        prop_assert!(stepwise.resources == at_once.resources);
        prop_assert_eq!(stepwise.index.findings(), at_once.index.findings());
    }
}
