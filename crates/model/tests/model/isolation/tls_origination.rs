// SPDX-License-Identifier: Apache-2.0
//! TLS origination that is refused or mistaken closes its host, and never becomes plaintext.

use kinds::Kind;
use kinds::parse::Format;
use model::output::xds::ResourceType;
use proto::waypoint as wire;

use super::{Cluster, manifests, source_events};

const SHOP: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{value: 10.96.0.9}]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: bank, namespace: shop, labels: {istio.io/use-waypoint: wp}}
spec: {hosts: [bank.example], resolution: DNS, ports: [{name: http, number: 80, protocol: HTTP}]}
";

const SELECTED: &str =
    "workloadSelector: {matchLabels: {app: a}}, trafficPolicy: {tls: {mode: SIMPLE}}";

#[derive(Debug, PartialEq)]
enum Sent {
    Plaintext,
    Tls,
    Nothing,
}

fn rule(namespace: &str, name: &str, spec: &str) -> String {
    format!(
        "---\n{{apiVersion: networking.istio.io/v1, kind: DestinationRule, metadata: {{name: {name}, namespace: {namespace}}}, \
         spec: {{host: bank.example, {spec}}}}}\n"
    )
}

fn policy(spec: &str) -> String {
    format!(
        "---\n{{apiVersion: gateway.networking.k8s.io/v1, kind: BackendTLSPolicy, metadata: {{name: x, namespace: shop}}, \
         spec: {{validation: {{hostname: bank.example, wellKnownCACertificates: System}}, {spec}}}}}\n"
    )
}

fn cluster(objects: &str) -> Cluster {
    let mut cluster = Cluster::with_public_entries(SHOP);
    cluster.apply_events(source_events(objects, Format::Yaml));
    cluster
}

fn sent(cluster: &Cluster) -> Sent {
    let services = cluster.decoded::<wire::Service>(ResourceType::WaypointService);
    let port = &services[0].ports[0];
    if format!("{:?}", port.tables).contains("cannot be applied") {
        Sent::Nothing
    } else if port
        .traffic_policy
        .as_ref()
        .is_some_and(|policy| policy.tls.is_some())
    {
        Sent::Tls
    } else {
        Sent::Plaintext
    }
}

#[test]
fn a_mistaken_rule_closes_its_host_with_a_finding() {
    for spec in [
        SELECTED,
        "trafficPolicy: {tls: null}",
        "trafficPolicy: {tls: {mode: null}}",
        "trafficPolicy: {tls: {sni: bank.example}}",
        "trafficPolicy: {tls: {mdoe: SIMPLE}}",
        "trafficPolicy: {tsl: {mode: SIMPLE}}",
        "traficPolicy: {tls: {mode: MUTUAL}}",
        "trafficPolicy: {connectionPool: {tls: {mode: SIMPLE}}}",
        "trafficPolicy: {tls: {mode: SIMPLE, caCertificate: /etc/ca.pem}}",
        "trafficPolicy: {tls: {mode: SIMPLE}, subjectAltNames: [x.example]}",
        "trafficPolicy: {portLevelSettings: [{tls: {mode: SIMPLE}}]}",
        "trafficPolicy: {portLevelSettings: [{port: {number: 80}, tls: {mode: SIMPLE}}, {port: {number: 80}}]}",
        "trafficPolicy: {tls: {mode: SIMPLE}, connectionPool: {tcp: {maxConnections: many}}}",
    ] {
        let cluster = cluster(&rule("shop", "x", spec));
        assert_eq!(sent(&cluster), Sent::Nothing, "{spec}");
        assert_ne!(
            cluster.findings(Kind::DestinationRule, "shop/x"),
            "",
            "{spec}"
        );
    }
}

#[test]
fn the_mesh_configuration_can_forbid_unverified_tls() {
    let unverified = "trafficPolicy: {tls: {mode: SIMPLE, insecureSkipVerify: true}}";
    let mut cluster = cluster(&rule("shop", "x", unverified));
    for (setting, expected) in [("FORBID", Sent::Nothing), ("ALLOW", Sent::Tls)] {
        cluster.apply(&manifests(&format!(
            "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: istio, namespace: istio-system}}, \
             data: {{mesh: 'insecureSkipVerify: {setting}'}}}}"
        )));
        assert_eq!(sent(&cluster), expected);
        let findings = cluster.findings(Kind::DestinationRule, "shop/x");
        assert_eq!(
            findings.contains("forbids"),
            setting == "FORBID",
            "{findings}"
        );
    }
}

