// SPDX-License-Identifier: Apache-2.0
//! Every field of the upstream CRDs is supported or reported.
//!
//! Each field in `fixtures/fields.txt` is given several values in the specs of `fixtures/fields.yaml`. At least one
//! value must change the xDS resources or the status, or the field must be reported as unsupported.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::collections::BTreeSet;

use kinds::{Event, Kind, Object};
use model::index::Index;
use model::{Mesh, Problem, VipRanges};
use serde_json::{Value, json};

/// Fields that intentionally have no effect: kind suffix, path prefix and reason.
const NO_EFFECT: &[(&str, &str, &str)] = &[
    (
        "Route",
        "spec.hostnames",
        "the Gateway API ignores it for a Service parent",
    ),
    (
        "Route",
        "spec.useDefaultGateways",
        "it chooses Gateway parents, and waypoints serve Service parents",
    ),
    (
        "Route",
        "spec.rules.[].name",
        "a label; connection logs name the route",
    ),
    (
        "ServiceEntry",
        "spec.location",
        "as in Istio's ambient mode, each endpoint specifies whether it uses HBONE",
    ),
    (
        "VirtualService",
        "spec.http.[].match.[].name",
        "a label; logs name the rule",
    ),
    (
        "VirtualService",
        "spec.http.[].match.[].statPrefix",
        "it names Envoy's own statistics",
    ),
    (
        "WasmPlugin",
        "spec",
        "plugins are not run, and the condition of each reports that",
    ),
];

/// Sets the value at a path, creating missing parents. `at` is the value after the first `depth` steps.
fn set(at: &mut Value, (path, depth): (&[&str], usize), leaf: &Value, parts: &Value) {
    let Some(step) = path.get(depth) else {
        return leaf.clone_into(at);
    };
    if at.is_null() {
        let current = path[..depth].join(".");
        let mut parts = parts.as_object().unwrap().iter();
        *at = parts
            .find(|(end, _)| current.ends_with(*end))
            .map_or(Value::Null, |(_, part)| part.clone());
    }
    if path[..depth].ends_with(&["filters", "[]"]) && *step != "type" {
        let name = step[..1].to_uppercase() + &step[1..];
        at["type"] = name.replace("Url", "URL").replace("Cors", "CORS").into();
    }
    let rest = (path, depth + 1);
    match *step {
        "[]" => {
            if at.is_null() {
                *at = json!([null]);
            }
            // The other elements keep their values, so that weights differ.
            set(&mut at[0], rest, leaf, parts);
        }
        "*" if path[depth - 1] == "portLevelMtls" => set(&mut at["80"], rest, leaf, parts),
        "*" => set(&mut at["web"], rest, leaf, parts),
        key => set(&mut at[key], rest, leaf, parts),
    }
}

/// Values to try. Null leaves the field out.
fn samples(values: &str) -> Vec<Value> {
    let samples: Vec<Value> = match values {
        "<string>" => [
            "app",
            "7s",
            "GET",
            "http",
            "/b",
            "TCP",
            "https://example.com",
            "",
            ".",
            "mesh",
            "v1",
            "Service",
            "source.ip",
        ]
        .map(Value::from)
        .into(),
        "<integer>" | "<number>" => [80, 7, 100, 443, 9000].map(Value::from).into(),
        "<boolean>" => [true, false].map(Value::from).into(),
        "<object>" => vec![json!({}), json!({"a": "b"})],
        names => names.split('|').map(Value::from).collect(),
    };
    std::iter::once(Value::Null).chain(samples).collect()
}

fn read(object: &Value) -> Option<Object> {
    let kind = Kind::ALL
        .iter()
        .find(|kind| object["kind"] == kind.as_str());
    kinds::read_object(*kind.unwrap(), &object.to_string()).ok()
}

/// Whether a problem reports the field, or one of its parents, as unsupported.
fn is_reported(problem: &Problem, field: &str) -> bool {
    let reported: String = problem.field.split(['[', ']']).step_by(2).collect();
    // A filter is reported by its type.
    let reported = reported.replace("filters.type", "filters");
    let phrases = [
        "not supported",
        "not used",
        "not known",
        "no effect",
        "chooses ",
        "is ignored",
    ];
    format!("{}.", field.replace(".[]", "")).starts_with(&format!("{reported}."))
        && phrases.iter().any(|phrase| problem.reason.contains(phrase))
}

/// Whether two of these objects differ in effect, or the field is reported.
fn is_handled(index: &mut Index, field: &str, objects: impl Iterator<Item = Object>) -> bool {
    let (mut before, mut handled) = (None, false);
    for object in objects {
        let key = object.key();
        let changes = index.apply([Event::Applied(object)]);
        let problems: Vec<_> = index
            .problems()
            .filter(|(object, _)| **object == key)
            .collect();
        let status = format!(
            "{problems:?} {:?} {:?}",
            index.conditions(&key),
            index.parents(&key)
        );
        handled = before
            .is_some_and(|(_, before)| before != status || !changes.resources.is_empty())
            || problems
                .iter()
                .any(|(_, problem)| is_reported(problem, field));
        before = Some((key, status));
        if handled {
            break;
        }
    }
    index.apply(before.map(|(key, _)| Event::Deleted(key)));
    handled
}

#[test]
fn every_field_is_supported_or_reported() {
    let fixture: Value = serde_saphyr::from_str(include_str!("fixtures/fields.yaml")).unwrap();
    let mut index = Index::new(Mesh {
        cluster_id: "Kubernetes".into(),
        cluster_domain: "cluster.local".into(),
        trust_domain: Default::default(),
        root_namespace: "istio-system".into(),
        auto_allocate: Some(VipRanges::default()),
        dry_run_at_ztunnels: true,
    });
    let cluster = fixture["cluster"].as_array().unwrap().iter();
    index.apply(cluster.map(|object| Event::Applied(read(object).unwrap())));
    let (mut ignored, mut exempted) = (Vec::new(), BTreeSet::new());
    let lines = include_str!("fixtures/fields.txt").lines();
    for line in lines.filter(|line| !line.starts_with('#')) {
        let [name, field, values] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{line}");
        };
        let path: Vec<_> = field.split('.').collect();
        let handled = fixture["specs"][name]
            .as_array()
            .unwrap()
            .iter()
            .any(|spec| {
                let objects = samples(values).into_iter().filter_map(|sample| {
                    let metadata = json!({"name": "subject", "namespace": "shop"});
                    let mut object = json!({"kind": name, "metadata": metadata, "spec": spec});
                    set(&mut object, (&path, 0), &sample, &fixture["parts"]);
                    read(&object)
                });
                is_handled(&mut index, field, objects)
            });
        if !handled {
            match NO_EFFECT
                .iter()
                .find(|(kind, start, _)| name.ends_with(kind) && field.starts_with(start))
            {
                Some(exemption) => drop(exempted.insert(exemption)),
                None => ignored.push(format!("{name} {field}")),
            }
        }
    }
    assert!(
        ignored.is_empty(),
        "silently ignored:\n{}",
        ignored.join("\n")
    );
    assert_eq!(
        exempted,
        NO_EFFECT.iter().collect(),
        "an exception is no longer needed"
    );
}
