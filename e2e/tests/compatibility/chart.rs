// SPDX-License-Identifier: Apache-2.0
//! Values of the Helm chart: each has its default, is allowed by the schema, and is used by a template.

use serde_json::Value;

use crate::compatibility::golden::{self, Names};

#[test]
fn chart_values_keep_their_names_and_defaults() {
    let chart = golden::checkout().join("deploy/chart");
    let read = |path| std::fs::read_to_string(path).unwrap();
    let values = e2e::manifests::documents(&read(chart.join("values.yaml"))).unwrap();
    let schema: Value = serde_json::from_str(&read(chart.join("values.schema.json"))).unwrap();
    let mut names = Names::default();
    add_defaults(&mut names, ".Values", &values[0]);
    add_types(&mut names, ".Values", &schema, &schema);
    let mut paths = vec![chart.join("templates")];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            let entries = std::fs::read_dir(path).unwrap();
            paths.extend(entries.map(|entry| entry.unwrap().path()));
            continue;
        }
        let text = read(path);
        let tokens = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '.');
        for value in tokens.filter(|token| token.starts_with(".Values.")) {
            names.add(value, "used");
        }
    }
    golden::check("chart", &names);
}

fn add_defaults(names: &mut Names, path: &str, value: &Value) {
    match value.as_object().filter(|fields| !fields.is_empty()) {
        Some(fields) => {
            for (key, value) in fields {
                add_defaults(names, &format!("{path}.{key}"), value);
            }
        }
        None => names.add(path, &format!("default={value}")),
    }
}

fn add_types(names: &mut Names, path: &str, schema: &Value, root: &Value) {
    let schema = match schema["$ref"].as_str() {
        Some(reference) => root.pointer(&reference[1..]).unwrap(),
        None => schema,
    };
    let single = std::slice::from_ref(&schema["type"]);
    for kind in schema["type"].as_array().map_or(single, Vec::as_slice) {
        names.add(path, &format!("type={}", kind.as_str().unwrap_or("any")));
    }
    for (key, schema) in schema["properties"].as_object().into_iter().flatten() {
        add_types(names, &format!("{path}.{key}"), schema, root);
    }
}
