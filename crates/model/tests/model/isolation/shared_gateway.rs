// SPDX-License-Identifier: Apache-2.0
//! Which namespace serves a host at a gateway that Istio Gateways, VirtualServices and Ingresses share.
//!
//! The gateway's own routing decides. Objects are as old as their position in a test's list.

mod edits;
mod unsupported_guards;

use kinds::Kind;
use l7_rules::gateway::{Handshake, Listeners, RouteCompiler, Routes, Routing};
use l7_rules::route::RouteRequest;
use model::consent::Consent;
use model::output::xds::ResourceType;
use proptest::prelude::*;
use proto::waypoint as wire;
use serde_json::{Value, json};

use super::{Cluster, index_with, manifests};

const OPERATOR: &str = "istio-system";
const PAY: &str = "pay.example.com";
const CHALLENGE: &str = "/.well-known/acme-challenge/token";

const GATEWAY_POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: shared, namespace: istio-system, labels: {istio: ingressgateway}}
spec: {nodeName: n, containers: [{name: istio-proxy, env: [{name: PROXY_MODE, value: gateway}]}]}
status: {phase: Running, podIP: 10.0.0.9, podIPs: [{ip: 10.0.0.9}]}
";

fn object(api_version: &str, kind: &str, namespace: &str, spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "site", "namespace": namespace}, "spec": spec})
}

fn gateway_with(namespace: &str, protocol: &str, hosts: &[&str]) -> Value {
    let server = json!({"port": {"number": 80, "protocol": protocol}, "hosts": hosts});
    let spec = json!({"selector": {"istio": "ingressgateway"}, "servers": [server]});
    object("networking.istio.io/v1", "Gateway", namespace, spec)
}

fn gateway(namespace: &str, host: &str) -> Value {
    gateway_with(namespace, "HTTP", &[host])
}

fn redirecting(mut gateway: Value) -> Value {
    gateway["spec"]["servers"][0]["tls"] = json!({"httpsRedirect": true});
    gateway
}

/// For the object `site` of this group and kind.
fn policy(namespace: &str, [group, kind]: [&str; 2], mut settings: Value) -> Value {
    settings["targetRefs"] = json!([{"group": group, "kind": kind, "name": "site"}]);
    object("culvert.io/v1alpha1", "GatewayPolicy", namespace, settings)
}

/// Bound to the Gateway of the namespace `bound_to`.
fn virtual_service(namespace: &str, host: &str, prefix: &str, bound_to: &str) -> Value {
    let rule = json!({"match": [{"uri": {"prefix": prefix}}], "route": [{"destination": {"host": "web"}}]});
    let spec = json!({"hosts": [host], "gateways": [format!("{bound_to}/site")], "http": [rule]});
    object("networking.istio.io/v1", "VirtualService", namespace, spec)
}

fn ingress(namespace: &str, host: Option<&str>, path: &str) -> Value {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"path": path, "pathType": "Prefix", "backend": backend}]);
    let spec =
        json!({"ingressClassName": "istio", "rules": [{"host": host, "http": {"paths": paths}}]});
    object("networking.k8s.io/v1", "Ingress", namespace, spec)
}

fn cluster_with(objects: &[Value], consent: impl FnOnce(&mut Consent)) -> Cluster {
    let mut all = manifests(GATEWAY_POD);
    for (position, object) in objects.iter().enumerate() {
        let mut object = object.clone();
        object["metadata"]["creationTimestamp"] =
            format!("{}-01-01T00:00:00Z", 2001 + position).into();
        all.push(object);
    }
    Cluster::new(index_with(consent), &all)
}

fn cluster(objects: &[Value]) -> Cluster {
    cluster_with(objects, |_| {})
}

