// SPDX-License-Identifier: Apache-2.0
//! Customization of a Gateway's objects by the ConfigMaps of its GatewayClass and Gateway. Each entry is a YAML patch,
//! applied like a Kubernetes strategic merge patch: maps merge by key, lists of named items by name, other lists are
//! replaced, and `null` deletes. No I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinds::Kind;
use serde_json::{Map, Value};

/// The ConfigMap keys and the kinds that they patch.
const ENTRY_KINDS: [(&str, Kind); 5] = [
    ("deployment", Kind::Deployment),
    ("service", Kind::Service),
    ("serviceAccount", Kind::ServiceAccount),
    ("horizontalPodAutoscaler", Kind::HorizontalPodAutoscaler),
    ("podDisruptionBudget", Kind::PodDisruptionBudget),
];
const MAX_ENTRY_BYTES: usize = 64 << 10;
/// Merging and comparing a list are quadratic in its length.
const MAX_LIST_ITEMS: usize = 256;
/// For the patches of a namespace, each of which counts once for each Gateway that uses it. Every reconcile applies them.
pub(super) const MAX_NAMESPACE_BYTES: usize = 512 << 10;
/// List merge keys. The first one that every element has is used.
const MERGE_KEYS: [&str; 4] = ["name", "containerPort", "port", "mountPath"];

/// The patches of one ConfigMap, by kind.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Overlay {
    patches: Arc<BTreeMap<Kind, Value>>,
    /// Their size as JSON, in which YAML aliases are expanded.
    pub(super) bytes: usize,
}

impl Overlay {
    /// Parses the data of a ConfigMap.
    ///
    /// # Errors
    /// Names the invalid entry and the cause.
    pub(super) fn parse(data: &Map<String, Value>) -> Result<Self, String> {
        let mut patches = BTreeMap::new();
        for (name, text) in data {
            let known = ENTRY_KINDS.iter().find(|(key, _)| key == name);
            let Some((_, kind)) = known else {
                let keys = ENTRY_KINDS.map(|(key, _)| key).join(", ");
                return Err(format!("data.{name}: is not one of {keys}"));
            };
            let text = text.as_str().unwrap_or_default();
            if text.len() > MAX_ENTRY_BYTES {
                return Err(format!(
                    "data.{name}: is longer than {MAX_ENTRY_BYTES} bytes"
                ));
            }
            kinds::check_yaml(text).map_err(|error| format!("data.{name}: {error}"))?;
            let patch: Value =
                serde_saphyr::from_str(text).map_err(|error| format!("data.{name}: {error}"))?;
            if !patch.is_object() {
                return Err(format!("data.{name}: is not an object"));
            }
            if longest_list(&patch) > MAX_LIST_ITEMS {
                return Err(format!(
                    "data.{name}: has a list of more than {MAX_LIST_ITEMS} items"
                ));
            }
            for identity in [
                "/apiVersion",
                "/kind",
                "/metadata/name",
                "/metadata/namespace",
            ] {
                if patch.pointer(identity).is_some() {
                    let field = identity.trim_start_matches('/').replace('/', ".");
                    return Err(format!("data.{name}: {field} is not allowed in an overlay"));
                }
            }
            for path in [
                "/metadata",
                "/metadata/labels",
                "/metadata/annotations",
                "/spec",
            ] {
                let value = patch.pointer(path);
                if value.is_some_and(|value| !value.is_object() && !value.is_null()) {
                    let field = path.trim_start_matches('/').replace('/', ".");
                    return Err(format!("data.{name}: {field} must be a map"));
                }
            }
            patches.insert(*kind, patch);
        }
        Ok(Self {
            bytes: patches.values().map(|patch| patch.to_string().len()).sum(),
            patches: Arc::new(patches),
        })
    }

    /// The object with the patch for its kind, if there is one.
    pub(super) fn patched(&self, kind: Kind, object: &Value) -> Value {
        let mut object = object.clone();
        if let Some(patch) = self.patches.get(&kind) {
            merge(&mut object, patch);
        }
        object
    }
}

