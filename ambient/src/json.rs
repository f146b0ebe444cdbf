// SPDX-License-Identifier: Apache-2.0
//! Lenient access to the JSON of admin pages and Kubernetes objects.

use serde_json::Value;

/// The elements of a list or the values of a map: Istio's ztunnel has used both forms.
pub(crate) fn items<'a>(dump: &'a Value, key: &str) -> Vec<&'a Value> {
    match &dump[key] {
        Value::Array(list) => list.iter().collect(),
        Value::Object(map) => map.values().collect(),
        _ => Vec::new(),
    }
}

pub(crate) fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}