fn compiled(cluster: &Cluster) -> Option<(Listeners, Routes)> {
    let gateway = cluster
        .decoded::<wire::Gateway>(ResourceType::Gateway)
        .pop()?;
    let listeners = Listeners::compile(&gateway);
    let mut routes = Routes::default();
    let resources = cluster
        .decoded(ResourceType::GatewayRoute)
        .into_iter()
        .enumerate();
    let resources = resources.map(|(position, route)| (position.to_string(), Some(route)));
    routes.update(&RouteCompiler::default().update(resources));
    Some((listeners, routes))
}

fn served_by(cluster: &Cluster, host: &str, path: &str) -> Option<String> {
    served_at(cluster, 80, host, path)
}

/// The namespace of the route that gets a request, or `redirect`.
fn served_at(cluster: &Cluster, port: u16, host: &str, path: &str) -> Option<String> {
    let (listeners, routes) = compiled(cluster)?;
    let server_name = (port == 443).then_some(host);
    let handshake = Handshake {
        listener: listeners.port(port)?.select(server_name)?,
        server_name,
    };
    let (path, query) = path
        .split_once('?')
        .map_or((path, None), |(path, query)| (path, Some(query)));
    let request = RouteRequest {
        method: &http::Method::GET,
        scheme: "http",
        authority: host,
        port,
        path,
        query,
        headers: &http::HeaderMap::new(),
        claims: None,
        downstream: None,
    };
    match routes.route(&listeners, handshake, &request) {
        Routing::Matched(route) => Some(route.get().rule.name.namespace.to_string()),
        Routing::HttpsRedirect => Some("redirect".to_owned()),
        _ => None,
    }
}

#[test]
fn the_operators_wildcard_admits_no_newer_route_to_a_kept_host() {
    let wildcard = gateway(OPERATOR, "*.example.com");
    let by_gateway = [
        gateway("shop", "./pay.example.com"),
        virtual_service("shop", PAY, "/cart", "shop"),
    ];
    let by_ingress = [ingress("shop", Some(PAY), "/cart")];

    for site in [&by_gateway[..], &by_ingress] {
        for host in [PAY, "*.example.com"] {
            let other = virtual_service("acme", host, "/login", OPERATOR);
            let cluster = cluster(&[site, &[wildcard.clone(), other]].concat());

            assert_eq!(served_by(&cluster, PAY, "/cart").as_deref(), Some("shop"));
            assert_eq!(served_by(&cluster, PAY, "/login"), None, "{host}");
        }
    }
}

#[test]
fn a_tenant_cannot_take_down_an_older_site_at_the_operators_wildcard() {
    let site = [
        gateway(OPERATOR, "*"),
        virtual_service("shop", PAY, "/", OPERATOR),
    ];
    for tenant in [
        vec![
            gateway("acme", "./pay.example.com"),
            virtual_service("acme", PAY, "/", "acme"),
        ],
        vec![gateway_with("acme", "HTPP", &["./pay.example.com"])],
        vec![ingress("acme", Some(PAY), "/")],
        vec![redirecting(gateway("acme", "./pay.example.com"))],
        vec![redirecting(gateway("acme", "./*.example.com"))],
    ] {
        let cluster = cluster(&[&site[..], &tenant].concat());
        assert_eq!(
            served_by(&cluster, PAY, "/").as_deref(),
            Some("shop"),
            "{}",
            tenant[0]
        );
    }
}

#[test]
fn the_host_of_a_refused_server_does_not_fall_to_an_older_wildcard() {
    let wildcard = [
        gateway("acme", "*"),
        virtual_service("acme", "*", "/", "acme"),
    ];
    for refused in [
        gateway_with("shop", "HTPP", &["./pay.example.com"]),
        gateway_with(
            "shop",
            "HTTP",
            &["./pay.example.com", "./pay_2..example.com"],
        ),
    ] {
        let cluster = cluster(&[&wildcard[..], &[refused]].concat());

        assert_eq!(served_by(&cluster, PAY, "/"), None);
        assert_eq!(
            served_by(&cluster, "www.example.com", "/").as_deref(),
            Some("acme")
        );
    }
}

