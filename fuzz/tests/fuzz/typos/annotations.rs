// SPDX-License-Identifier: Apache-2.0
//! The property for the annotations that restrict access: misspelt, misplaced, or with a value that cannot be read.

use super::*;

/// The key with each character dropped, doubled or swapped with the next, and with other prefixes.
fn misspellings(key: &str) -> Vec<String> {
    let (_, name) = key.split_once('/').unwrap();
    let mut keys = vec![
        name.to_owned(),
        format!("ambient.istio.io/{name}"),
        key.replace('-', "_"),
        key.to_uppercase(),
    ];
    for position in 0..key.len() {
        let (start, end) = key.split_at(position);
        let (own, rest) = end.split_at(1);
        keys.push(format!("{start}{rest}"));
        keys.push(format!("{start}{own}{own}{rest}"));
        if let Some((next, rest)) = rest.split_at_checked(1) {
            keys.push(format!("{start}{next}{own}{rest}"));
        }
    }
    keys
}

/// Every variant of the resource with one mistake in the annotation.
fn forms(resource: &Value, key: &str, value: &str) -> Vec<Value> {
    let mut entries = vec![
        ("annotations", json!([{key: value}])),
        ("annotations", json!(format!("{key}:{value}"))),
        ("annotatoins", json!({key: value})),
        (key, json!(value)),
    ];
    let values = [json!(null), json!(""), json!([value]), json!({value: null})];
    entries.extend(values.map(|value| ("annotations", json!({key: value}))));
    entries.extend(
        misspellings(key)
            .iter()
            .map(|key| ("annotations", json!({key: value}))),
    );

    let mut forms = Vec::new();
    for (field, value) in entries {
        let mut form = resource.clone();
        form["metadata"][field] = value;
        forms.push(form);
    }

    let mut as_label = resource.clone();
    as_label["metadata"]["labels"][key] = json!(value);
    let mut unindented = resource.clone();
    unindented["annotations"] = json!({key: value});
    forms.extend([as_label, unindented]);
    forms
}

fn check_annotation(kind: Kind, resource: &Value, key: &str, value: &str) {
    let cluster = [objects(CLUSTER), objects(OTHER_POLICIES[1])].concat();
    let attempts = |form: &Value| {
        let object = cluster::fuzzing::object_or_placeholder(kind, &form.to_string());
        admitted(&cluster, object.unwrap())
    };
    let mut correct = resource.clone();
    correct["metadata"]["annotations"] = json!({key: value});
    let expected = attempts(&correct);
    assert_ne!(expected, attempts(resource), "{key} has no effect");

    for form in forms(resource, key, value) {
        for ((attempt, expected), (_, actual)) in expected.iter().zip(attempts(&form)) {
            assert!(
                *expected || !actual,
                "{attempt}\n is denied by {correct}\n and admitted by {form}"
            );
        }
    }
}

fn allow_all() -> Value {
    json!({"metadata": {"name": "t", "namespace": "shop"}, "spec": {"rules": [{}]}})
}

#[test]
fn a_mistake_in_a_cidr_group_annotation_admits_no_new_caller() {
    for name in ["source", "not-source", "remote", "not-remote"] {
        let key = format!("culvert.io/{name}-cidr-groups");
        check_annotation(Kind::AuthorizationPolicy, &allow_all(), &key, "office");
    }
}

#[test]
fn a_mistake_in_the_dry_run_annotation_admits_no_new_caller() {
    check_annotation(
        Kind::AuthorizationPolicy,
        &allow_all(),
        "istio.io/dry-run",
        "true",
    );
}

#[test]
fn a_mistake_in_the_annotation_that_requires_a_waypoint_admits_no_new_caller() {
    let pod = json!({
        "metadata": {"name": "web", "namespace": "shop", "labels": {"istio.io/use-waypoint": "wp"}},
        "spec": {"nodeName": "a"}, "status": {"phase": "Running", "podIP": "10.1.0.1"},
    });
    check_annotation(Kind::Pod, &pod, "culvert.io/require-waypoint", "true");
}
