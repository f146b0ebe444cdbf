// SPDX-License-Identifier: Apache-2.0
//! Whose ServiceEntries lead calls for an outside host elsewhere, and whose DestinationRules keep them from leaving in plaintext.

use mesh::egress::{Call, NextHop};
use model::finding::Severity;

use super::{Cluster, PUBLIC_ENTRIES, index_of, manifests};

const HOST: &str = "pay.example.com";
const HTTP: &str = "ports: [{name: http, number: 80, protocol: HTTP}]";

fn entry(namespace: &str, metadata: &str, spec: &str) -> String {
    format!(
        "---\n{{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {{name: pay, namespace: {namespace}, {metadata}}}, spec: {{{spec}}}}}\n"
    )
}

fn plain(namespace: &str, metadata: &str) -> String {
    entry(
        namespace,
        metadata,
        &format!("hosts: [{HOST}], resolution: DNS, {HTTP}"),
    )
}

fn mock(namespace: &str, metadata: &str) -> String {
    let spec = format!(
        "hosts: [{HOST}], resolution: STATIC, workloadSelector: {{labels: {{app: mock}}}}, {HTTP}"
    );
    entry(namespace, metadata, &spec)
}

fn rule(namespace: &str, spec: &str) -> String {
    format!(
        "---\n{{apiVersion: networking.istio.io/v1, kind: DestinationRule, metadata: {{name: pay, namespace: {namespace}}}, spec: {{{spec}}}}}\n"
    )
}

fn tls(namespace: &str, mode: &str) -> String {
    rule(
        namespace,
        &format!("host: {HOST}, trafficPolicy: {{tls: {{mode: {mode}}}}}"),
    )
}

fn waypoint(namespace: &str) -> String {
    format!(
        "---\n{{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {{name: own, namespace: {namespace}, labels: {{istio.io/waypoint-for: all}}}}, \
         spec: {{gatewayClassName: istio-waypoint, listeners: [{{name: mesh, port: 15008, protocol: HBONE}}]}}, \
         status: {{addresses: [{{type: IPAddress, value: 10.96.0.8}}]}}}}\n"
    )
}

/// With the namespace `egress` listed.
fn cluster(text: &str) -> Cluster {
    let index =
        index_of(|installation| installation.egress.entry_namespaces = vec!["egress".into()]);
    Cluster::new(index, &manifests(text))
}

/// The namespaces of the entries that a client may get.
fn seen_by(cluster: &Cluster, client: &str, host: &str) -> Vec<String> {
    let store = cluster.store();
    let visible = store.services_by_host(host).filter(|service| {
        service.is_visible_to(Some(client)) && (service.canonical || *service.namespace == *client)
    });
    visible
        .map(|service| service.namespace.to_string())
        .collect()
}

#[test]
fn a_tenants_entry_that_redirects_is_only_for_its_own_namespace() {
    let dns = format!("hosts: [{HOST}], resolution: DNS");
    for redirecting in [
        mock("acme", ""),
        plain("acme", "labels: {istio.io/use-waypoint: own}"),
        entry(
            "acme",
            "",
            &format!("hosts: [{HOST}], addresses: [192.0.2.1], resolution: NONE, {HTTP}"),
        ),
        entry(
            "acme",
            "",
            &format!("hosts: [{HOST}], addresses: [192.0.2.0/24, 192.0.2.1/32], {HTTP}"),
        ),
        entry(
            "acme",
            "",
            &format!("{dns}, endpoints: [{{address: acme.example.com}}], {HTTP}"),
        ),
        entry(
            "acme",
            "",
            &format!("{dns}, addresses: [192.0.2.1], {HTTP}"),
        ),
        entry(
            "acme",
            "",
            &format!(
                "{dns}, exportTo: ['.', shop], ports: [{{name: http, number: 80, targetPort: 81}}]"
            ),
        ),
    ] {
        let cluster = cluster(&redirecting);

        assert_eq!(seen_by(&cluster, "acme", HOST), ["acme"], "{redirecting}");
        assert_eq!(seen_by(&cluster, "shop", HOST), [""; 0], "{redirecting}");
        let findings = format!("{:?}", cluster.index.findings_from(Severity::Info));
        assert!(findings.contains("only clients in acme"), "{findings}");
    }
}