#[test]
fn the_operators_assignment_wins_over_any_older_object() {
    let assignment = gateway(OPERATOR, "shop/pay.example.com");
    for older in [
        vec![
            gateway("acme", "./pay.example.com"),
            virtual_service("acme", PAY, "/", "acme"),
        ],
        vec![gateway_with("acme", "TCP", &["./*"])],
        vec![virtual_service("acme", PAY, "/", OPERATOR)],
        vec![ingress("acme", Some(PAY), "/")],
    ] {
        for site in [
            virtual_service("shop", PAY, "/", OPERATOR),
            ingress("shop", Some(PAY), "/"),
        ] {
            let cluster = cluster(&[&older[..], &[assignment.clone(), site]].concat());
            assert_eq!(
                served_by(&cluster, PAY, "/").as_deref(),
                Some("shop"),
                "{}",
                older[0]
            );
        }
    }
}

#[test]
fn an_ingress_cannot_take_a_path_of_another_namespaces_host() {
    let site = ingress("shop", Some(PAY), "/cart");
    for host in [Some(PAY), Some("*.example.com"), None] {
        let cluster = cluster(&[site.clone(), ingress("acme", host, "/login")]);

        assert_eq!(served_by(&cluster, PAY, "/cart").as_deref(), Some("shop"));
        assert_eq!(served_by(&cluster, PAY, "/login"), None, "{host:?}");
        let findings = cluster.findings(Kind::Ingress, "acme/site");
        assert_eq!(
            findings.contains("belongs to namespace shop"),
            host == Some(PAY),
            "{findings}"
        );
    }
}

#[test]
fn only_a_listed_namespace_answers_challenges_for_anothers_host() {
    let by_gateway = [
        gateway("shop", "./pay.example.com"),
        virtual_service("shop", PAY, "/", "shop"),
    ];
    let by_ingress = [ingress("shop", Some(PAY), "/")];

    for site in [&by_gateway[..], &by_ingress] {
        for (listed, expected) in [("other", "shop"), ("certificates", "certificates")] {
            let solver = ingress("certificates", Some(PAY), CHALLENGE);
            let cluster = cluster_with(&[site, &[solver]].concat(), |consent| {
                consent.acme_solvers.insert(listed.to_owned());
            });

            assert_eq!(
                served_by(&cluster, PAY, CHALLENGE).as_deref(),
                Some(expected)
            );
            assert_eq!(served_by(&cluster, PAY, "/").as_deref(), Some("shop"));
        }
    }
}

#[test]
fn a_wildcard_of_an_ingress_matches_one_label() {
    let cluster = cluster(&[ingress("shop", Some("*.example.com"), "/")]);
    for (host, is_served) in [
        (PAY, true),
        ("pay.example.com:80", true),
        ("a.pay.example.com", false),
        ("example.com", false),
    ] {
        assert_eq!(
            served_by(&cluster, host, "/").is_some(),
            is_served,
            "{host}"
        );
    }
}

#[test]
fn rules_without_a_host_are_shared() {
    let cluster = cluster(&[
        ingress("shop", None, "/cart"),
        ingress("acme", None, "/blog"),
    ]);
    assert_eq!(served_by(&cluster, PAY, "/cart").as_deref(), Some("shop"));
    assert_eq!(served_by(&cluster, PAY, "/blog").as_deref(), Some("acme"));
}

#[test]
fn a_wider_rule_applies_to_the_tls_hosts_of_its_ingress() {
    let secret = "{apiVersion: v1, kind: Secret, metadata: {name: site, namespace: shop}, stringData: {tls.crt: $CERTIFICATE, tls.key: $KEY}}";
    for host in [None, Some("*.example.com")] {
        let mut site = ingress("shop", host, "/cart");
        site["spec"]["tls"] = json!([{"hosts": [PAY], "secretName": "site"}]);
        let cluster = cluster(&[manifests(secret), vec![site]].concat());

        assert_eq!(
            served_at(&cluster, 443, PAY, "/cart").as_deref(),
            Some("shop"),
            "{host:?}"
        );
    }
}