#[test]
fn a_rule_that_loses_to_an_older_one_still_forbids_plaintext() {
    let objects = rule(
        "shop",
        "a",
        "trafficPolicy: {loadBalancer: {simple: RANDOM}}",
    ) + &rule("shop", "b", "trafficPolicy: {tls: {mode: SIMPLE}}");
    let cluster = cluster(&objects);
    assert_eq!(sent(&cluster), Sent::Nothing);
    assert!(
        cluster
            .findings(Kind::DestinationRule, "shop/b")
            .contains("an older rule")
    );
}

#[test]
fn the_subsets_and_the_policy_of_one_host_may_be_in_different_rules() {
    let subset = |name: &str| format!("subsets: [{{name: {name}, labels: {{version: {name}}}}}]");
    let objects = rule("shop", "a", &subset("v1"))
        + &rule("shop", "b", "trafficPolicy: {tls: {mode: SIMPLE}}")
        + &rule("shop", "c", &subset("v2"))
        + "---\n{apiVersion: networking.istio.io/v1, kind: VirtualService, metadata: {name: bank, namespace: shop}, \
           spec: {hosts: [bank.example], http: [{route: [{destination: {host: bank.example, subset: v2}}]}]}}\n";
    let cluster = cluster(&objects);
    assert_eq!(sent(&cluster), Sent::Tls);

    let services = cluster.decoded::<wire::Service>(ResourceType::WaypointService);
    let tables = format!("{:?}", services[0].ports[0].tables);
    assert!(
        tables.contains(r#"name: "v2""#) && tables.contains("tls: Some("),
        "{tables}"
    );
}

#[test]
fn rules_that_lose_no_tls_leave_the_host_open() {
    let own = |spec| rule("shop", "x", spec);
    let with_tls = rule("shop", "y", "trafficPolicy: {tls: {mode: SIMPLE}}");
    for (objects, expected) in [
        (own("trafficPolicy: {tls: {}}"), Sent::Plaintext),
        (
            own("trafficPolicy: {loadBalancr: {simple: RANDOM}}"),
            Sent::Plaintext,
        ),
        (
            own("trafficPolicy: {connectionPool: {tcp: {maxConnections: many}}}"),
            Sent::Plaintext,
        ),
        (
            own("workloadSelector: {}, trafficPolicy: {tls: {mode: ISTIO_MUTUAL}}"),
            Sent::Plaintext,
        ),
        (rule("acme", "x", SELECTED), Sent::Plaintext),
        (rule("istio-system", "x", SELECTED), Sent::Plaintext),
        (own(SELECTED) + &with_tls, Sent::Tls),
    ] {
        assert_eq!(sent(&cluster(&objects)), expected, "{objects}");
    }
}

#[test]
fn a_policy_with_a_mistaken_target_closes_the_service_that_it_names() {
    let entry = "group: networking.istio.io, kind: ServiceEntry, name: bank";
    for (spec, expected) in [
        (format!("targetRefs: [{{{entry}}}]"), Sent::Tls),
        (
            format!("targetRefs: [{{{entry}, sectionName: htp}}]"),
            Sent::Nothing,
        ),
        (format!("targetRef: {{{entry}}}"), Sent::Nothing),
        (format!("targetRefs: {{{entry}}}"), Sent::Tls),
        (
            format!("targetRefs: [{{{entry}, sectionName: 80}}]"),
            Sent::Tls,
        ),
        (
            "targetRefs: [{group: '', kind: ServiceEntry, name: bank}]".to_owned(),
            Sent::Nothing,
        ),
        (
            "targetRefs: [{group: other.example, kind: Pool, name: bank}]".to_owned(),
            Sent::Plaintext,
        ),
    ] {
        assert_eq!(sent(&cluster(&policy(&spec))), expected, "{spec}");
    }

    let unreadable = policy(&format!("targetRefs: [{{{entry}}}]")).replace("System", "[System]");
    assert_eq!(sent(&cluster(&unreadable)), Sent::Nothing);
}

#[test]
fn a_tenants_entry_for_the_same_host_gets_no_client_certificate() {
    let shared = SHOP.replace("HBONE}", "HBONE, allowedRoutes: {namespaces: {from: All}}}");
    let tenant = "
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: bank, namespace: acme, labels: {istio.io/use-waypoint: wp, istio.io/use-waypoint-namespace: shop}}
spec: {hosts: [bank.example], resolution: DNS, ports: [{name: http, number: 80, protocol: HTTP}]}
";
    let mutual = rule(
        "shop",
        "x",
        "trafficPolicy: {tls: {mode: MUTUAL, credentialName: bank}}",
    );
    let mut cluster = Cluster::of(&(shared + tenant + &mutual));
    // The first service is acme's.
    assert_eq!(sent(&cluster), Sent::Nothing);

    // The rule is then meant for the only entry.
    cluster.delete(Kind::ServiceEntry, "shop/bank");
    assert_eq!(sent(&cluster), Sent::Tls);

    cluster.apply(&manifests(&mutual.replace("bank.example", "'*.example'")));
    assert_eq!(sent(&cluster), Sent::Nothing);
}

