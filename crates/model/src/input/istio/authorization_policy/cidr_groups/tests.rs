// SPDX-License-Identifier: Apache-2.0
//! A policy with CIDR groups equals the policy with the listed conditions written out.

use kinds::{Document, Object};
use serde_json::{Value, json};

use super::super::{Policy, translate_with_groups};
use super::*;

const ONLY: &str = wellknown::SOURCE_CIDR_GROUPS;
const EXCEPT: &str = wellknown::NOT_SOURCE_CIDR_GROUPS;
const OFFICE: &str = "192.0.2.0/24";
const VPN: &str = "2001:db8::/32";

fn groups() -> CidrGroups {
    let many: Vec<_> = (0..=u16::MAX)
        .map(|n| format!("10.0.{}.{}/32", n >> 8, n & 255))
        .collect();
    [
        ("office", json!({"externalCIDRs": [OFFICE]})),
        ("vpn", json!({"externalCIDRs": [VPN, OFFICE]})),
        ("empty", json!({"externalCIDRs": []})),
        ("invalid", json!({"externalCIDRs": [VPN, "10.0.0.0/33"]})),
        ("misspelt", json!({"externalCIDRs": [VPN], "externalCidrs": [OFFICE]})),
    ]
    .into_iter()
    .map(|(name, spec)| {
        let manifest = json!({"apiVersion": "cilium.io/v2", "kind": "CiliumCIDRGroup", "metadata": {"name": name}, "spec": spec});
        let Some(Object::CiliumCIDRGroup(group)) = Document::from(manifest).object().0 else {
            panic!("{name} is not read");
        };
        (name.to_owned(), parse(&group).value)
    })
    .chain([("large".to_owned(), Ok(many))])
    .collect()
}

fn translated(mut metadata: Value, spec: Value, groups: Option<&CidrGroups>) -> Parsed<Policy> {
    metadata["name"] = "p".into();
    metadata["namespace"] = "shop".into();
    let manifest = json!({"apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy", "metadata": metadata, "spec": spec});
    let Some(Object::AuthorizationPolicy(policy)) = Document::from(manifest).object().0 else {
        panic!("the policy is not read");
    };
    translate_with_groups(&policy, "istio-system", groups.ok_or(DISABLED))
}

/// Two rules with these conditions. Null stands for no rules.
fn rules(when: &Value) -> Value {
    let rule = |port| json!({"to": [{"operation": {"ports": [port]}}], "when": when});
    match when {
        Value::Null => json!([]),
        _ => json!([rule("80"), rule("90")]),
    }
}

/// Requires that both kinds of proxy get the rules with `when`, and that `cause` is reported.
#[track_caller]
fn assert_enforced_as(
    metadata: &Value,
    action: &str,
    groups: Option<&CidrGroups>,
    when: &Value,
    cause: &str,
) {
    for targets in [json!([]), json!([{"kind": "Service", "name": "web"}])] {
        let spec =
            |when: &Value| json!({"action": action, "targetRefs": targets, "rules": rules(when)});
        let actual = translated(metadata.clone(), spec(&json!([])), groups);
        let expected = translated(json!({}), spec(when), groups);
        let messages = |policy: &Policy| {
            (
                policy.authorization.clone(),
                policy.for_waypoints.clone(),
                policy.for_gateways.clone(),
            )
        };
        assert_eq!(
            messages(&actual.value),
            messages(&expected.value),
            "{action} {metadata}"
        );
        assert_eq!(
            actual.problems.is_empty(),
            cause.is_empty(),
            "{action} {metadata}: {:?}",
            actual.problems
        );
        let status = actual.value.invalid.unwrap_or_default();
        assert_eq!(status.is_empty(), cause.is_empty(), "{status}");
        assert!(status.contains(cause), "{status}");
    }
}

#[test]
fn each_annotation_adds_one_condition_to_every_rule() {
    let groups = groups();
    for (key, attribute, list) in [
        ("source-cidr-groups", "source.ip", "values"),
        ("not-source-cidr-groups", "source.ip", "notValues"),
        ("remote-cidr-groups", "remote.ip", "values"),
        ("not-remote-cidr-groups", "remote.ip", "notValues"),
    ] {
        let metadata = json!({"annotations": {format!("culvert.io/{key}"): "vpn, office"}});
        let when = json!([{"key": attribute, list: [OFFICE, VPN]}]);
        for action in ["ALLOW", "DENY", "AUDIT"] {
            assert_enforced_as(&metadata, action, Some(&groups), &when, "");
        }
    }
    let both = json!({"annotations": {ONLY: "vpn", EXCEPT: "office"}});
    let when = json!([{"key": "source.ip", "values": [OFFICE, VPN]}, {"key": "source.ip", "notValues": [OFFICE]}]);
    assert_enforced_as(&both, "ALLOW", Some(&groups), &when, "");
}

