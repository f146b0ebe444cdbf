// SPDX-License-Identifier: Apache-2.0
//! A mistake in a route's ExternalAuth filter or in its GatewayPolicy must not leave its requests open.

use kinds::parse::{Format, ParsedItem, SecurityImpact, parse};
use kinds::{Event, Kind};
use model::output::xds::ResourceType;
use proto::waypoint as wire;
use proto::waypoint::gateway_route::Route;

use super::Cluster;

const EDGE: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge, namespace: shop}
spec:
  gatewayClassName: istio
  listeners: [{name: http, port: 80, protocol: HTTP}, {name: tcp, port: 9000, protocol: TCP}]
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, spec: {ports: [{name: http, port: 80}]}}
";

const GUARDED: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: site, namespace: shop}
spec:
  parentRefs: [{name: edge}]
  hostnames: [pay.example.com]
  rules:
  - matches: [{path: {value: /account}}]
    backendRefs: [{name: web, port: 80}]
    filters: [{type: ExternalAuth, externalAuth: {protocol: HTTP, backendRef: {name: web, port: 80}}}]
";

const TCP_ROUTE: &str = "
apiVersion: gateway.networking.k8s.io/v1alpha2
kind: TCPRoute
metadata: {name: site, namespace: shop}
spec: {parentRefs: [{name: edge}], rules: [{backendRefs: [{name: web, port: 80}]}]}
";

/// Applies each document as a manifest directory does that has no earlier form of it.
fn cluster(documents: &[&str]) -> Cluster {
    let mut cluster = Cluster::of(EDGE);
    let items = documents.iter().flat_map(|text| parse(text, Format::Yaml));
    let objects = items.filter_map(|item| match item {
        ParsedItem::Object { object, .. } => Some(object),
        ParsedItem::Finding(finding) => match finding.impact {
            SecurityImpact::Policy(placeholder) => Some(placeholder.unpack()),
            _ => None,
        },
    });
    cluster.apply_events(objects.map(Event::Applied).collect());
    cluster
}

fn only_route(cluster: &Cluster) -> Option<wire::GatewayRoute> {
    cluster.decoded(ResourceType::GatewayRoute).pop()
}

fn policy(target: &str, settings: &str) -> String {
    format!(
        "{{apiVersion: culvert.io/v1alpha1, kind: GatewayPolicy, metadata: {{name: only, namespace: shop}}, spec: {{targetRefs: [{{{target}}}], {settings}}}}}"
    )
}

#[test]
fn a_guarded_route_with_a_mistake_keeps_its_host_closed() {
    for (written, mistaken) in [
        ("    filters:", "  filters:"),
        ("    filters:", "filters:"),
        ("    filters:", "    filter:"),
        ("{name: edge}", "{name: edge, kind: gateway}"),
        (
            "{name: edge}",
            "{name: edge, group: gateway.networking.k8s.io/v1}",
        ),
        ("[{name: edge}]", "{name: edge}"),
        ("parentRefs:", "parentRef:"),
        ("hostnames:", "hostname:"),
        ("hostnames:", "hosts:"),
        ("[pay.example.com]", "pay.example.com"),
        ("pay.example.com", "'pay.example.com:80'"),
        ("pay.example.com", "pay.example.com."),
        ("pay.example.com", "'https://pay.example.com/'"),
        ("{value: /account}", "{valeu: /account}"),
        ("port: 80}}}", "port: http}}}"),
    ] {
        let cluster = cluster(&[&GUARDED.replace(written, mistaken)]);

        let route = only_route(&cluster).unwrap_or_else(|| panic!("{mistaken}: no route"));
        assert_eq!(
            route.attachments[0].hostnames,
            ["pay.example.com"],
            "{mistaken}"
        );
        let Some(Route::Http(route)) = route.route else {
            panic!("{mistaken}: not HTTP");
        };
        let is_closed =
            |rule: &wire::HttpRule| !rule.invalid.is_empty() || !rule.filters.is_empty();
        assert!(
            !route.rules.is_empty() && route.rules.iter().all(is_closed),
            "{mistaken}: {route:?}"
        );
        assert_ne!(
            cluster.findings(Kind::HTTPRoute, "shop/site"),
            "",
            "{mistaken}"
        );
    }
}