#[test]
fn an_ingress_keeps_only_a_redirect_that_may_apply_to_its_host() {
    let redirect = redirecting(gateway(OPERATOR, "*.example.com"));
    for (namespace, expected) in [("shop", "redirect"), ("acme", "shop")] {
        let routes = virtual_service(namespace, PAY, "/", OPERATOR);
        let cluster = cluster(&[
            redirect.clone(),
            ingress("shop", Some(PAY), "/docs"),
            routes,
        ]);

        assert_eq!(served_by(&cluster, PAY, "/docs").as_deref(), Some(expected));
    }
}

#[test]
fn the_policy_of_a_newer_gateway_does_not_apply_to_an_older_site() {
    let site = [
        gateway(OPERATOR, "*"),
        virtual_service("shop", PAY, "/", OPERATOR),
    ];
    let closed = policy(
        "acme",
        ["networking.istio.io", "Gateway"],
        json!({"clientAddresses": {"deny": ["0.0.0.0/0"]}}),
    );
    for (host, applies) in [
        ("./pay.example.com", false),
        ("./*.example.com", false),
        ("./acme.example.com", true),
    ] {
        let cluster = cluster(&[&site[..], &[gateway("acme", host), closed.clone()]].concat());

        let gateway = cluster
            .decoded::<wire::Gateway>(ResourceType::Gateway)
            .remove(0);
        assert_eq!(!gateway.policies.is_empty(), applies, "{host}");
    }
}

#[test]
fn a_newer_gateway_does_not_displace_a_wildcard_ingress() {
    for newer in [
        redirecting(gateway("acme", "./*.example.com")),
        gateway_with("acme", "TCP", &["./*"]),
    ] {
        let cluster = cluster(&[ingress("shop", Some("*.example.com"), "/"), newer]);
        assert_eq!(served_by(&cluster, PAY, "/").as_deref(), Some("shop"));
    }
}

#[test]
fn a_refused_ingress_keeps_its_hosts() {
    // The first is over the budget, and the second over the limit.
    for count in [1024, 1025] {
        let mut site = ingress("shop", Some(PAY), "/");
        let hosts = Vec::from_iter((0..count).map(|number| format!("h{number}.example.com")));
        site["spec"]["tls"] = json!([{"hosts": hosts, "secretName": "site"}]);
        let cluster = cluster_with(&[site, ingress("acme", None, "/")], |consent| {
            consent.namespace_budget = 1 << 18
        });

        assert_eq!(served_by(&cluster, PAY, "/"), None, "{count}");
        assert_eq!(
            served_by(&cluster, "other.example.com", "/").as_deref(),
            Some("acme")
        );
    }
}

#[test]
fn the_copies_of_a_policy_do_not_displace_its_route() {
    let mut site = ingress("shop", Some(PAY), "/");
    for number in 0..20 {
        let mut rule = site["spec"]["rules"][0].clone();
        rule["host"] = format!("h{number}.example.com").into();
        site["spec"]["rules"]
            .as_array_mut()
            .expect("a list")
            .push(rule);
    }
    let pages = json!({"errorPages": [{"statusCodes": [404], "body": "x".repeat(60_000)}]});
    let large = policy("shop", ["networking.k8s.io", "Ingress"], pages);

    let cluster = cluster_with(&[site, large], |consent| consent.namespace_budget = 1 << 20);

    assert_eq!(served_by(&cluster, PAY, "/").as_deref(), Some("shop"));
    assert!(
        cluster
            .findings(Kind::GatewayPolicy, "shop/site")
            .contains("budget")
    );
}

