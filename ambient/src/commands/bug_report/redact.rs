// SPDX-License-Identifier: Apache-2.0
//! Removes what may be a secret. Pure.
//!
//! The fields that hold free text for applications are hidden in objects. Their values are then also hidden in all other files,
//! where a finding or a log line may quote them, and so is whatever looks like a credential.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use kinds::Document;
use regex::Regex;
use serde_json::Value;

const HIDDEN: &str = "_hidden_";
/// A shorter value is too likely to be part of other text.
const MIN_QUOTED_LENGTH: usize = 6;
/// A field is hidden if its name contains one of these.
const FREE_TEXT: [&str; 13] = [
    "header",
    "queryparam",
    "cookie",
    "password",
    "pluginconfig",
    "vmconfig",
    "configpatches",
    "inlinecode",
    "proxymetadata",
    "initialmetadata",
    "environmentvariables",
    "body",
    "literal",
];
const MESH_DOMAINS: [&str; 4] = ["istio.io/", "culvert.io/", "linkerd.io/", "cilium.io/"];
const POD_FIELDS: [&str; 9] = [
    "nodeName",
    "serviceAccountName",
    "hostNetwork",
    "hostUsers",
    "dnsPolicy",
    "securityContext",
    "runtimeClassName",
    "containers",
    "initContainers",
];
const CONTAINER_FIELDS: [&str; 5] = ["name", "image", "ports", "resources", "securityContext"];

/// Each pattern, and what it keeps of a match.
static CREDENTIALS: LazyLock<[(Regex, String); 5]> = LazyLock::new(|| {
    [
        (
            r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(-----END [A-Z ]*PRIVATE KEY-----|$)",
            "#",
        ),
        (r"eyJ[0-9A-Za-z_-]{8,}[0-9A-Za-z_.-]*", "#"),
        (r"([Bb]earer |[Bb]asic )[0-9A-Za-z_.~+/=-]{6,}", "${1}#"),
        (r#"://[^/ \n"]+@"#, "://#@"),
        (r#"(/[^ \t\n"?]*\?)([^ \t\n"\\]|\\.)+"#, "${1}#"),
    ]
    .map(|(pattern, kept)| {
        (
            Regex::new(pattern).expect("broken invariant: the pattern is valid"),
            kept.replace('#', HIDDEN),
        )
    })
});

#[derive(Default)]
pub(super) struct Redactor {
    hidden: BTreeSet<String>,
}

impl Redactor {
    /// Redacts the objects, and remembers what it has hidden.
    pub(super) fn for_objects(objects: &mut [Document]) -> Self {
        let mut redactor = Self::default();
        for object in &mut *objects {
            trim(&mut object.value);
            redactor.hide_free_text(&mut object.value);
        }
        for object in objects {
            redactor.hidden.remove(object.name());
        }
        redactor
    }

    pub(super) fn text(&self, text: &str) -> String {
        // A value follows its prefixes in the set, and must be replaced before them.
        let text = self
            .hidden
            .iter()
            .rev()
            .fold(text.to_owned(), |text, value| text.replace(value, HIDDEN));
        CREDENTIALS.iter().fold(text, |text, (pattern, kept)| {
            pattern.replace_all(&text, kept).into_owned()
        })
    }

    fn hide_free_text(&mut self, value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.hide_free_text(item)),
            Value::Object(fields) => {
                let is_header_condition = fields
                    .get("key")
                    .and_then(Value::as_str)
                    .is_some_and(|key| key.starts_with("request.headers"));
                for (key, value) in fields {
                    let name = key.to_ascii_lowercase();
                    // A key with a slash or a dot is the name of an object, a host or a label.
                    let is_free_text = !name.contains(['/', '.'])
                        && FREE_TEXT.iter().any(|part| name.contains(part));
                    if is_free_text
                        || ["jwks", "exec", "proxy_config"].contains(&&*name)
                        || is_header_condition && name != "key"
                    {
                        self.hide(value);
                    } else {
                        self.hide_free_text(value);
                    }
                }
            }
            _ => {}
        }
    }

    /// Keeps the name and the match type in a list of headers or variables.
    fn hide(&mut self, value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.hide(item)),
            Value::Object(fields) => {
                let is_named_value = fields.contains_key("value");
                let hidden = fields.iter_mut().filter(|(key, _)| {
                    !(is_named_value && matches!(key.as_str(), "name" | "type"))
                });
                hidden.for_each(|(_, value)| self.hide(value));
            }
            Value::String(text) => {
                let text = std::mem::replace(text, HIDDEN.to_owned());
                self.hidden
                    .extend((text.len() >= MIN_QUOTED_LENGTH).then_some(text));
            }
            Value::Number(_) => *value = HIDDEN.into(),
            Value::Null | Value::Bool(_) => {}
        }
    }
}