/// The overlays of one Gateway, in the order in which they are applied.
#[derive(Debug, Default)]
pub(super) struct Overlays {
    /// The operator's class defaults.
    pub(super) class: Overlay,
    /// That of the Gateway's author.
    pub(super) own: Overlay,
}

impl Overlays {
    pub(super) fn has_patch(&self, kind: Kind) -> bool {
        self.class.patches.contains_key(&kind) || self.own.patches.contains_key(&kind)
    }
}

fn longest_list(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(longest_list).fold(items.len(), usize::max),
        Value::Object(fields) => fields.values().map(longest_list).max().unwrap_or_default(),
        _ => 0,
    }
}

/// Applies a patch to a value.
pub(super) fn merge(value: &mut Value, patch: &Value) {
    match (value, patch) {
        (Value::Object(fields), Value::Object(patch)) => {
            for (name, change) in patch {
                if change.is_null() {
                    fields.remove(name);
                } else {
                    merge(fields.entry(name).or_insert(Value::Null), change);
                }
            }
        }
        (Value::Array(items), Value::Array(patch)) => match merge_key(items, patch) {
            Some(key) => {
                for change in patch {
                    let existing = items.iter_mut().find(|item| item[key] == change[key]);
                    match existing {
                        Some(item) => merge(item, change),
                        None => items.push(change.clone()),
                    }
                }
            }
            None => *items = patch.clone(),
        },
        (value, patch) => *value = without_nulls(patch),
    }
}

fn merge_key(items: &[Value], patch: &[Value]) -> Option<&'static str> {
    let all = || items.iter().chain(patch);
    let has = |key: &&str| all().all(|item| item.get(key).is_some());
    MERGE_KEYS.into_iter().find(has)
}

fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let kept = fields.iter().filter(|(_, field)| !field.is_null());
            kept.map(|(name, field)| (name.clone(), without_nulls(field)))
                .collect()
        }
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn maps_merge_by_key_named_items_by_name_and_null_deletes() {
        let mut value = json!({"spec": {
            "replicas": 1, "paused": true,
            "containers": [{"name": "a", "image": "x", "args": ["1", "2"], "ports": [{"containerPort": 1}]}],
        }});
        let patch = json!({"spec": {
            "replicas": 3, "paused": null,
            "containers": [
                {"name": "a", "args": ["3"], "ports": [{"containerPort": 2}]}, {"name": "b", "image": "y"},
            ],
            "affinity": {"zone": "z", "none": null},
        }});
        merge(&mut value, &patch);
        let expected = json!({"spec": {
            "replicas": 3,
            "containers": [
                {"name": "a", "image": "x", "args": ["3"], "ports": [{"containerPort": 1}, {"containerPort": 2}]},
                {"name": "b", "image": "y"},
            ],
            "affinity": {"zone": "z"},
        }});
        assert_eq!(value, expected);
    }

    #[test]
    fn the_error_names_the_invalid_entry() {
        let parse = |key: &str, text: &str| {
            let data = Map::from_iter([(key.to_owned(), json!(text))]);
            Overlay::parse(&data).map(drop)
        };
        assert_eq!(parse("deployment", "spec: {replicas: 2}"), Ok(()));
        let aliases = format!(
            "a: &a {}\nb: [{}]",
            "x".repeat(20_000),
            "*a,".repeat(10_000)
        );
        for (key, text, expected) in [
            ("pod", "{}", "data.pod: is not one of deployment, "),
            ("service", "[1", "data.service: "),
            (
                "service",
                "metadata: 1",
                "data.service: metadata must be a map",
            ),
            (
                "deployment",
                "metadata: {labels: [team]}",
                "data.deployment: metadata.labels must be a map",
            ),
            (
                "service",
                &"#".repeat(MAX_ENTRY_BYTES + 1),
                "data.service: is longer than",
            ),
            (
                "service",
                &aliases,
                "data.service: its aliases expand to more than",
            ),
            ("service", "text", "data.service: is not an object"),
            (
                "deployment",
                "metadata: {name: other}",
                "data.deployment: metadata.name is not",
            ),
        ] {
            let error = parse(key, text).expect_err(text);
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
