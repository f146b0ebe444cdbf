// SPDX-License-Identifier: Apache-2.0
//! The evaluator's verdicts for Cilium's policies.

use std::sync::Arc;

use network_policy::{Endpoint, Flow, Pod, Verdict, evaluate};

use super::*;
use crate::documents::Documents;
use crate::object::Resource as _;

fn pod(namespace: &str, app: &str) -> Endpoint {
    let labels = |pairs: [(&str, &str); 2]| {
        pairs
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into()
    };
    let pod = Pod {
        namespace: namespace.into(),
        namespace_labels: Arc::new(labels([
            (NAMESPACE_NAME_LABEL, namespace),
            ("team", namespace),
        ])),
        labels: labels([("app", app), (SERVICE_ACCOUNT_LABEL, app)]),
        ..Pod::default()
    };
    Endpoint {
        pod: Some(Arc::new(pod)),
        ..Endpoint::unknown([10, 0, 0, 1].into())
    }
}

fn outside() -> Endpoint {
    Endpoint::unknown([192, 0, 2, 1].into())
}

/// The policies of the object `shop/p`, and its problems as text.
fn translate(body: &str) -> (Vec<Policy>, Vec<String>) {
    let text = format!(
        "{{apiVersion: cilium.io/v2, kind: CiliumNetworkPolicy, metadata: {{name: p, namespace: shop}}, {body}}}"
    );
    let (object, _) = Documents::parse("p.yaml", text.as_bytes()).objects[0].object();
    let object = object.expect("an object");
    let office = json!({"metadata": {"labels": {"site": "office"}}, "spec": {"externalCIDRs": ["192.0.2.0/24"]}});
    let office = serde_json::from_value(office).unwrap();

    let mut problems = Vec::new();
    let policies = parse(
        CiliumNetworkPolicy::from_object(&object).expect("a policy"),
        &[("office", &office)].into(),
        &mut problems,
    );
    (policies, problems.iter().map(ToString::to_string).collect())
}

/// Whether the client reaches TCP port 80 of `shop/db`.
fn admits(policies: &[Policy], source: Endpoint) -> bool {
    let flow = Flow {
        source,
        destination: Endpoint {
            ip: [10, 0, 0, 2].into(),
            ..pod("shop", "db")
        },
        protocol: Protocol::Tcp,
        port: 80,
    };
    !matches!(
        evaluate(policies, &flow, Direction::Ingress),
        Verdict::Denied(_)
    )
}

fn with_ingress(rule: &str) -> (Vec<Policy>, Vec<String>) {
    translate(&format!(
        "spec: {{endpointSelector: {{matchLabels: {{'k8s:app': db}}}}, ingress: [{rule}]}}"
    ))
}

#[test]
fn each_kind_of_peer_admits_what_it_does_in_cilium() {
    // For shop/web, other/web and an outside host.
    for (rule, expected) in [
        ("{}", [false, false, false]),
        ("{fromEndpoints: [{}]}", [true, false, false]),
        (
            "{fromEndpoints: [], toPorts: [{ports: [{port: '80'}]}]}",
            [false, false, false],
        ),
        ("{toPorts: [{ports: [{port: '80'}]}]}", [true, true, true]),
        (
            "{fromEndpoints: [{matchLabels: {'any:app': web}}]}",
            [true, false, false],
        ),
        (
            "{fromEndpoints: [{matchLabels: {'k8s:io.kubernetes.pod.namespace': other}}]}",
            [false, true, false],
        ),
        (
            "{fromEndpoints: [{matchExpressions: [{key: io.kubernetes.pod.namespace, operator: Exists}]}]}",
            [true, true, false],
        ),
        (
            "{fromEndpoints: [{matchLabels: {io.cilium.k8s.namespace.labels.team: other}}]}",
            [false, true, false],
        ),
        (
            "{fromEndpoints: [{matchLabels: {io.cilium.k8s.policy.serviceaccount: web}}]}",
            [true, false, false],
        ),
        ("{fromEntities: [all]}", [true, true, true]),
        ("{fromEntities: [world]}", [false, false, true]),
        (
            "{fromEntities: [world-ipv6, health]}",
            [false, false, false],
        ),
        ("{fromCIDR: [0.0.0.0/0]}", [false, false, true]),
        ("{fromCIDR: [192.0.2.1]}", [false, false, true]),
        (
            "{fromCIDRSet: [{cidr: 192.0.0.0/8, except: [192.0.2.0/24]}]}",
            [false, false, false],
        ),
        (
            "{fromCIDRSet: [{cidrGroupRef: office}]}",
            [false, false, true],
        ),
        (
            "{fromCIDRSet: [{cidrGroupRef: office, except: [192.0.2.1/32]}]}",
            [false, false, false],
        ),
        (
            "{fromCIDRSet: [{cidrGroupSelector: {matchLabels: {site: office}}}]}",
            [false, false, true],
        ),
        (
            "{fromCIDRSet: [{cidrGroupSelector: {matchLabels: {site: home}}}]}",
            [false, false, false],
        ),
    ] {
        let (policies, problems) = with_ingress(rule);
        let clients = [pod("shop", "web"), pod("other", "web"), outside()];
        assert_eq!(
            clients.map(|client| admits(&policies, client)),
            expected,
            "{rule}"
        );
        assert_eq!(problems, [""; 0], "{rule}");
    }
}

