// SPDX-License-Identifier: Apache-2.0
//! Tests the translation of rules that ztunnel cannot evaluate as written.

use serde_json::json;

use super::*;

fn translated(spec: serde_json::Value) -> Parsed<Policy> {
    let policy: kinds::AuthorizationPolicy = serde_json::from_value(json!({
        "metadata": {"name": "p", "namespace": "ns"}, "spec": spec,
    }))
    .expect("a policy");
    translate(&policy, "istio-system")
}

fn rules(spec: serde_json::Value) -> Vec<wire::Rule> {
    translated(spec).value.authorization.expect("sent").rules
}

#[test]
fn an_allow_rule_with_an_http_attribute_is_dropped_and_others_stay() {
    let rules = rules(json!({"rules": [
        {"to": [{"operation": {"methods": ["GET"], "ports": ["80"]}}]},
        {"to": [{"operation": {"ports": ["81"]}}]},
    ]}));
    assert_eq!(rules.len(), 1);
    assert_eq!(rules[0].clauses[0].matches[0].destination_ports, [81]);
}

#[test]
fn a_deny_rule_loses_its_http_attributes_and_denies_by_the_rest() {
    let rules = rules(json!({"action": "DENY", "rules": [{
        "from": [{"source": {"namespaces": ["a"]}}],
        "to": [{"operation": {"paths": ["/admin"]}}],
    }]}));
    assert_eq!(rules[0].clauses.len(), 1, "only the source is left");
    assert_eq!(rules[0].clauses[0].matches[0].namespaces.len(), 1);
}

#[test]
fn a_deny_rule_with_only_http_attributes_denies_everything_and_is_reported() {
    let parsed = translated(json!({"action": "DENY", "rules": [
        {"to": [{"operation": {"methods": ["DELETE"]}}]},
    ]}));
    let sent = parsed.value.authorization.expect("sent");
    assert_eq!(
        sent.rules,
        [wire::Rule { clauses: vec![] }],
        "no clause: matches everything"
    );
    let Acceptance::Stricter(message) = parsed.value.acceptance else {
        panic!("must be reported")
    };
    assert!(message.contains("methods"), "{message}");
}

#[test]
fn only_valid_deny_rules_with_http_attributes_are_left_to_waypoints() {
    let parsed = translated(json!({"action": "DENY", "rules": [
        {"to": [{"operation": {"ports": ["81"]}}]},
        {"to": [{"operation": {"paths": ["/admin"]}}]},
        {"to": [{"operation": {"paths": ["/admin"], "ports": ["none"]}}]},
    ]}));
    let sent = parsed.value.authorization.expect("sent");
    let request_rules = sent.request_rules.expect("request rules");
    let whole: wp::Policy = prost::Message::decode(&*request_rules.policy).unwrap();

    assert_eq!(request_rules.rules, [1]);
    assert_eq!(
        Vec::from_iter(whole.rules.iter().map(|rule| rule.index)),
        [1]
    );

    // In Istio's form, only that rule changes: an empty match matches nothing.
    let mut expected = sent.rules;
    expected[1].clauses = vec![wire::Clause {
        matches: vec![wire::Match::default()],
    }];
    assert_eq!(parsed.value.istio_rules.unwrap().rules, expected);
}

#[test]
fn in_istios_form_a_rule_that_requires_a_token_is_not_left_to_waypoints() {
    let policy = translated(json!({"action": "DENY", "rules": [
        {"from": [{"source": {"notRequestPrincipals": ["*"]}}]},
        {"when": [{"key": "request.auth.claims[group]", "notValues": ["staff"]}]},
        {"from": [{"source": {"requestPrincipals": ["a/b"]}}]},
    ]}))
    .value;

    let by_default = policy.authorization.unwrap().request_rules.unwrap();
    assert_eq!(by_default.rules, [0, 1, 2]);
    let as_in_istio = policy.istio_rules.unwrap().request_rules.unwrap();
    assert_eq!(as_in_istio.rules, [2]);
}

#[test]
fn an_unknown_action_denies_everything_and_is_reported() {
    let parsed = translated(json!({"action": "FROB", "rules": [{}]}));
    assert_eq!(parsed.problems[0].field, "spec.action");
    let sent = parsed.value.authorization.expect("sent");
    assert_eq!((sent.action(), sent.rules.len()), (wire::Action::Deny, 1));
    assert!(sent.rules[0].clauses.is_empty());
    let message = parsed.value.invalid.expect("a cause");
    assert!(message.contains("action"), "{message}");
}

#[test]
fn an_invalid_value_drops_the_allow_rule_and_widens_the_deny_rule() {
    let rule = json!([{
        "from": [{"source": {"ipBlocks": ["10.0.0.0/8", "10.0.0.0/99"]}}],
        "to": [{"operation": {"ports": ["80"]}}],
    }]);
    let allow = translated(json!({"rules": rule}));
    assert_eq!(
        allow.problems[0].field,
        "spec.rules[0].from[0].source.ipBlocks[1]"
    );
    assert!(allow.value.authorization.expect("sent").rules.is_empty());
    let deny = rules(json!({"action": "DENY", "rules": rule}));
    assert_eq!(deny[0].clauses.len(), 1, "any source might match");
    assert_eq!(deny[0].clauses[0].matches[0].destination_ports, [80]);
}

