// SPDX-License-Identifier: Apache-2.0
//! Storage format version 1: status files and custom resources as the first release stored them. See
//! `tests/fixtures/v1/README.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::{Directory, Event, Object};

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fixtures/v1")
        .join(name)
}

/// Loads a manifest directory, keyed by `Kind/namespace/name`. Panics if it has problems.
pub(super) async fn objects_in(directory: &Path) -> BTreeMap<String, Object> {
    let batch = Directory::open(directory).unwrap().next().await;
    assert!(batch.problems.is_empty(), "{:#?}", batch.problems);
    let entry = |event| match event {
        Event::Applied(object) => {
            let (kind, namespace, name) = (object.kind(), object.namespace(), object.name());
            (format!("{kind}/{namespace}/{name}"), object)
        }
        Event::Deleted(key) => panic!("the first batch deletes {key}"),
    };
    batch.events.iter().map(entry).collect()
}

pub(super) fn files_under(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    paths
        .flat_map(|path| match path.is_dir() {
            true => files_under(&path),
            false => vec![path],
        })
        .collect()
}

pub(super) fn json_in(file: &Path) -> Value {
    serde_json::from_slice(&fs::read(file).unwrap()).unwrap()
}

/// Asserts that every value of `stored` is at the same path in `read`, which may have more fields.
pub(super) fn assert_kept(stored: &Value, read: &Value, path: &str) {
    match (stored, read) {
        (Value::Object(fields), Value::Object(_)) => {
            for (name, value) in fields {
                assert_kept(value, &read[name], &format!("{path}.{name}"));
            }
        }
        (Value::Array(stored), Value::Array(read)) if stored.len() == read.len() => {
            for (index, (stored, read)) in stored.iter().zip(read).enumerate() {
                assert_kept(stored, read, &format!("{path}[{index}]"));
            }
        }
        // 10 and 10.0 are the same number.
        (Value::Number(_), _) => assert_eq!(read.as_f64(), stored.as_f64(), "{path}"),
        _ => assert_eq!(read, stored, "{path}"),
    }
}

/// Unknown fields and enum values are kept as written, so they survive a round trip. Only `Debug` shows them.
pub(super) fn has_unknown_parts(object: &Object) -> bool {
    let text = format!("{object:?}");
    text.contains("unknown_fields: {\"") || text.contains("Unknown(")
}

#[tokio::test]
async fn every_value_of_every_status_file_reaches_its_object() {
    let objects = objects_in(&fixture("directory")).await;
    let status = fixture("directory/.status");
    let files = files_under(&status);
    assert_eq!(files.len(), 8);
    for file in files {
        let key = file.parent().unwrap().strip_prefix(&status).unwrap();
        let object = &objects[key.to_str().unwrap()];
        let mut read: Value = serde_json::from_slice(&object.to_json()).unwrap();
        read["uid"] = object.uid().into();
        assert_kept(&json_in(&file), &read, &file.display().to_string());
    }
}

#[tokio::test]
async fn every_field_of_every_custom_resource_is_recognised_and_kept() {
    let directory = fixture("custom-resources");
    let objects = objects_in(&directory).await;
    let mut kinds = BTreeSet::new();
    for file in files_under(&directory) {
        let mut stored = json_in(&file);
        // It is the API server's bookkeeping, and is dropped for some kinds.
        let metadata = stored["metadata"].as_object_mut().unwrap();
        metadata.remove("resourceVersion");
        let text = |pointer| stored.pointer(pointer).unwrap().as_str().unwrap();
        let key = ["/kind", "/metadata/namespace", "/metadata/name"].map(text);
        let key = key.join("/");
        let object = &objects[&key];
        assert!(!has_unknown_parts(object), "{object:#?}");
        let read: Value = serde_json::from_slice(&object.to_json()).unwrap();
        for part in ["metadata", "spec", "status"] {
            assert_kept(&stored[part], &read[part], &format!("{key}: {part}"));
        }
        kinds.insert(object.kind());
    }
    assert_eq!(kinds.len(), 9, "{kinds:?}");
}

#[tokio::test]
async fn an_unknown_field_or_enum_value_is_detected() {
    let stored = fixture("custom-resources/authorizationpolicy.readers.json");
    let stored = fs::read_to_string(stored).unwrap();
    for (known, unknown) in [("notPrincipals", "exceptPrincipals"), ("DENY", "REFUSE")] {
        let directory = tempfile::tempdir().unwrap();
        let changed = stored.replace(known, unknown);
        fs::write(directory.path().join("policy.json"), changed).unwrap();
        let objects = objects_in(directory.path()).await;
        let policy = &objects["AuthorizationPolicy/books/readers"];
        assert!(has_unknown_parts(policy), "{unknown}");
    }
}