pub(super) fn dump(mut json: Value) -> Value {
    Redactor::default().hide_free_text(&mut json);
    json
}

/// Drops the annotations of others, and the commands, variables, probes, volumes and termination messages of a pod or a pod template.
fn trim(value: &mut Value) {
    if let Some(template) = value.pointer_mut("/spec/template") {
        trim(template);
    }
    retain(value.pointer_mut("/metadata"), |key| key != "managedFields");
    for path in ["/metadata", "/spec/metadata", "/spec/infrastructure"] {
        let is_of_mesh = |key: &str| {
            MESH_DOMAINS.iter().any(|domain| key.contains(domain))
                && !key.starts_with("proxy.istio.io/")
                && !key.ends_with("-env")
        };
        retain(
            value.pointer_mut(&format!("{path}/annotations")),
            is_of_mesh,
        );
    }

    // The mesh configuration is YAML in a string.
    for entry in value
        .get_mut("data")
        .and_then(Value::as_object_mut)
        .into_iter()
        .flat_map(|data| data.values_mut())
    {
        let parsed = entry
            .as_str()
            .and_then(|text| serde_saphyr::from_str::<Value>(text).ok());
        *entry = parsed
            .filter(Value::is_object)
            .unwrap_or_else(|| HIDDEN.into());
    }

    if value.pointer("/spec/containers").is_some() {
        retain(value.pointer_mut("/spec"), |key| POD_FIELDS.contains(&key));
        for path in ["/spec/containers", "/spec/initContainers"] {
            items(value, path).for_each(|container| {
                retain(Some(container), |key| CONTAINER_FIELDS.contains(&key))
            });
        }
        for path in [
            "/status/containerStatuses",
            "/status/initContainerStatuses",
            "/status/ephemeralContainerStatuses",
        ] {
            for status in items(value, path) {
                retain(status.pointer_mut("/state/terminated"), |key| {
                    key != "message"
                });
                retain(status.pointer_mut("/lastState/terminated"), |key| {
                    key != "message"
                });
            }
        }
    }
}

fn retain(object: Option<&mut Value>, is_kept: impl Fn(&str) -> bool) {
    if let Some(Value::Object(fields)) = object {
        fields.retain(|key, _| is_kept(key));
    }
}

fn items<'v>(object: &'v mut Value, path: &str) -> impl Iterator<Item = &'v mut Value> {
    object
        .pointer_mut(path)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn no_free_text_of_an_object_is_kept() {
        for object in [
            json!({"kind": "Pod", "spec": {"containers": [{"image": "kept", "args": ["s3"], "env": [{"name": "A", "value": "s3"}]}]}}),
            json!({"spec": {"template": {"metadata": {"annotations": {"a": "s3"}}, "spec": {"containers": [{"image": "kept", "args": ["s3"]}]}}}}),
            json!({"metadata": {"annotations": {"kubectl.kubernetes.io/last-applied-configuration": "s3", "istio.io/dry-run": "kept"}}}),
            json!({"spec": {"requestHeaderModifier": {"set": [{"name": "kept", "value": "s3"}]}}}),
            json!({"spec": {"when": [{"key": "request.headers[kept]", "values": ["s3"]}]}}),
            json!({"spec": {"url": "kept", "pluginConfig": {"name": "s3"}}}),
            json!({"spec": {"jwtRules": [{"jwksUri": "kept", "jwks": "s3"}]}}),
            json!({"data": {"mesh": "extensionProviders: [{name: kept, includeAdditionalHeadersInCheck: {a: s3}}]", "other": "[s3"}}),
        ] {
            let mut objects = [Document::from(object)];
            Redactor::for_objects(&mut objects);
            let text = objects[0].value.to_string();
            assert!(text.contains("kept") && !text.contains("s3"), "{text}");
        }
    }

    #[test]
    fn credentials_and_quoted_values_are_hidden_in_text() {
        let redactor = Redactor::for_objects(&mut [
            json!({"headers": {"a": "swordfish", "b": "swordfish-2"}}).into(),
        ]);
        for (text, expected) in [
            (
                "the value swordfish-2 is invalid",
                "the value _hidden_ is invalid",
            ),
            (
                r#"{"path":"/a?b=\"c","d":1}"#,
                r#"{"path":"/a?_hidden_","d":1}"#,
            ),
            ("oci://user:p@ss@registry/a", "oci://_hidden_@registry/a"),
            (
                "Bearer abcdef and eyJhbGciOiJ9.e30.c2ln",
                "Bearer _hidden_ and _hidden_",
            ),
            (
                "a -----BEGIN EC PRIVATE KEY-----\nMH\n-----END EC PRIVATE KEY----- b",
                "a _hidden_ b",
            ),
        ] {
            assert_eq!(redactor.text(text), expected);
        }
    }
}