#[test]
fn the_names_of_a_service_entry_are_the_default_for_its_rule() {
    let shop = SHOP.replace(
        "resolution: DNS",
        "resolution: DNS, subjectAltNames: [entry.example]",
    );
    for (names, expected) in [("", "entry.example"), ("rule.example", "rule.example")] {
        let spec = format!("trafficPolicy: {{tls: {{mode: SIMPLE, subjectAltNames: [{names}]}}}}");
        let cluster = Cluster::of(&format!("{shop}{}", rule("shop", "x", &spec)));

        let mut services = cluster.decoded::<wire::Service>(ResourceType::WaypointService);
        let policy = services.remove(0).ports.remove(0).traffic_policy;
        let tls = policy.and_then(|policy| policy.tls).expect("TLS");
        assert_eq!(tls.subject_alt_names, [expected]);
    }
}

#[test]
fn a_route_at_a_shared_waypoint_keeps_the_tls_of_the_waypoints_and_the_services_namespace() {
    const SHARED: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE, allowedRoutes: {namespaces: {from: All}}}]
status: {addresses: [{value: 10.96.0.9}]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: bank, namespace: acme, labels: {istio.io/use-waypoint: wp, istio.io/use-waypoint-namespace: shop}}
spec: {hosts: [bank.example], resolution: DNS, ports: [{name: http, number: 80, protocol: HTTP}]}
";
    let tables = |rules: &str, route_namespace: &str| {
        let route = format!(
            "---\n{{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {{name: r, namespace: {route_namespace}}}, spec: {{\
             parentRefs: [{{group: networking.istio.io, kind: ServiceEntry, name: bank, namespace: acme}}], \
             rules: [{{backendRefs: [{{group: networking.istio.io, kind: Hostname, name: bank.example, port: 80}}]}}]}}}}\n"
        );
        let cluster = Cluster::with_public_entries(&[SHARED, rules, &route].concat());
        let services = cluster.decoded::<wire::Service>(ResourceType::WaypointService);
        format!("{:?}", services[0].ports[0].tables)
    };

    let private = "exportTo: [.], trafficPolicy: {tls: {mode: SIMPLE}}";
    for (owner, route_namespace) in [("shop", "acme"), ("shop", "beta"), ("acme", "beta")] {
        let tables = tables(&rule(owner, "tls", private), route_namespace);
        assert!(
            tables.contains("tls: Some(") && !tables.contains("traffic_policy: None"),
            "{owner}, {route_namespace}: {tables}"
        );
    }

    let own = rule(
        "acme",
        "own",
        "trafficPolicy: {loadBalancer: {simple: RANDOM}}",
    );
    assert!(tables(&(rule("shop", "tls", private) + &own), "acme").contains("cannot be applied"));
}

#[test]
fn a_subset_that_loses_to_an_older_one_still_forbids_plaintext() {
    let newer = "trafficPolicy: {loadBalancer: {simple: RANDOM}}, subsets: [{name: v1, trafficPolicy: {tls: {mode: SIMPLE}}}]";
    let objects = rule("shop", "a", "subsets: [{name: v1}]")
        + &rule("shop", "b", newer)
        + "---\n{apiVersion: networking.istio.io/v1, kind: VirtualService, metadata: {name: bank, namespace: shop}, \
           spec: {hosts: [bank.example], http: [{route: [{destination: {host: bank.example, subset: v1}}]}]}}\n";
    assert_eq!(sent(&cluster(&objects)), Sent::Nothing);
}

/// Why the route of a Service at the waypoint of `acme` to this backend is refused, or its destination.
fn routed_from_acme(backend: &str, objects: &str) -> String {
    let waypoint = SHOP
        .split("---")
        .next()
        .unwrap_or_default()
        .replace("shop", "acme")
        .replace(".9", ".8");
    let cluster = cluster(&format!(
        "{waypoint}---
{{apiVersion: v1, kind: Service, metadata: {{name: front, namespace: acme, labels: {{istio.io/use-waypoint: wp}}}}, spec: {{clusterIP: 10.96.0.7, ports: [{{name: http, port: 80}}]}}}}
---
{{apiVersion: v1, kind: Service, metadata: {{name: alias, namespace: acme}}, spec: {{type: ExternalName, externalName: bank.example}}}}
---
{{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {{name: front, namespace: acme}},
  spec: {{parentRefs: [{{group: '', kind: Service, name: front}}], rules: [{{backendRefs: [{{{backend}, port: 80}}]}}]}}}}
{objects}"
    ));
    let services = cluster.decoded::<wire::Service>(ResourceType::WaypointService);
    let front = services
        .iter()
        .find(|service| service.namespace == "acme")
        .expect("served");
    format!(
        "{:?}",
        front.ports[0].tables[0].http[0].rules[0].backends[0].target
    )
}

