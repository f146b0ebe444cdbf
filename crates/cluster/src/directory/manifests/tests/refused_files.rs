// SPDX-License-Identifier: Apache-2.0
//! Files with a mistake in a rule that may protect their other objects.

use super::{Fixture, pod};

fn istio_object(kind: &str, namespace: &str, name: &str, spec: &str) -> String {
    format!(
        "apiVersion: networking.istio.io/v1\nkind: {kind}\nmetadata: {{name: {name}, namespace: {namespace}}}\nspec: {spec}\n"
    )
}

fn tls_rule() -> String {
    istio_object(
        "DestinationRule",
        "shop",
        "rule",
        "{host: a.example, trafficPolicy: {tls: {mode: SIMPLE}}}",
    )
}

fn entry(namespace: &str) -> String {
    istio_object("ServiceEntry", namespace, namespace, "{hosts: [a.example]}")
}

fn events(mut batch: Vec<String>) -> Vec<String> {
    batch.retain(|line| !line.starts_with('!'));
    batch.sort();
    batch
}

/// The TLS rule with each kind of mistake that hides its host or its name.
fn broken_tls_rules() -> [String; 6] {
    let rule = tls_rule();
    [
        rule.replace("}}}", "}}"),
        rule.replace("shop}", "shop"),
        rule.replace("host:", "hosts:"),
        rule.replace("name: rule", "name: x_TLS"),
        format!("{}{rule}", pod("no-separator", "1")),
        format!("apiVersion: v1\nkind: List\nitems:\n- {rule}"),
    ]
}

#[test]
fn a_file_waits_for_its_unreadable_tls_rule() {
    let file = |rule: &str| format!("{rule}---\n{}", entry("shop"));
    for broken in broken_tls_rules() {
        let mut fixture = Fixture::new();
        fixture
            .read("shop.yaml", &file(&broken))
            .read("other.yaml", &entry("other"));

        let batch = fixture.batch();
        assert!(
            batch.iter().any(|line| line.contains("until it is fixed")),
            "{batch:?}"
        );
        assert_eq!(events(batch), ["+other="]);
        assert_eq!(
            events(fixture.read("shop.yaml", &file(&tls_rule())).batch()),
            ["+rule=", "+shop="]
        );
    }
}

#[test]
fn an_edit_that_adds_unreadable_tls_changes_nothing() {
    let plain = istio_object("DestinationRule", "shop", "rule", "{host: a.example}");
    let wrong_type = tls_rule().replace("SIMPLE", "SIMPLE, sni: [a]");
    for broken in broken_tls_rules().into_iter().chain([wrong_type]) {
        let mut fixture = Fixture::new();
        fixture
            .read(
                "shop.yaml",
                &[plain.clone(), pod("changed", "1"), pod("deleted", "1")].join("---\n"),
            )
            .batch();

        fixture.read(
            "shop.yaml",
            &[broken.clone(), pod("changed", "2"), entry("shop")].join("---\n"),
        );
        assert_eq!(events(fixture.batch()), [""; 0], "{broken}");
    }
}

#[test]
fn a_tls_rule_that_moves_into_an_unreadable_file_stays() {
    for broken in broken_tls_rules() {
        let mut fixture = Fixture::new();
        fixture.read("old.yaml", &tls_rule()).batch();

        fixture.remove("old.yaml").read("new.yaml", &broken);
        assert_eq!(events(fixture.batch()), [""; 0], "{broken}");
        assert_eq!(fixture.remove("new.yaml").batch(), ["-rule"]);
    }
}

#[test]
fn a_valid_object_that_moves_into_a_refused_file_stays() {
    let [broken, ..] = broken_tls_rules();
    let mut fixture = Fixture::new();
    fixture.read("old.yaml", &entry("shop")).batch();
    fixture
        .read("new.yaml", &format!("{broken}---\n{}", entry("shop")))
        .batch();

    assert_eq!(
        events(fixture.read("old.yaml", &pod("a", "1")).batch()),
        ["+a=1"]
    );
    assert_eq!(fixture.remove("new.yaml").batch(), ["-shop"]);
}

#[test]
fn a_refused_file_never_applies_half_of_a_policy_change() {
    let [broken, ..] = broken_tls_rules();
    let policy = |name, spec| {
        istio_object("AuthorizationPolicy", "shop", name, spec).replace("networking", "security")
    };
    for (edited, expected) in [("{}", &["+new="][..]), ("{action: DENY, rules: [{}]}", &[])] {
        let mut fixture = Fixture::new();
        fixture.read("a.yaml", &policy("old", "{}")).batch();

        fixture.read(
            "a.yaml",
            &[policy("old", edited), policy("new", "{}"), broken.clone()].join("---\n"),
        );
        assert_eq!(events(fixture.batch()), expected);
    }
}

#[test]
fn a_guarded_route_with_a_mistyped_kind_or_group_gets_a_placeholder() {
    for (group, kind) in [
        ("gateway.networking.k8s.io", "HttpRoute"),
        ("networking.k8s.io", "HTTPRoute"),
    ] {
        let route = istio_object(
            kind,
            "shop",
            "admin",
            "{rules: [{filters: [{externalAuth: {}}]}]}",
        )
        .replace("networking.istio.io", group);
        assert_eq!(
            events(Fixture::new().read("a.yaml", &route).batch()),
            ["+admin="]
        );
    }
}