#[test]
fn a_guarded_route_over_the_budget_keeps_its_requests() {
    let filter = json!({"type": "ExternalAuth", "externalAuth": {"protocol": "HTTP", "backendRef": {"name": "auth", "port": 80}}});
    let headers = Vec::from_iter(
        (0..16).map(|number| json!({"name": format!("h{number}"), "value": "x".repeat(4000)})),
    );
    let large =
        json!({"type": "ResponseHeaderModifier", "responseHeaderModifier": {"set": headers}});
    let backends = json!([{"name": "web", "port": 80}]);
    let guarded = json!({"matches": [{"path": {"value": "/account"}}], "filters": [filter, large], "backendRefs": backends});
    let route = |namespace, rule| {
        let spec =
            json!({"parentRefs": [{"name": "site", "namespace": OPERATOR}], "rules": [rule]});
        object("gateway.networking.k8s.io/v1", "HTTPRoute", namespace, spec)
    };
    let listener = json!({"name": "http", "port": 80, "protocol": "HTTP", "allowedRoutes": {"namespaces": {"from": "All"}}});
    let edge = object(
        "gateway.networking.k8s.io/v1",
        "Gateway",
        OPERATOR,
        json!({"gatewayClassName": "istio", "listeners": [listener]}),
    );

    let objects = [
        edge,
        route("open", json!({"backendRefs": backends})),
        route("shop", guarded),
    ];
    let cluster = cluster_with(&objects, |consent| consent.namespace_budget = 1 << 15);

    assert!(
        cluster
            .findings(Kind::HTTPRoute, "shop/site")
            .contains("budget")
    );
    let routes = cluster.decoded::<wire::GatewayRoute>(ResourceType::GatewayRoute);
    let Some(wire::gateway_route::Route::Http(closed)) = &routes[1].route else {
        panic!("{routes:?}");
    };
    assert_eq!(closed.namespace, "shop");
    assert!(
        closed.rules[0].invalid.contains("budget") && closed.rules[0].matches.len() == 1,
        "{closed:?}"
    );
}

#[test]
fn a_default_backend_that_gets_no_request_is_reported() {
    let default = |namespace| {
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        object(
            "networking.k8s.io/v1",
            "Ingress",
            namespace,
            json!({"ingressClassName": "istio", "defaultBackend": backend}),
        )
    };
    let cluster = cluster(&[default("shop"), default("acme")]);

    assert_eq!(served_by(&cluster, PAY, "/").as_deref(), Some("shop"));
    assert!(
        cluster
            .findings(Kind::Ingress, "acme/site")
            .contains("Ingress shop/site gets")
    );
}

#[test]
fn a_policy_applies_to_the_rules_that_are_merged_from_its_target() {
    let routed = |name: &str| json!({"name": name, "match": [{"uri": {"prefix": format!("/{name}")}}], "route": [{"destination": {"host": "web"}}]});
    let mut root = virtual_service("shop", PAY, "/", "shop");
    root["spec"]["http"] = json!([{"name": "outer", "delegate": {"name": "site", "namespace": "team"}}, routed("outer-own")]);
    let delegate = object(
        "networking.istio.io/v1",
        "VirtualService",
        "team",
        json!({"http": [routed("a"), routed("b")]}),
    );

    for (namespace, section, expected) in [
        ("shop", Some("outer"), [true, true, false]),
        ("team", None, [true, true, false]),
        ("team", Some("b"), [false, true, false]),
    ] {
        let mut closed = policy(
            namespace,
            ["networking.istio.io", "VirtualService"],
            json!({"clientAddresses": {"deny": ["0.0.0.0/0"]}}),
        );
        closed["spec"]["targetRefs"][0]["sectionName"] = json!(section);
        let cluster = cluster(&[gateway("shop", PAY), root.clone(), delegate.clone(), closed]);

        let route = cluster
            .decoded::<wire::GatewayRoute>(ResourceType::GatewayRoute)
            .remove(0);
        let Some(wire::gateway_route::Route::Http(route)) = route.route else {
            panic!("not an HTTP route");
        };
        assert_eq!(
            Vec::from_iter(route.rules.iter().map(|rule| !rule.policies.is_empty())),
            expected,
            "{namespace} {section:?}"
        );
        assert_eq!(
            cluster.findings(Kind::GatewayPolicy, &format!("{namespace}/site")),
            ""
        );
    }
}