#[test]
fn a_route_sends_no_plaintext_where_a_direct_call_or_an_alias_has_tls() {
    const HOST: &str = "group: networking.istio.io, kind: Hostname, name: bank.example";
    let private = "exportTo: [.], trafficPolicy: {tls: {mode: SIMPLE}}";

    for (backend, objects) in [
        (HOST, rule("shop", "x", private)),
        (
            "name: alias",
            rule("acme", "x", private).replace("bank.example", "alias"),
        ),
        (
            "name: alias",
            policy("targetRefs: [{group: '', kind: Service, name: alias}]").replace("shop", "acme"),
        ),
    ] {
        assert!(routed_from_acme(backend, "").starts_with("Some(Destination"));
        let target = routed_from_acme(backend, &objects);
        assert!(target.contains("asks for TLS"), "{objects}: {target}");
    }
}

#[test]
fn a_gateway_sends_no_plaintext_where_the_namespace_of_a_host_asks_for_tls() {
    const ROUTE: &str = "---
{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: edge, namespace: edge},
 spec: {gatewayClassName: istio, listeners: [{name: http, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}}]}}
---
{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: bank, namespace: shop},
 spec: {parentRefs: [{name: edge, namespace: edge}], rules: [{backendRefs: [{group: networking.istio.io, kind: Hostname, name: bank.example, port: 80}]}]}}
";
    let tls = |export_to: &str| {
        let spec = format!("exportTo: [{export_to}], trafficPolicy: {{tls: {{mode: SIMPLE}}}}");
        rule("shop", "x", &spec)
    };
    let wildcard = |rule: String| rule.replace("bank.example", "'*.example'");
    let at_gateway = |policy: &str| rule("edge", "y", &format!("trafficPolicy: {{{policy}}}"));
    let entry = |namespace: &str, protocol: &str, export_to: &str| {
        format!(
            "---\n{{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {{name: bank, namespace: {namespace}}}, \
             spec: {{hosts: [bank.example], exportTo: ['{export_to}'], resolution: DNS, ports: [{{name: web, number: 80, protocol: {protocol}}}]}}}}\n"
        )
    };

    for (objects, expected) in [
        (tls("edge"), "tls: Some("),
        (
            tls("'*'").replace("shop", "istio-system")
                + &wildcard(at_gateway("loadBalancer: {simple: RANDOM}")),
            "istio-system/x asks for TLS",
        ),
        (tls("."), "exportTo does not include edge"),
        (wildcard(tls(".")), "exportTo does not include edge"),
        (
            tls(".") + &entry("shop", "TCP", "*"),
            "exportTo does not include edge",
        ),
        (
            tls("'*'") + &wildcard(at_gateway("loadBalancer: {simple: RANDOM}")),
            "edge/y takes precedence",
        ),
        (
            tls("'*'") + &wildcard(at_gateway("tls: {mode: DISABLE}")),
            "edge/y takes precedence",
        ),
        (
            tls("'*'") + &at_gateway("tls: {mode: DISABLE}"),
            "hostname: \"bank.example\"",
        ),
        (
            entry("shop", "HTTP", ".") + &entry("other", "HTTP", "*"),
            "is exported to the namespace edge",
        ),
    ] {
        let cluster = cluster(&format!("{objects}{ROUTE}"));
        let routes = format!(
            "{:?}",
            cluster.decoded::<wire::GatewayRoute>(ResourceType::GatewayRoute)
        );
        assert!(routes.contains(expected), "{objects}: {routes}");
    }
}

#[test]
fn too_many_policies_close_their_target() {
    let one = policy("targetRefs: [{group: networking.istio.io, kind: ServiceEntry, name: bank}]");
    for (count, expected) in [(64, Sent::Tls), (65, Sent::Nothing)] {
        let policies = (0..count).map(|n| one.replace("name: x", &format!("name: x{n}")));
        assert_eq!(sent(&cluster(&String::from_iter(policies))), expected);
    }
}