#[test]
fn a_node_entity_admits_no_pod_and_no_machine_of_the_mesh() {
    let (policies, _) = with_ingress("{fromEntities: [host, remote-node, kube-apiserver]}");
    let machine = Endpoint {
        is_in_mesh: true,
        ..outside()
    };
    let clients = [pod("shop", "web"), machine, outside()];
    assert_eq!(
        clients.map(|client| admits(&policies, client)),
        [false, false, true]
    );
}

#[test]
fn ports_match_by_number_range_and_protocol() {
    for (ports, expected) in [
        ("ports: [{port: '80', protocol: TCP}]", true),
        ("ports: [{port: '80', protocol: UDP}]", false),
        ("ports: [{port: '81', protocol: ANY}]", false),
        ("ports: [{port: '70', endPort: 80}]", true),
        ("ports: [{port: '0', protocol: TCP}]", true),
        ("ports: [{port: http}]", false),
        (
            "ports: [{port: '80'}], rules: {dns: [{matchPattern: '*'}]}",
            true,
        ),
    ] {
        let (policies, problems) = with_ingress(&format!(
            "{{fromEndpoints: [{{}}], toPorts: [{{{ports}}}]}}"
        ));
        assert_eq!(admits(&policies, pod("shop", "web")), expected, "{ports}");
        assert_eq!(problems, [""; 0], "{ports}");
    }
}

#[test]
fn a_rule_that_does_not_translate_allows_nothing_and_is_reported() {
    for (rule, cause) in [
        (
            "{toPorts: [{ports: [{port: '80'}], rules: {http: [{method: GET}]}}]}",
            "toPorts.rules is not supported",
        ),
        (
            "{fromEndpoints: [{}], authentication: {mode: required}}",
            "authentication is not supported",
        ),
        (
            "{fromEndpoints: [{}], icmps: [{fields: [{type: 8}]}]}",
            "icmps is not supported",
        ),
        ("{toEndpoints: [{}]}", "toEndpoints is not supported"),
        (
            "{fromEndpoints: [{matchLabel: {app: api}}]}",
            "unknown field `matchLabel`",
        ),
        (
            "{fromEndpoints: [{matchLabels: {'reserved:host': ''}}]}",
            "the label reserved:host",
        ),
        ("{fromEntities: [all, clusters]}", "the entity \"clusters\""),
        (
            "{fromCIDRSet: [{cidrGroupRef: gone}]}",
            "CiliumCIDRGroup \"gone\" does not exist",
        ),
        (
            "{toPorts: [{ports: [{port: '80', endPort: 70}]}]}",
            "is above its endPort",
        ),
    ] {
        let (policies, problems) = with_ingress(rule);
        assert!(
            !admits(&policies, pod("shop", "web")) && !admits(&policies, outside()),
            "{rule}"
        );
        assert!(
            matches!(&problems[..], [only] if only.starts_with("spec.ingress[0]") && only.contains(cause)),
            "{rule}: {problems:?}"
        );
    }
}

#[test]
fn a_deny_rule_closes_its_direction_whatever_other_policies_allow() {
    let (policies, problems) = translate(
        "specs: [{endpointSelector: {}, ingress: [{fromEntities: [all]}]}, {endpointSelector: {}, ingressDeny: [{fromEntities: [world]}]}]",
    );
    assert!(admits(&policies[..1], pod("shop", "web")));
    assert!(!admits(&policies, pod("shop", "web")));
    assert_eq!(policies[1].egress, None);
    assert!(
        problems[0].starts_with("specs[1].ingressDeny"),
        "{problems:?}"
    );
}

#[test]
fn a_denial_names_the_object_that_kubectl_finds() {
    let (policies, _) = translate("specs: [{endpointSelector: {}, ingress: [{}]}]");
    let denial = network_policy::Denial::new(Direction::Ingress, &[&policies[0]]);
    assert_eq!(
        denial.unwrap().to_string(),
        "not allowed by the ingress rules of CiliumNetworkPolicy shop/p"
    );
}

#[test]
fn only_a_direction_with_rules_and_a_default_deny_is_isolated() {
    for (spec, is_isolated) in [
        ("egress: [{}]", false),
        ("ingress: []", false),
        ("ingress: [{}], enableDefaultDeny: {ingress: false}", false),
        ("enableDefaultDeny: {ingress: true}", true),
        ("ingres: [{fromEntities: [all]}]", true),
    ] {
        let (policies, _) = translate(&format!("spec: {{endpointSelector: {{}}, {spec}}}"));
        assert_eq!(!admits(&policies, outside()), is_isolated, "{spec}");
    }
}