#[test]
fn an_unusable_group_narrows_an_allow_and_widens_a_deny() {
    let groups = groups();
    let (no_rules, no_condition) = (Value::Null, json!([]));
    for (name, cause) in [
        ("absent", "\"absent\" does not exist"),
        ("empty", "\"empty\" is empty"),
        ("invalid", "\"invalid\" is invalid (spec.externalCIDRs[1]"),
        ("misspelt", "spec.externalCidrs is not known"),
        ("", "separated by commas"),
        ("office vpn", "separated by commas"),
    ] {
        let beside = format!("office,{name}");
        let office = |list: &str| json!([{"key": "source.ip", list: [OFFICE]}]);
        for (action, key, list, when) in [
            ("ALLOW", ONLY, name, &no_rules),
            ("ALLOW", ONLY, &beside, &office("values")),
            ("ALLOW", EXCEPT, name, &no_rules),
            ("ALLOW", EXCEPT, &beside, &no_rules),
            ("DENY", ONLY, name, &no_condition),
            ("DENY", ONLY, &beside, &no_condition),
            ("DENY", EXCEPT, name, &no_condition),
            ("DENY", EXCEPT, &beside, &office("notValues")),
        ] {
            assert_enforced_as(
                &json!({"annotations": {key: list}}),
                action,
                Some(&groups),
                when,
                cause,
            );
        }
    }
}

#[test]
fn a_reference_that_cannot_be_applied_fails_closed() {
    let groups = groups();
    for (metadata, groups, cause) in [
        (
            json!({"annotations": {ONLY: "office"}}),
            None,
            "CIDR_GROUPS_ENABLED",
        ),
        (
            json!({"annotations": {EXCEPT: "office"}}),
            None,
            "CIDR_GROUPS_ENABLED",
        ),
        (
            json!({"annotations": {ONLY: "large"}}),
            Some(&groups),
            "65536 CIDRs in each of 2 rules",
        ),
        (
            json!({"annotations": {"culvert.io/source-cidr-group": "office"}}),
            Some(&groups),
            "is not one of",
        ),
        (
            json!({"labels": {ONLY: "office"}}),
            Some(&groups),
            "must be an annotation",
        ),
        (json!({ONLY: "office"}), Some(&groups), "is not known"),
    ] {
        assert_enforced_as(&metadata, "ALLOW", groups, &Value::Null, cause);
        assert_enforced_as(&metadata, "DENY", groups, &json!([]), cause);
    }
}

#[test]
fn a_policy_with_an_ambiguous_action_denies_everything_whatever_its_groups() {
    let groups = groups();
    for spec in [
        json!({"rules": [{"action": "DENY"}]}),
        json!({"action": "ALOW", "rules": [{}]}),
    ] {
        let expected = translated(json!({}), spec.clone(), Some(&groups)).value;
        for name in ["office", "absent"] {
            let actual = translated(
                json!({"annotations": {ONLY: name}}),
                spec.clone(),
                Some(&groups),
            );
            assert_eq!(actual.value, expected);
        }
    }
}

#[test]
fn an_allow_policy_with_a_misspelt_annotations_key_allows_nothing() {
    let metadata = json!({"annotation": {ONLY: "office"}});
    let policy = translated(metadata, json!({"rules": [{}]}), Some(&groups())).value;
    assert_eq!(
        policy.authorization.map(|sent| sent.rules),
        Some(Vec::new())
    );
    assert!(
        policy
            .invalid
            .is_some_and(|cause| cause.contains("metadata.annotation: is not known"))
    );
}

#[test]
fn the_copies_for_sources_with_trust_domains_count_against_the_limit() {
    let cidrs = (0..1000).map(|n| format!("10.{}.{}.0/24", n / 256, n % 256));
    let groups = CidrGroups::from([("many".to_owned(), Ok(cidrs.collect()))]);
    let metadata = json!({"annotations": {"culvert.io/source-cidr-groups": "many"}});
    let source = json!({"source": {"principals": ["a/ns/b/sa/c"], "trustDomains": ["a"]}});

    let policy = translated(
        metadata,
        json!({"rules": [{"from": vec![source; 100]}]}),
        Some(&groups),
    )
    .value;

    assert!(policy.invalid.unwrap().contains("exceed the limit"));
    assert_eq!(policy.authorization.unwrap().rules, []);
}