#[test]
fn a_policy_for_an_entry_that_is_not_read_closes_the_host() {
    let (_, entry) = SHOP.split_once("---").expect("two objects");
    let copies = (100..300).map(|n| {
        format!(
            "---{}",
            entry.replace("name: bank", &format!("name: copy{n}"))
        )
    });
    let entries = String::from_iter(copies);
    assert_eq!(sent(&cluster(&entries)), Sent::Plaintext);

    let last =
        policy("targetRefs: [{group: networking.istio.io, kind: ServiceEntry, name: copy299}]");
    assert_eq!(sent(&cluster(&(entries + &last))), Sent::Nothing);
}

#[test]
fn a_policy_with_a_mistaken_kind_or_group_still_applies() {
    let valid =
        policy("targetRefs: [{group: networking.istio.io, kind: ServiceEntry, name: bank}]");
    for (right, wrong) in [
        ("TLSPolicy", "TlsPolicy"),
        ("gateway.networking", "networking"),
    ] {
        assert_eq!(
            sent(&cluster(&valid.replace(right, wrong))),
            Sent::Tls,
            "{wrong}"
        );
    }
}

#[test]
fn tls_for_a_missing_port_is_reported() {
    let spec = "trafficPolicy: {portLevelSettings: [{port: {number: 443}, tls: {mode: SIMPLE}}]}";
    let findings = cluster(&rule("shop", "x", spec)).findings(Kind::DestinationRule, "shop/x");
    assert!(findings.contains("has no port 443"), "{findings}");
}

#[test]
fn tls_that_the_choice_of_a_rule_leaves_unused_is_reported() {
    const TLS: &str = "trafficPolicy: {tls: {mode: SIMPLE}}";
    let wildcard = |objects: &str| {
        objects
            .replace("bank.example", "'*.example'")
            .replace("DNS", "NONE")
    };
    let balancing = rule(
        "shop",
        "x",
        "trafficPolicy: {loadBalancer: {simple: RANDOM}}",
    );
    for (objects, name, expected) in [
        (rule("other", "x", TLS), "other/x", "move it to shop"),
        (
            wildcard(SHOP) + &rule("shop", "x", TLS),
            "shop/x",
            "add an entry for bank.example",
        ),
        (
            wildcard(&rule("shop", "all", TLS)) + &balancing,
            "shop/x",
            "replaces shop/all",
        ),
    ] {
        let findings = cluster(&objects).findings(Kind::DestinationRule, name);
        assert!(findings.contains(expected), "{objects}: {findings}");
    }
}

#[test]
fn the_policies_of_many_hosts_with_many_ports_are_not_resolved() {
    let hosts = Vec::from_iter((1..=100).map(|n| format!("h{n}.example")));
    let ports =
        Vec::from_iter((1..=100).map(|n| format!("{{name: p{n}, number: {n}, protocol: HTTP}}")));
    let entry = SHOP
        .replace("bank.example", &hosts.join(","))
        .replace("{name: http, number: 80, protocol: HTTP}", &ports.join(","));

    let findings = cluster(&entry).findings(Kind::ServiceEntry, "shop/bank");
    assert!(
        findings.contains("at its waypoint, which refuses its traffic"),
        "{findings}"
    );
}

#[test]
fn a_wildcard_rule_of_the_waypoints_namespace_removes_no_check_of_a_tenant() {
    let shared = SHOP
        .replace("HBONE}", "HBONE, allowedRoutes: {namespaces: {from: All}}}")
        .replace(
            "namespace: shop, labels: {",
            "namespace: acme, labels: {istio.io/use-waypoint-namespace: shop, ",
        );
    let tls = |namespace, settings| {
        let spec = format!("trafficPolicy: {{tls: {{mode: SIMPLE, {settings}}}}}");
        rule(namespace, "x", &spec)
    };

    for (tenants, hosts, host, expected) in [
        ("", "insecureSkipVerify: true", "'*.example'", Sent::Nothing),
        (
            "subjectAltNames: [a.example]",
            "",
            "'*.example'",
            Sent::Nothing,
        ),
        (
            "caCertificates: /etc/ca.pem",
            "",
            "'*.example'",
            Sent::Nothing,
        ),
        ("", "", "'*.example'", Sent::Tls),
        (
            "insecureSkipVerify: true",
            "insecureSkipVerify: true",
            "'*.example'",
            Sent::Tls,
        ),
        ("", "insecureSkipVerify: true", "bank.example", Sent::Tls),
    ] {
        let rules = tls("acme", tenants) + &tls("shop", hosts).replace("bank.example", host);
        assert_eq!(
            sent(&Cluster::of(&format!("{shared}{rules}"))),
            expected,
            "{rules}"
        );
    }
}