#[test]
fn an_invalid_exclusion_in_a_deny_rule_excludes_nothing() {
    let deny = rules(json!({"action": "DENY", "rules": [
        {"from": [{"source": {"notIpBlocks": ["10.0.0.0/8", "nonsense"]}}]},
    ]}));
    assert_eq!(deny[0].clauses[0].matches[0].not_source_ips.len(), 1);
    let only_bad = rules(json!({"action": "DENY", "rules": [
        {"from": [{"source": {"notIpBlocks": ["nonsense"]}}]},
    ]}));
    assert_eq!(only_bad, [wire::Rule { clauses: vec![] }]);
}

#[test]
fn a_misspelt_field_fails_closed() {
    let allow = rules(json!({"rules": [{"from": [{"source": {"principal": ["a"]}}]}]}));
    assert!(allow.is_empty());
    let allow = rules(json!({"rules": [{"form": [{"source": {"principals": ["a"]}}]}]}));
    assert!(allow.is_empty());
    let deny =
        rules(json!({"action": "DENY", "rules": [{"from": [{"source": {"principal": ["a"]}}]}]}));
    assert_eq!(deny, [wire::Rule { clauses: vec![] }]);
}

#[test]
fn the_empty_rule_matches_everything_and_no_rules_match_nothing() {
    assert_eq!(
        rules(json!({"rules": [{}]})),
        [wire::Rule { clauses: vec![] }]
    );
    assert!(rules(json!({})).is_empty());
}

#[test]
fn clauses_come_in_the_order_to_from_when() {
    let rules = rules(json!({"rules": [{
        "from": [{"source": {"principals": ["td/ns/a/sa/b"]}}, {"source": {"namespaces": ["c"]}}],
        "to": [{"operation": {"ports": ["80"]}}],
        "when": [{"key": "source.ip", "values": ["1.2.3.4"], "notValues": ["1.2.3.5"]}],
    }]}));
    let clauses = &rules[0].clauses;
    assert_eq!(clauses[0].matches[0].destination_ports, [80]);
    assert_eq!(clauses[1].matches.len(), 2);
    assert_eq!(clauses[2].matches[0].source_ips.len(), 1);
    assert_eq!(clauses[2].matches[0].not_source_ips.len(), 1);
}

#[test]
fn policies_for_waypoints_are_not_for_ztunnel() {
    let parsed =
        translated(json!({"targetRefs": [{"kind": "Service", "name": "web"}], "rules": [{}]}));
    assert_eq!(parsed.value.acceptance, Acceptance::NotForZtunnel);
    assert_eq!(parsed.value.authorization, None);
}

#[test]
fn audit_is_rejected_with_a_reason() {
    let parsed = translated(json!({"action": "AUDIT", "rules": [{}]}));
    assert_eq!(parsed.value.authorization, None);
    let Acceptance::Rejected(reason) = parsed.value.acceptance else {
        panic!("must be rejected")
    };
    assert!(reason.contains("AUDIT"), "{reason}");
}

#[test]
fn custom_guards_the_pods_that_it_selects() {
    let parsed = translated(json!({"action": "CUSTOM", "rules": [{}]}));
    let guard = parsed.value.authorization.and_then(|sent| sent.guard);
    assert_eq!(guard.unwrap().policies, ["ns/culvert_whole_p"]);
}

#[test]
fn a_dry_run_policy_is_sent_only_if_ztunnels_support_dry_run() {
    let object = serde_json::from_value(json!({
        "metadata": {"name": "p", "namespace": "shop", "annotations": {"istio.io/dry-run": "true"}},
        "spec": {"action": "DENY", "rules": [{}]},
    }));
    let mut parsed = translate(&object.expect("a policy"), "istio-system");
    let sent = parsed.value.authorization.as_ref().expect("sent");
    assert!(sent.dry_run);
    assert_eq!(parsed.value.acceptance, Acceptance::Accepted);
    parsed.value.reject_dry_run();
    assert_eq!(parsed.value.authorization, None);
    assert!(matches!(parsed.value.acceptance, Acceptance::Rejected(_)));
}

#[test]
fn a_selector_without_labels_selects_the_whole_namespace() {
    let parsed = translated(json!({"selector": {}, "rules": [{}]}));
    assert_eq!(
        parsed.value.authorization.expect("sent").scope(),
        wire::Scope::Namespace
    );
    assert_eq!(parsed.problems[0].field, "spec.selector");
}

#[test]
fn rules_that_would_be_copied_too_often_fail_closed() {
    let source = json!({"source": {"principals": ["a/ns/b/sa/c"], "trustDomains": ["a"]}});
    let operation = json!({"operation": {"ports": ["80"]}});
    for (action, sources, expected) in [("ALLOW", 4, 4), ("ALLOW", 500, 0), ("DENY", 500, 1)] {
        let rule = json!({"from": vec![&source; sources], "to": vec![&operation; 20]});
        let policy = translated(json!({"action": action, "rules": [rule]})).value;
        assert_eq!(policy.invalid.is_some(), sources == 500);
        assert_eq!(policy.authorization.expect("sent").rules.len(), expected);
    }
}