#[test]
fn a_guarded_route_with_a_mistake_keeps_its_path_from_a_shorter_prefix() {
    for (written, mistaken) in [
        (
            "{value: /account}",
            "{type: RegularExpression, value: '^/account(?!x).*'}",
        ),
        ("{value: /account}", "{type: Regex, value: '/account.*'}"),
        ("{value: /account}", "{value: account/}"),
        ("{value: /account}", "{prefix: /account}"),
        ("matches:", "match:"),
        ("rules:", "rule:"),
        ("  rules:", "  timeout: 5s\n  rules:"),
        ("port: 80}}}", "port: http}}}"),
        ("io/v1", "io/v1alpha2"),
        ("{name: edge}", "edge"),
        ("{name: edge}", "{name: shop/edge}"),
        ("{name: edge}", "{name: edge, port: '80'}"),
        ("{name: edge}", "{name: edge, group: networking.istio.io}"),
        ("[pay.example.com]", "['pay.example.com, b.example.com']"),
    ] {
        let cluster = cluster(&[&GUARDED.replace(written, mistaken)]);
        let Some(Route::Http(route)) = only_route(&cluster).and_then(|route| route.route) else {
            panic!("{mistaken}: no route");
        };

        let closed = route
            .rules
            .iter()
            .filter(|rule| !rule.invalid.is_empty() || !rule.filters.is_empty());
        let mut paths = closed
            .flat_map(|rule| &rule.matches)
            .filter_map(|entry| entry.path.clone()?.kind);
        assert!(
            paths.any(|path| path == wire::path_match::Kind::Prefix("/account".to_owned())),
            "{mistaken}: {route:?}"
        );
    }
}

#[test]
fn an_unknown_key_of_an_open_route_is_only_reported() {
    let open = GUARDED.replace(
        "    filters: [{type: ExternalAuth, externalAuth:",
        "  other: [{key:",
    );
    let cluster = cluster(&[&open]);

    let route = only_route(&cluster).and_then(|route| route.route);
    assert!(matches!(route, Some(Route::Http(route)) if route.rules[0].invalid.is_empty()));
    assert_eq!(
        cluster.findings(Kind::HTTPRoute, "shop/site"),
        "spec.other: is not known\n"
    );
}

#[test]
fn an_address_list_on_a_tcp_route_refuses_its_connections() {
    let restricting = policy(
        "group: gateway.networking.k8s.io, kind: TCPRoute, name: site",
        "clientAddresses: {allow: [192.0.2.1]}",
    );
    let is_refused =
        |documents: &[&str]| match only_route(&cluster(documents)).and_then(|route| route.route) {
            Some(Route::Tcp(route)) => matches!(
                route.backends[0].target,
                Some(wire::tcp_backend::Target::Invalid(_))
            ),
            other => panic!("{other:?}"),
        };

    assert!(!is_refused(&[TCP_ROUTE]));
    assert!(is_refused(&[TCP_ROUTE, &restricting]));
}

#[test]
fn revocation_lists_on_a_route_refuse_its_requests() {
    let misplaced = policy(
        "group: gateway.networking.k8s.io, kind: HTTPRoute, name: site",
        "clientCertificates: {crlSecrets: [crl]}",
    );
    let route = only_route(&cluster(&[GUARDED, &misplaced])).and_then(|route| route.route);

    assert!(
        matches!(route, Some(Route::Http(route)) if route.policies[0].invalid.contains("needs a gateway"))
    );
}

#[test]
fn an_address_list_covers_the_gateway_of_its_deployment_or_invalid_section() {
    for target in [
        "group: apps, kind: Deployment, name: edge-istio",
        "group: gateway.networking.k8s.io, kind: Gateway, name: edge, sectionName: TCP",
    ] {
        let cluster = cluster(&[&policy(target, "clientAddresses: {allow: [192.0.2.1]}")]);

        let gateway = cluster
            .decoded::<wire::Gateway>(ResourceType::Gateway)
            .remove(0);
        assert_eq!(gateway.common_policies, [0], "{target}");
    }
}