#[test]
fn the_waypoint_of_a_tenants_declared_workload_is_private() {
    for (namespace, is_private) in [("acme", true), ("egress", false)] {
        let waypoint = waypoint(namespace);
        let bound = "labels: {istio.io/use-waypoint: own}";
        let workload_entry = format!(
            "---\n{{apiVersion: networking.istio.io/v1, kind: WorkloadEntry, metadata: {{name: pay, namespace: {namespace}, {bound}}}, spec: {{address: 192.0.2.1}}}}\n"
        );
        let spec = format!(
            "hosts: [pay.{namespace}.svc.cluster.local], resolution: STATIC, endpoints: [{{address: 192.0.2.1, {bound}}}], {HTTP}"
        );

        for declared in [workload_entry, entry(namespace, "", &spec)] {
            let cluster = cluster(&format!("{waypoint}{declared}"));
            let findings = format!("{:?}", cluster.index.findings_from(Severity::Info));
            let is_reported = is_private && declared.contains("WorkloadEntry");
            assert_eq!(findings.contains("are refused"), is_reported, "{findings}");

            let store = cluster.store();
            let Some(mesh::AddressOwner::Workload(workload)) =
                store.find("", [192, 0, 2, 1].into(), Some("shop"))
            else {
                panic!("no workload has the address: {declared}");
            };
            assert!(workload.waypoint.is_some(), "{declared}");
            assert_eq!(workload.private_waypoint, is_private, "{declared}");
        }
    }
}

#[test]
fn a_rule_for_the_meshs_own_tls_needs_no_waypoint() {
    for (mode, is_reported) in [("ISTIO_MUTUAL", false), ("SIMPLE", true)] {
        let cluster = cluster(&(plain("acme", "") + &tls("acme", mode)));
        let findings = format!("{:?}", cluster.index.findings_from(Severity::Info));
        assert_eq!(findings.contains("NoWaypoint"), is_reported, "{findings}");
    }
}

#[test]
fn a_tenants_range_with_a_waypoint_gets_no_other_namespaces_calls() {
    let spec = format!("hosts: [{HOST}], addresses: [192.0.2.0/24], resolution: NONE, {HTTP}");
    let store = cluster(&entry(
        "acme",
        "labels: {istio.io/use-waypoint: own}",
        &spec,
    ))
    .store();
    let is_found = |client| {
        store
            .find("", [192, 0, 2, 1].into(), Some(client))
            .is_some()
    };

    assert_eq!(["acme", "shop"].map(is_found), [true, false]);
}

#[test]
fn other_entries_stay_shared() {
    let inside = "db.acme.svc.cluster.local";
    for (objects, host, owner) in [
        (plain("acme", ""), HOST, "acme"),
        (mock("egress", ""), HOST, "egress"),
        (mock("istio-system", ""), HOST, "istio-system"),
        (mock("acme", "") + PUBLIC_ENTRIES, HOST, "acme"),
        (mock("acme", "").replace(HOST, inside), inside, "acme"),
    ] {
        assert_eq!(
            seen_by(&cluster(&objects), "shop", host),
            [owner],
            "{objects}"
        );
    }
}

#[test]
fn a_listed_namespace_keeps_its_host_from_a_tenants_older_entry() {
    let older = plain("acme", "creationTimestamp: '2001-01-01T00:00:00Z'");
    let newer = mock("egress", "creationTimestamp: '2002-01-01T00:00:00Z'");

    assert_eq!(
        seen_by(&cluster(&(older + &newer)), "shop", HOST),
        ["egress"]
    );
}

#[test]
fn plaintext_is_forbidden_where_a_sidecar_would_originate_tls() {
    let with = |extra: &str| {
        rule(
            "egress",
            &format!("host: {HOST}, {extra}, trafficPolicy: {{tls: {{mode: SIMPLE}}}}"),
        )
    };
    let other_port = rule(
        "egress",
        &format!(
            "host: {HOST}, trafficPolicy: {{portLevelSettings: [{{port: {{number: 443}}, tls: {{mode: SIMPLE}}}}]}}"
        ),
    );
    let route = format!(
        "---\n{{apiVersion: networking.istio.io/v1, kind: VirtualService, metadata: {{name: pay, namespace: egress}}, \
         spec: {{hosts: [{HOST}], http: [{{route: [{{destination: {{host: {HOST}, port: {{number: 443}}}}}}]}}]}}}}\n"
    );
    let wildcard = rule(
        "shop",
        "host: '*.example.com', trafficPolicy: {tls: {mode: SIMPLE}}",
    );
    for (owner, objects, expected) in [
        (
            "egress",
            tls("egress", "SIMPLE"),
            &["egress", "shop", "acme"][..],
        ),
        (
            "egress",
            tls("istio-system", "SIMPLE"),
            &["egress", "shop", "acme"],
        ),
        ("egress", tls("egress", "ISTIO_MUTUAL"), &[]),
        (
            "egress",
            tls("egress", "SIMPLE") + &tls("shop", "DISABLE"),
            &["egress", "acme"],
        ),
        ("egress", tls("shop", "SIMPLE"), &["shop"]),
        ("egress", wildcard, &["shop"]),
        ("egress", with("exportTo: [shop]"), &["shop"]),
        (
            "egress",
            with("workloadSelector: {matchLabels: {app: client}}"),
            &["egress"],
        ),
        ("egress", other_port.clone(), &[]),
        ("egress", other_port + &route, &["egress", "shop", "acme"]),
        // A tenant does not close a host for others.
        ("acme", tls("acme", "SIMPLE"), &["acme"]),
    ] {
        let store = cluster(&(plain(owner, "") + &objects)).store();
        let service = store.service(owner, HOST).unwrap();
        let clients = ["egress", "shop", "acme"].into_iter();
        let refused =
            Vec::from_iter(clients.filter(|client| service.tls_rule(client, 80).is_some()));

        assert_eq!(refused, expected, "{objects}");
    }
}

