// SPDX-License-Identifier: Apache-2.0
//! The evaluator's verdicts for policies as users write them.

use std::sync::Arc;

use network_policy::Direction::{Egress, Ingress};
use network_policy::Protocol::{Sctp, Tcp, Udp};
use network_policy::{Direction, Endpoint, Flow, NamedPort, Pod, Verdict, evaluate};

use super::*;
use crate::object::Resource as _;
use crate::parse::{Format, ParsedItem, SecurityImpact};

/// The policy `shop/p`, and whether anything was reported about it.
fn read(spec: &str) -> (Policy, bool) {
    let text = format!(
        "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: p, namespace: shop}}, spec: {{{spec}}}}}"
    );
    let items = crate::parse::parse(&text, Format::Yaml);
    let object = items.iter().find_map(|item| match item {
        ParsedItem::Object { object, .. } => Some(object.clone()),
        ParsedItem::Finding(finding) => match &finding.impact {
            SecurityImpact::Policy(placeholder) => Some(placeholder.unpack()),
            _ => None,
        },
    });
    let mut problems = Vec::new();
    let object = object.expect("an object or its placeholder");
    let policy = parse(
        NetworkPolicy::from_object(&object).expect("a policy"),
        &mut problems,
    );
    (policy, !problems.is_empty())
}

fn pod(namespace: &str, app: &str, host: u8) -> Endpoint {
    let pod = Pod {
        namespace: namespace.into(),
        namespace_labels: Arc::new(
            [(NAMESPACE_NAME_LABEL.to_owned(), namespace.to_owned())].into(),
        ),
        labels: [("app".to_owned(), app.to_owned())].into(),
        ports: vec![NamedPort {
            name: app.to_owned(),
            protocol: Sctp,
            number: 80,
        }],
        is_unknown: false,
    };
    Endpoint {
        is_in_mesh: false,
        ip: [10, 0, 0, host].into(),
        pod: Some(Arc::new(pod)),
    }
}

/// From `shop/web` to port 80 of `shop/db`.
fn flow() -> Flow {
    Flow {
        source: pod("shop", "web", 1),
        destination: pod("shop", "db", 2),
        protocol: Tcp,
        port: 80,
    }
}

fn allows(spec: &str, flow: &Flow, direction: Direction) -> bool {
    !matches!(
        evaluate([&read(spec).0], flow, direction),
        Verdict::Denied(_)
    )
}

#[test]
fn a_policy_isolates_the_pods_and_directions_that_it_names() {
    for (spec, egress, ingress) in [
        ("podSelector: {}", true, false),
        ("podSelector: null", true, false),
        ("egress: []", true, false),
        ("egress: [{ports: [{port: 1}]}]", false, false),
        ("policyTypes: [Egress]", false, true),
        (
            "policyTypes: [Ingress], ingress: [{}], egress: [{ports: [{port: 1}]}]",
            true,
            true,
        ),
        (
            "policyTypes: [Ingress, Egress], podSelector: {matchLabels: {app: web}}",
            false,
            true,
        ),
        ("ingress: [{from: [], ports: []}]", true, true),
    ] {
        assert_eq!(
            Direction::BOTH.map(|direction| allows(spec, &flow(), direction)),
            [egress, ingress],
            "{spec}"
        );
    }
}

#[test]
fn peers_match_by_namespace_labels_and_address() {
    let outside = Endpoint {
        is_in_mesh: false,
        ip: [10, 1, 0, 1].into(),
        pod: None,
    };
    let sources = [pod("shop", "web", 1), pod("acme", "web", 3), outside];
    for (peer, expected) in [
        ("podSelector: {}", [true, false, false]),
        ("namespaceSelector: {}", [true, true, false]),
        (
            "namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: acme}}",
            [false, true, false],
        ),
        (
            "namespaceSelector: {}, podSelector: {matchLabels: {app: db}}",
            [false; 3],
        ),
        (
            "podSelector: {matchExpressions: [{key: tier, operator: NotIn, values: [a]}]}",
            [true, false, false],
        ),
        (
            "podSelector: {matchExpressions: [{key: app, operator: DoesNotExist}]}",
            [false; 3],
        ),
        (
            "ipBlock: {cidr: 10.0.0.0/8, except: [10.0.0.0/31]}",
            [false, true, true],
        ),
        ("ipBlock: {cidr: '::/0'}", [false; 3]),
    ] {
        let spec = format!("ingress: [{{from: [{{{peer}}}]}}]");
        assert_eq!(
            sources
                .clone()
                .map(|source| allows(&spec, &Flow { source, ..flow() }, Ingress)),
            expected,
            "{peer}"
        );
    }
}

#[test]
fn ports_match_by_protocol_range_and_the_destinations_names() {
    for (port, expected) in [
        ("port: 80", Some(Tcp)),
        ("protocol: UDP", Some(Udp)),
        ("protocol: SCTP, port: 70, endPort: 80", Some(Sctp)),
        ("port: 70, endPort: 79", None),
        ("protocol: SCTP, port: db", Some(Sctp)),
        ("protocol: SCTP, port: web", None),
        ("port: db", None),
    ] {
        let spec = format!("ingress: [{{ports: [{{{port}}}]}}], egress: [{{ports: [{{{port}}}]}}]");
        for protocol in [Tcp, Udp, Sctp] {
            let verdicts = Direction::BOTH
                .map(|direction| allows(&spec, &Flow { protocol, ..flow() }, direction));
            assert_eq!(
                verdicts,
                [expected == Some(protocol); 2],
                "{port}, {protocol:?}"
            );
        }
    }
}

#[test]
fn a_pod_always_reaches_itself() {
    let to_itself = Flow {
        destination: flow().source,
        ..flow()
    };
    assert!(allows("policyTypes: [Egress]", &to_itself, Egress));
}

#[test]
fn a_mistake_denies_with_a_problem() {
    for spec in [
        "ingress: [{from: [{}]}]",
        "ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.9]}}]}]",
        "ingress: [{from: [{podSelector: {matchExpressions: [{key: app, operator: In}]}}]}]",
        "ingress: [{from: [{podSelector: {matchLabel: {app: other}}}]}]",
        "ingress: [{form: [{podSelector: {matchLabels: {app: other}}}]}]",
        "ingress: [{ports: [{protocol: tcp}]}]",
        "ingress: [{ports: [{endPort: 90}]}]",
        "ingress: [{ports: [{port: 65616}]}]",
        "ingress: [{ports: 81}]",
        "policyTypes: [ingress]",
        "podSelector: null, ingress: [{}]",
        "podSelector: {matchLabels: {app: null}}, ingress: [{}]",
        "ingress: [{}], egress: null",
        "ingress: [{from: null}]",
        "ingress: [{form: null}]",
        "podSelector: {matchLabels: {app: '${APP}'}}",
        "ingress: [{from: [{podSelector: {matchLabels: null}}]}]",
        "ingress: [{from: [{namespaceSelector: {}, podSelector: null}]}]",
        "ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8, except: null}}]}]",
        "ingress: [{ports: null}]",
        "ingress: [{ports: [{port: null}]}]",
    ] {
        assert!(!allows(spec, &flow(), Ingress) && read(spec).1, "{spec}");
    }
}
