// SPDX-License-Identifier: Apache-2.0
//! Customization of a Gateway's objects by the ConfigMaps of its GatewayClass and Gateway. Each entry is a YAML patch,
//! applied like a Kubernetes strategic merge patch: maps merge by key, lists of named items by name, other lists are
//! replaced, and `null` deletes. `$patch: replace` and `$patch: delete` are understood. No I/O.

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

const DIRECTIVE: &str = "$patch";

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
            if let Some(directive) = unknown_directive(&patch) {
                return Err(format!(
                    "data.{name}: {DIRECTIVE}: {directive} is not merge, replace or delete"
                ));
            }
            for identity in [
                "/$patch",
                "/metadata/$patch",
                "/metadata/labels/$patch",
                "/metadata/annotations/$patch",
                "/spec/$patch",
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

fn unknown_directive(patch: &Value) -> Option<&Value> {
    match patch {
        Value::Array(items) => items.iter().find_map(unknown_directive),
        Value::Object(fields) => fields
            .get(DIRECTIVE)
            .filter(|directive| !matches!(directive.as_str(), Some("merge" | "replace" | "delete")))
            .or_else(|| fields.values().find_map(unknown_directive)),
        _ => None,
    }
}

/// Applies a patch to a value.
pub(super) fn merge(value: &mut Value, patch: &Value) {
    match (value, patch) {
        (Value::Object(fields), Value::Object(changes)) if patch[DIRECTIVE] != "replace" => {
            for (name, change) in changes.iter().filter(|(name, _)| *name != DIRECTIVE) {
                if is_deletion(change) {
                    fields.remove(name);
                } else {
                    merge(fields.entry(name).or_insert(Value::Null), change);
                }
            }
        }
        // The item `$patch: replace` has no key, so its list is replaced.
        (Value::Array(items), Value::Array(changes)) => match merge_key(items, changes) {
            Some(key) => {
                for change in changes {
                    let existing = items.iter().position(|item| item[key] == change[key]);
                    match (existing, is_deletion(change)) {
                        (Some(position), true) => drop(items.remove(position)),
                        (Some(position), false) => merge(&mut items[position], change),
                        (None, true) => {}
                        (None, false) => items.push(literal(change)),
                    }
                }
            }
            None => *items = literal_items(changes),
        },
        (value, patch) => *value = literal(patch),
    }
}

fn is_deletion(change: &Value) -> bool {
    change.is_null() || change[DIRECTIVE] == "delete"
}

fn merge_key(items: &[Value], patch: &[Value]) -> Option<&'static str> {
    let all = || items.iter().chain(patch);
    let has = |key: &&str| all().all(|item| item.get(key).is_some());
    MERGE_KEYS.into_iter().find(has)
}

/// A patch as a new value, without its deletions and directives.
fn literal(patch: &Value) -> Value {
    match patch {
        Value::Object(fields) => {
            let kept = fields
                .iter()
                .filter(|(name, field)| *name != DIRECTIVE && !is_deletion(field));
            kept.map(|(name, field)| (name.clone(), literal(field)))
                .collect()
        }
        Value::Array(items) => literal_items(items).into(),
        other => other.clone(),
    }
}

fn literal_items(items: &[Value]) -> Vec<Value> {
    let is_directive = |item: &Value| {
        item.as_object()
            .is_some_and(|fields| fields.keys().eq([DIRECTIVE]))
    };
    let kept = items
        .iter()
        .filter(|item| !is_deletion(item) && !is_directive(item));
    kept.map(literal).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn directives_replace_and_delete() {
        let mut value = json!({
            "limits": {"cpu": 1, "memory": 2}, "probe": {"port": 1},
            "ports": [{"port": 80}, {"port": 15021}], "env": [{"name": "A"}],
        });
        let patch = json!({
            "limits": {"$patch": "replace", "cpu": 3}, "probe": {"$patch": "delete"},
            "ports": [{"port": 15021, "$patch": "delete"}], "env": [{"name": "B"}, {"$patch": "replace"}],
        });
        merge(&mut value, &patch);
        assert_eq!(
            value,
            json!({"limits": {"cpu": 3}, "ports": [{"port": 80}], "env": [{"name": "B"}]})
        );

        assert_eq!(unknown_directive(&patch), None);
        assert!(unknown_directive(&json!({"a": [{"$patch": "remove"}]})).is_some());
    }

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