#[test]
fn a_clients_rule_that_the_waypoint_does_not_apply_closes_the_host_for_it() {
    let bound = waypoint("egress") + &plain("egress", "labels: {istio.io/use-waypoint: own}");
    let route = "---\n{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: pay, namespace: shop}, \
                 spec: {parentRefs: [{group: networking.istio.io, kind: ServiceEntry, name: pay, namespace: egress}], rules: [{}]}}\n";
    for (objects, expected) in [
        (tls("shop", "SIMPLE"), &["shop"][..]),
        (tls("shop", "SIMPLE") + route, &[]),
        (tls("shop", "SIMPLE") + &tls("egress", "SIMPLE"), &[]),
        (tls("egress", "SIMPLE"), &[]),
    ] {
        let store = cluster(&format!("{bound}{objects}")).store();
        let service = store.service("egress", HOST).unwrap();
        let clients = ["egress", "shop", "acme"].into_iter();
        let refused = clients.filter(|client| service.unapplied_tls_rule(client, 80).is_some());

        assert_eq!(Vec::from_iter(refused), expected, "{objects}");
    }
}

#[test]
fn a_clients_route_for_one_port_does_not_open_another() {
    let spec = format!(
        "hosts: [{HOST}], resolution: DNS, ports: [{{name: a, number: 80, protocol: HTTP}}, {{name: b, number: 81, protocol: HTTP}}]"
    );
    let bound =
        waypoint("egress") + &entry("egress", "labels: {istio.io/use-waypoint: own}", &spec);
    let route = "---\n{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: pay, namespace: shop}, \
                 spec: {parentRefs: [{group: networking.istio.io, kind: ServiceEntry, name: pay, namespace: egress, port: 80}], rules: [{}]}}\n";
    let store = cluster(&(bound + &tls("shop", "SIMPLE") + route)).store();
    let service = store.service("egress", HOST).unwrap();

    let is_refused = [80, 81].map(|port| service.unapplied_tls_rule("shop", port).is_some());
    assert_eq!(is_refused, [false, true]);
}

fn backend_policy(name: &str, entry: &str) -> String {
    format!(
        "---\n{{apiVersion: gateway.networking.k8s.io/v1, kind: BackendTLSPolicy, metadata: {{name: {name}, namespace: shop}}, \
         spec: {{validation: {{hostname: {HOST}, wellKnownCACertificates: System}}, targetRefs: [{{group: networking.istio.io, kind: ServiceEntry, name: {entry}}}]}}}}\n"
    )
}

#[test]
fn a_backend_policy_for_a_merged_entry_forbids_plaintext() {
    let spec = format!(
        "hosts: [{HOST}], resolution: DNS, ports: [{{name: b, number: 81, protocol: HTTP}}]"
    );
    let newer = entry("shop", "", &spec).replace("name: pay,", "name: pay-2,");
    let store = cluster(&(plain("shop", "") + &newer + &backend_policy("pay", "pay-2"))).store();
    let service = store.service("shop", HOST).unwrap();

    assert_eq!(
        [80, 81].map(|port| service.tls_rule("shop", port)),
        [None, Some("BackendTLSPolicy shop/pay")]
    );
}