/// A site with a passthrough server, whose Gateway has a policy that denies all clients.
fn restricted_passthrough(host: &str) -> Vec<Value> {
    let mut routes = virtual_service("shop", "*.example.com", "/", "shop");
    routes["spec"] = json!({
        "hosts": ["*.example.com"], "gateways": ["site"],
        "tls": [{"match": [{"sniHosts": ["*.example.com"]}], "route": [{"destination": {"host": "web", "port": {"number": 80}}}]}],
    });
    let closed = policy(
        "shop",
        ["networking.istio.io", "Gateway"],
        json!({"clientAddresses": {"deny": ["0.0.0.0/0"]}}),
    );
    let service = json!({"ports": [{"name": "tls", "port": 80}]});
    let mut service = object("v1", "Service", "shop", service);
    service["metadata"]["name"] = "web".into();
    vec![passthrough("shop", host), routes, closed, service]
}

fn passthrough(namespace: &str, host: &str) -> Value {
    let mut gateway = gateway_with(namespace, "TLS", &[host]);
    gateway["spec"]["servers"][0]["tls"] = json!({"mode": "PASSTHROUGH"});
    gateway
}

/// Whether a TLS connection for [`PAY`] has a route, and whether a policy refuses it.
fn connection(cluster: &Cluster) -> (bool, bool) {
    let (listeners, routes) = compiled(cluster).expect("a gateway");
    let listener = listeners
        .port(80)
        .and_then(|port| port.select(Some(PAY)))
        .expect("a listener");
    let handshake = Handshake {
        listener,
        server_name: Some(PAY),
    };
    let is_routed = routes
        .select(&listeners, handshake, &mut rand::rng())
        .is_ok();
    let denial = listeners
        .connection_policies(80, Some(PAY))
        .check_address(Some([192, 0, 2, 1].into()));
    (is_routed, denial.is_err())
}

#[test]
fn no_other_gateway_serves_a_restricted_route_without_its_policy() {
    let wildcard = || restricted_passthrough("./*.example.com");
    let exact = || restricted_passthrough("./pay.example.com");
    for (objects, expected) in [
        (wildcard(), (true, true)),
        (
            [wildcard(), vec![passthrough("acme", PAY)]].concat(),
            (false, false),
        ),
        (
            [
                wildcard(),
                vec![passthrough("acme", "shop/pay.example.com")],
            ]
            .concat(),
            (false, false),
        ),
        (
            [vec![passthrough("acme", "*.example.com")], wildcard()].concat(),
            (false, false),
        ),
        (
            [exact(), vec![passthrough(OPERATOR, "shop/pay.example.com")]].concat(),
            (true, true),
        ),
    ] {
        assert_eq!(
            connection(&cluster(&objects)),
            expected,
            "{}",
            json!(objects)
        );
    }
}

#[test]
fn a_route_that_the_operator_does_not_admit_keeps_no_host() {
    for bound_to in ["istio-system/missing", "istio-system/site"] {
        let mut refused = virtual_service("acme", PAY, "/login", OPERATOR);
        refused["spec"]["gateways"] = json!([bound_to]);
        let older = [gateway(OPERATOR, "./*"), refused];

        let wildcard = cluster(
            &[
                &older[..],
                &[redirecting(gateway("shop", "./*.example.com"))],
            ]
            .concat(),
        );
        assert_eq!(
            served_by(&wildcard, PAY, "/").as_deref(),
            Some("redirect"),
            "{bound_to}"
        );

        let mut newer = virtual_service("acme", PAY, "/login", "acme");
        newer["metadata"]["name"] = "newer".into();
        let exact = cluster(
            &[
                &older[..],
                &[
                    gateway("shop", "./pay.example.com"),
                    gateway("acme", "./*"),
                    newer,
                ],
            ]
            .concat(),
        );
        assert_eq!(served_by(&exact, PAY, "/login"), None, "{bound_to}");
    }
}

