// SPDX-License-Identifier: Apache-2.0
//! Golden tests: translates each cluster in `translate/*.yaml` and compares the result with the `*.golden` file beside
//! it.
//!
//! After an intended change, `BLESS=1 cargo test -p model --test translate` regenerates the golden files. Review
//! the diff before you commit it.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use cluster::Directory;
use model::index::Index;
use model::output::xds::describe;
use model::{Mesh, VipRanges};
use serde_json::{Value, json};

fn mesh() -> Mesh {
    Mesh {
        cluster_id: "Kubernetes".into(),
        cluster_domain: "cluster.local".into(),
        trust_domain: Default::default(),
        root_namespace: "istio-system".into(),
        auto_allocate: Some(VipRanges::default()),
        dry_run_at_ztunnels: true,
    }
}

async fn translated(manifest: &Path) -> String {
    let directory = tempfile::tempdir().expect("a directory");
    fs::copy(manifest, directory.path().join("cluster.yaml")).expect("copied");
    let mut source = Directory::open(directory.path()).expect("opened");
    let batch = source.next().await;
    let mut index = Index::new(mesh());
    let changes = index.apply(batch.events);
    let mut resources = BTreeMap::new();
    for change in changes.resources {
        let body = change.body.expect("no removal from an empty index");
        let key = change.key;
        let described = describe::resource(key.kind, &body).expect("decodes");
        let name = match key.waypoint {
            Some(waypoint) => format!("{} for {waypoint}", key.name),
            None => key.name.to_string(),
        };
        resources.insert((key.kind.label(), name), described);
    }
    let mut text = String::new();
    for ((kind, name), value) in resources {
        let _ = writeln!(text, "--- {kind} {name}");
        print(&mut text, &value, 0);
    }
    for object in &changes.conditions {
        for condition in index.conditions(object) {
            let _ = writeln!(
                text,
                "--- condition of {object}\n{}: {:?}, {}\n  {}",
                condition.kind, condition.verdict, condition.reason, condition.message
            );
        }
    }
    for object in &changes.conditions {
        for parent in index.parents(object) {
            let _ = writeln!(text, "--- status of {object}\n{}", json!(parent.reference));
            for condition in &parent.conditions {
                let _ = writeln!(
                    text,
                    "{}: {:?}, {}\n  {}",
                    condition.kind, condition.verdict, condition.reason, condition.message
                );
            }
        }
    }
    for object in &changes.conditions {
        for address in index.allocation(object).into_iter().flatten() {
            let (host, value) = (&address.host, &address.value);
            let _ = writeln!(text, "--- address for {object}\n{host}: {value}");
        }
    }
    for (object, problem) in index.problems() {
        let _ = writeln!(text, "--- problem of {object}\n{problem}");
    }
    for problem in batch.problems {
        let _ = writeln!(text, "--- problem of the source\n{problem}");
    }
    text
}

/// Prints a value in a YAML-like form.
fn print(text: &mut String, value: &Value, depth: usize) {
    let indent = "  ".repeat(depth);
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                if is_short(value) {
                    let _ = writeln!(text, "{indent}{name}: {}", short(value));
                } else {
                    let _ = writeln!(text, "{indent}{name}:");
                    print(text, value, depth + 1);
                }
            }
        }
        Value::Array(items) => {
            for item in items {
                if is_short(item) {
                    let _ = writeln!(text, "{indent}- {}", short(item));
                } else {
                    let _ = writeln!(text, "{indent}-");
                    print(text, item, depth + 1);
                }
            }
        }
        other => {
            let _ = writeln!(text, "{indent}{}", short(other));
        }
    }
}

fn is_short(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.is_empty(),
        Value::Array(items) => items
            .iter()
            .all(|item| !item.is_array() && !item.is_object()),
        _ => true,
    }
}

fn short(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            format!(
                "[{}]",
                items.iter().map(short).collect::<Vec<_>>().join(", ")
            )
        }
        other => other.to_string(),
    }
}

#[tokio::test]
async fn each_cluster_matches_its_golden_file() {
    let bless = std::env::vars().any(|(name, _)| name == "BLESS");
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/translate");
    let mut mismatches = Vec::new();
    let mut seen = 0;
    for entry in fs::read_dir(directory).expect("the directory") {
        let manifest = entry.expect("an entry").path();
        if manifest
            .extension()
            .is_none_or(|extension| extension != "yaml")
        {
            continue;
        }
        seen += 1;
        let golden = manifest.with_extension("golden");
        let actual = translated(&manifest).await;
        if bless {
            fs::write(&golden, &actual).expect("written");
        }
        let expected = fs::read_to_string(&golden).unwrap_or_default();
        if actual != expected {
            mismatches.push(format!(
                "{}\n{}",
                golden.display(),
                first_difference(&expected, &actual)
            ));
        }
    }
    assert!(seen > 0, "no manifests found");
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

fn first_difference(expected: &str, actual: &str) -> String {
    let (mut left, mut right) = (expected.lines(), actual.lines());
    let mut number = 0;
    loop {
        number += 1;
        match (left.next(), right.next()) {
            (None, None) => return String::new(),
            (left, right) if left == right => {}
            (left, right) => {
                return format!("  line {number}\n    expected {left:?}\n    but got  {right:?}");
            }
        }
    }
}