#[test]
fn backend_policies_over_their_limit_forbid_plaintext() {
    let policies = String::from_iter((0..65).map(|n| backend_policy(&format!("p{n}"), "pay")));
    let store = cluster(&(plain("shop", "") + &policies)).store();
    let service = store.service("shop", HOST).unwrap();

    assert_eq!(
        service.tls_rule("shop", 80),
        Some("BackendTLSPolicy shop/p0")
    );
}

#[test]
fn a_backend_policy_forbids_plaintext_http() {
    let spec = format!(
        "hosts: [{HOST}], resolution: DNS, ports: [{{name: a, number: 80, protocol: HTTP}}, {{name: b, number: 6379, protocol: TCP}}]"
    );
    let store = cluster(&(entry("shop", "", &spec) + &backend_policy("pay", "pay"))).store();
    let service = store.service("shop", HOST).unwrap();

    assert_eq!(
        [("shop", 80), ("shop", 6379), ("acme", 80)]
            .map(|(client, port)| service.tls_rule(client, port)),
        [Some("BackendTLSPolicy shop/pay"), None, None]
    );
}

#[test]
fn the_listed_addresses_of_a_headless_service_require_its_tls() {
    for (owner, expected) in [("acme", [true, false]), ("egress", [true, true])] {
        let objects = format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: db, namespace: {owner}}}, spec: {{clusterIP: None, ports: [{{name: tcp, port: 5432}}]}}}}
---
{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {{name: db, namespace: {owner}, labels: {{kubernetes.io/service-name: db}}}}, \
 addressType: IPv4, endpoints: [{{addresses: [192.0.2.1]}}], ports: [{{name: tcp, port: 5432}}]}}
---
{{apiVersion: v1, kind: Pod, metadata: {{name: own, namespace: {owner}}}, spec: {{nodeName: a}}, status: {{phase: Running, podIP: 10.9.9.1}}}}
---
{{apiVersion: v1, kind: Pod, metadata: {{name: other, namespace: shop}}, spec: {{nodeName: a}}, status: {{phase: Running, podIP: 10.9.9.2}}}}\n"
        );
        let rule = rule(owner, "host: db, trafficPolicy: {tls: {mode: SIMPLE}}");
        let store = cluster(&(objects + &rule)).store();

        let original = ([192, 0, 2, 1], 5432).into();
        let call = Call {
            original,
            next_hop: NextHop::Plain(original),
        };
        let is_refused = [1, 2].map(|last| {
            let client = store.workload_by_ip("", [10, 9, 9, last].into()).unwrap();
            call.missing_tls(&store, client, || None).is_some()
        });
        assert_eq!(is_refused, expected, "{owner}");
    }
}

#[test]
fn a_client_may_start_tls_itself_on_a_port_that_is_declared_so() {
    let spec = format!(
        "hosts: [{HOST}], resolution: DNS, ports: [{{name: a, number: 443, protocol: HTTPS}}, {{name: b, number: 6379, protocol: TCP}}]"
    );
    let store = cluster(&(entry("shop", "", &spec) + &tls("shop", "SIMPLE"))).store();
    let service = store.service("shop", HOST).unwrap();

    assert_eq!(
        [443, 6379].map(|port| service.tls_rule("shop", port)),
        [None, Some("DestinationRule shop/pay")]
    );
}

#[test]
fn an_outbound_policy_that_cannot_be_read_denies() {
    for (policy, denies) in [
        ("outboundTrafficPolicy: {mode: registry_only}", true),
        ("outboundTrafficPolicy: {mod: REGISTRY_ONLY}", true),
        ("outboundTrafficPolicy: REGISTRY_ONLY", true),
        ("outboundTraficPolicy: {mode: REGISTRY_ONLY}", true),
        ("{outboundTrafficPolicy: null, mode: REGISTRY_ONLY}", true),
        ("outboundTrafficPolicy: {mode: ALLOW_ANY}", false),
        (
            "outboundTrafficPolicy: {mode: ALLOW_ANY_DYNAMIC_DNS}",
            false,
        ),
    ] {
        let store = cluster(&format!(
            "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: istio, namespace: istio-system}}, data: {{mesh: '{policy}'}}}}
---
{{apiVersion: v1, kind: Pod, metadata: {{name: web, namespace: shop, annotations: {{ambient.istio.io/redirection: enabled}}}}, spec: {{nodeName: a}}, status: {{phase: Running, podIP: 10.9.9.9}}}}"
        ))
        .store();

        let pod = store.workload_by_ip("", [10, 9, 9, 9].into());
        assert_eq!(pod.expect("the pod").egress.is_some(), denies, "{policy}");
    }
}