#[test]
fn a_narrower_listener_does_not_serve_an_ingress_without_the_address_list_of_its_own() {
    let closed = policy(
        "shop",
        ["networking.istio.io", "Gateway"],
        json!({"clientAddresses": {"deny": ["0.0.0.0/0"]}}),
    );
    let site = [
        gateway("shop", "./*.example.com"),
        closed,
        ingress("shop", Some("*.example.com"), "/"),
    ];
    assert_eq!(
        served_by(&cluster(&site), PAY, "/").as_deref(),
        Some("shop")
    );

    assert_eq!(
        served_by(
            &cluster(&[&site[..], &[gateway("acme", PAY)]].concat()),
            PAY,
            "/"
        ),
        None
    );
}

#[test]
fn only_the_operator_frees_a_host_from_the_address_list_of_its_wildcard() {
    let closed = policy(
        OPERATOR,
        ["networking.istio.io", "Gateway"],
        json!({"clientAddresses": {"deny": ["0.0.0.0/0"]}}),
    );
    let mut exempting = gateway(OPERATOR, PAY);
    exempting["metadata"]["name"] = "exempt".into();

    for (narrower, is_restricted) in [
        (gateway("acme", PAY), true),
        (ingress("shop", Some(PAY), "/"), true),
        (exempting, false),
    ] {
        let cluster = cluster(&[
            gateway(OPERATOR, "*.example.com"),
            closed.clone(),
            narrower.clone(),
        ]);

        let gateway = cluster
            .decoded::<wire::Gateway>(ResourceType::Gateway)
            .remove(0);
        let mut listeners = gateway.listeners.iter();
        let listener = listeners
            .find(|listener| listener.hostname == PAY)
            .expect("a listener");
        assert_eq!(!listener.policies.is_empty(), is_restricted, "{narrower}");
    }
}

#[test]
fn a_catch_all_expression_does_not_hide_a_newer_virtual_service() {
    let mut catch_all = virtual_service("shop", PAY, "/", OPERATOR);
    catch_all["spec"]["http"][0]["match"] = json!([{"uri": {"regex": ".*"}}]);
    let cluster = cluster(&[
        gateway(OPERATOR, PAY),
        catch_all,
        virtual_service("api", PAY, "/api", OPERATOR),
    ]);

    assert_eq!(served_by(&cluster, PAY, "/api").as_deref(), Some("api"));
    assert_eq!(served_by(&cluster, PAY, "/cart").as_deref(), Some("shop"));
}

