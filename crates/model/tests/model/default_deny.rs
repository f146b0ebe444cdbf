// SPDX-License-Identifier: Apache-2.0
//! The findings on the way to default deny: what enforcing NetworkPolicy would change, and egress modes without effect.

use kinds::{Document, Documents};
use model::analysis::{self, Deployed};
use model::finding::Code;
use model::installation::{EgressMode, Installation};

const APPLICATION: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: shop, labels: {istio.io/dataplane-mode: ambient}}}
---
{apiVersion: v1, kind: Pod, metadata: {name: client, labels: {app: client}}, spec: {containers: [{name: client}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: api, labels: {app: api}}, spec: {containers: [{name: api}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: api, labels: {istio.io/use-waypoint: waypoint}},
 spec: {selector: {app: api}, ports: [{name: http, port: 80, targetPort: 8000}]}}
---
{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: waypoint},
 spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: istiod, namespace: istio-system}, spec: {selector: {app: istiod}, ports: [{port: 15012}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: istiod, namespace: istio-system, labels: {app: istiod}},
 spec: {containers: [{name: discovery}]}}";

const API: &str = "podSelector: {matchLabels: {app: api}}";
const WAYPOINT: &str =
    "podSelector: {matchLabels: {gateway.networking.k8s.io/gateway-name: waypoint}}";

fn objects(text: &str) -> Vec<Document> {
    let mut parsed = Documents::parse("a.yaml", text.as_bytes());
    assert!(parsed.problems.is_empty(), "{:?}", parsed.problems);
    analysis::set_default_namespace(&mut parsed.objects, "shop");
    parsed.objects
}

fn with_policy(spec: &str) -> Vec<Document> {
    objects(&format!(
        "{APPLICATION}\n---\n{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: a}}, spec: {{{spec}}}}}"
    ))
}

fn installation() -> Installation {
    Installation::new("istio-system".to_owned(), &[])
}

fn reasons(objects: &[Document], installation: Installation, code: Code) -> Vec<String> {
    let findings = analysis::findings(objects, installation).into_iter();
    let found = findings.filter(|finding| finding.code == code);
    found.map(|finding| finding.reason).collect()
}

#[test]
fn a_policy_that_only_works_under_a_cni_is_named() {
    for (rule, changes) in [
        ("ports: [{port: 15008}]".to_owned(), true),
        (format!("from: [{{{WAYPOINT}}}]"), true),
        ("ports: [{port: 15008}, {port: 8000}]".to_owned(), false),
        ("from: [{podSelector: {}}]".to_owned(), false),
        // The CNI drops these calls already.
        ("ports: [{port: 9}]".to_owned(), false),
    ] {
        let objects = with_policy(&format!("{API}, ingress: [{{{rule}}}]"));
        let found = Deployed::new(&objects, installation()).enforcement_changes();
        let call = "shop/client to port 8000 of the pods of Service shop/api through its waypoint";
        let named = Vec::from_iter(found.iter().map(|it| it.reason.contains(call)));
        assert_eq!(named, Vec::from_iter(changes.then_some(true)), "{rule}");

        let enforcing = Installation {
            enforces_network_policy: true,
            ..installation()
        };
        let found = Deployed::new(&objects, enforcing).enforcement_changes();
        assert!(found.is_empty(), "{rule}");
    }
}

#[test]
fn a_pod_without_a_service_is_named_if_a_client_loses_all_its_ports() {
    for (ports, changes) in [
        ("{port: 15008}", true),
        ("{port: 15008}, {port: 9090, protocol: UDP}", true),
        ("{port: 15008}, {port: 9090}", false),
        ("{port: 15008, endPort: 15020}", false),
    ] {
        let objects = with_policy(&format!(
            "podSelector: {{matchLabels: {{app: client}}}}, ingress: [{{ports: [{ports}]}}]"
        ));
        let found = Deployed::new(&objects, installation()).enforcement_changes();
        let call = "shop/api to every port of shop/client";
        let named = Vec::from_iter(found.iter().map(|it| it.reason.contains(call)));
        assert_eq!(named, Vec::from_iter(changes.then_some(true)), "{ports}");
    }
}

#[test]
fn a_dry_run_policy_and_a_wildcard_under_an_egress_mode_have_no_finding() {
    let objects = objects(
        "{apiVersion: v1, kind: Namespace, metadata: {name: shop, labels: {istio.io/dataplane-mode: ambient, culvert.io/egress: deny}}}
---
{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {name: a, annotations: {istio.io/dry-run: 'true'}}, spec: {}}
---
{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {name: a},
 spec: {hosts: ['*.example.com'], resolution: NONE, ports: [{name: tls, number: 443, protocol: TLS}]}}",
    );
    let findings = analysis::findings(&objects, installation());
    assert!(findings.is_empty(), "{findings:?}");
}

#[test]
fn a_waypoint_that_cannot_start_is_named() {
    let [xds, dns] = [
        "{ports: [{port: 15012}]}",
        "{ports: [{port: 53, protocol: UDP}]}",
    ];
    for (rules, expected) in [
        (format!("{xds}, {dns}"), None),
        (dns.to_owned(), Some("the control plane on TCP port 15012")),
        (xds.to_owned(), Some("DNS on UDP port 53")),
    ] {
        let objects = with_policy(&format!(
            "{WAYPOINT}, policyTypes: [Egress], egress: [{rules}]"
        ));
        let mut found = reasons(&objects, installation(), Code::TunnelBlocked);
        found.retain(|reason| reason.contains("cannot start"));
        let expected = expected.map(|what| {
            format!("does not let shop/waypoint reach {what}, so its next pod cannot start")
        });
        assert_eq!(found, expected.as_slice(), "{rules}");
    }
}

#[test]
fn an_egress_label_that_does_not_do_what_it_says_is_reported() {
    for (mesh, label, expected) in [
        (EgressMode::Audit, "culvert.io/egress: deny", None),
        (
            EgressMode::Deny,
            "culvert.io/egress: audit",
            Some(Code::NoEffect),
        ),
        (
            EgressMode::Allow,
            "culvert.io/egres: deny",
            Some(Code::NoEffect),
        ),
        (
            EgressMode::Allow,
            "culvert.io/egress: block",
            Some(Code::InvalidField),
        ),
    ] {
        let objects = objects(&format!(
            "{{apiVersion: v1, kind: Namespace, metadata: {{name: shop, labels: {{istio.io/dataplane-mode: ambient, {label}}}}}}}"
        ));
        let mut installation = installation();
        installation.egress.mode = mesh;
        let findings = analysis::findings(&objects, installation);
        let codes = Vec::from_iter(findings.iter().map(|finding| finding.code));
        assert_eq!(codes, expected.as_slice(), "{label}");
    }
}