#[test]
fn a_tcp_rule_gets_the_other_hosts_of_a_terminating_server_that_admit_it() {
    for (other, is_routed) in [(PAY, true), ("acme/pay.example.com", false)] {
        let mut server = gateway_with("shop", "TLS", &["db.example.com", other]);
        server["spec"]["servers"][0]["tls"] = json!({"mode": "SIMPLE", "credentialName": "site"});
        let [_, mut routes, _, service] =
            <[Value; 4]>::try_from(restricted_passthrough(PAY)).expect("four objects");
        let rule = routes["spec"]["tls"][0]["route"].take();
        routes["spec"] =
            json!({"hosts": ["db.example.com"], "gateways": ["site"], "tcp": [{"route": rule}]});

        assert_eq!(
            connection(&cluster(&[server, routes, service])).0,
            is_routed,
            "{other}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// `tenant.rs` cannot show this: it keeps its tenant off shared gateways, and only adds newer objects with equal settings.
    #[test]
    fn each_teams_site_follows_its_own_server_whatever_the_others_choose(
        teams in Just(["acme", "bank", "shop"]).prop_shuffle(),
        servers in prop::array::uniform3((prop::sample::select(&["*", "./*", "*.example.com", "TEAM.example.com"][..]), any::<bool>())),
    ) {
        let mut objects = Vec::new();
        for (team, (host, redirects)) in teams.into_iter().zip(servers) {
            let own = gateway(team, &host.replace("TEAM", team));
            objects.push(if redirects { redirecting(own) } else { own });
            objects.push(virtual_service(team, &format!("{team}.example.com"), "/app", team));
        }
        let cluster = cluster(&objects);

        for (team, (_, redirects)) in teams.into_iter().zip(servers) {
            let served = |path| served_by(&cluster, &format!("{team}.example.com"), path);
            let expected = if redirects { "redirect" } else { team };
            prop_assert_eq!(served("/app"), Some(expected.to_owned()), "{}", team);
            prop_assert!(redirects || served("/other").is_none());
        }
    }
}

#[test]
fn the_older_team_decides_whether_a_host_that_both_route_is_redirected() {
    for host in [PAY, "*"] {
        let plain = [
            gateway("shop", "*"),
            virtual_service("shop", host, "/", "shop"),
        ];
        let secure = [
            redirecting(gateway("bank", "*")),
            virtual_service("bank", host, "/", "bank"),
        ];

        for (objects, expected) in [
            ([&plain[..], &secure], "shop"),
            ([&secure[..], &plain], "redirect"),
        ] {
            assert_eq!(
                served_by(&cluster(&objects.concat()), PAY, "/").as_deref(),
                Some(expected)
            );
        }
    }
}

#[test]
fn a_host_that_another_team_redirects_is_reported() {
    let cluster = cluster(&[
        redirecting(gateway("bank", "*")),
        gateway("shop", "*"),
        virtual_service("shop", "*", "/", "shop"),
    ]);
    let findings = cluster.findings(Kind::VirtualService, "shop/site");
    assert!(
        findings.contains("bank/site/0/ redirects * to HTTPS"),
        "{findings}"
    );
}

#[test]
fn an_older_proxy_does_not_serve_a_redirected_route_at_a_plain_listener() {
    let cluster = cluster(&[
        gateway("shop", "*"),
        redirecting(gateway("bank", "*")),
        virtual_service("bank", PAY, "/", "bank"),
    ]);
    let routes = cluster.decoded::<wire::GatewayRoute>(ResourceType::GatewayRoute);
    assert_eq!(routes[0].attachments, []);
}

/// The proxy compiles equal rules only once.
#[test]
fn the_same_rules_redirect_on_one_port_only() {
    let mut own = redirecting(gateway("bank", "*"));
    let other = json!({"port": {"number": 81, "protocol": "HTTP"}, "hosts": ["*"]});
    own["spec"]["servers"] = json!([own["spec"]["servers"][0], other]);
    let mut site = virtual_service("bank", PAY, "/", "bank");
    site["spec"]["http"] = json!([{"directResponse": {"status": 200}}]);

    let cluster = cluster(&[gateway("shop", "*"), own, site]);

    assert_eq!(
        served_at(&cluster, 80, PAY, "/").as_deref(),
        Some("redirect")
    );
    assert_eq!(served_at(&cluster, 81, PAY, "/").as_deref(), Some("bank"));
}

#[test]
fn a_virtual_service_that_is_bound_to_both_kinds_of_server_redirects() {
    let mut site = virtual_service("shop", PAY, "/", "shop");
    site["spec"]["gateways"] = json!(["bank/site", "shop/site"]);
    let plain = gateway("bank", "*");
    let secure = redirecting(gateway("shop", "*"));

    for objects in [[&plain, &secure, &site], [&secure, &plain, &site]] {
        assert_eq!(
            served_by(&cluster(&objects.map(Value::clone)), PAY, "/").as_deref(),
            Some("redirect")
        );
    }
}
