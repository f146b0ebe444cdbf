// SPDX-License-Identifier: Apache-2.0
//! Unknown fields.

use serde::Serialize;
use serde_json::Value;

/// The paths of the fields in an object's `spec` that have a value and were dropped when it was read as `parsed`.
pub fn unknown_fields(raw: &Value, parsed: &impl Serialize) -> Vec<String> {
    let mut paths = Vec::new();
    compare(
        "spec",
        &raw["spec"],
        &serde_json::to_value(parsed).unwrap_or_default()["spec"],
        &mut paths,
    );
    paths
}

fn compare(path: &str, raw: &Value, known: &Value, paths: &mut Vec<String>) {
    match (raw, known) {
        (_, Value::Null) if is_empty(raw) => {}
        // A known object is not serialized if it has only unknown fields.
        (Value::Object(fields), _) => {
            for (name, value) in fields {
                compare(&format!("{path}.{name}"), value, &known[name], paths);
            }
        }
        (_, Value::Null) => paths.push(path.into()),
        (Value::Array(items), _) => {
            for (index, item) in items.iter().enumerate() {
                compare(&format!("{path}[{index}]"), item, &known[index], paths);
            }
        }
        _ => {}
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(set) => !set,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::resource::{CiliumNode, CiliumPodIPPool};

    #[test]
    fn misspelt_fields_are_listed_and_empty_known_ones_are_not() {
        let raw = json!({"spec": {
            "allowFirstIp": true,
            "allowLastIP": false,
            "podSelector": {"matchLabel": {"a": "b"}},
            "ipv4": {"cidrs": ["10.0.0.0/8"], "maskSize": 24, "pool": [{"cidr": "10.0.0.0/8", "reserved": [1]}]},
        }});
        let pool: CiliumPodIPPool = serde_json::from_value(raw.clone()).unwrap();
        let mut paths = unknown_fields(&raw, &pool);
        paths.sort();
        assert_eq!(
            paths,
            [
                "spec.allowFirstIp",
                "spec.ipv4.pool[0].reserved",
                "spec.podSelector.matchLabel.a"
            ]
        );
    }

    #[test]
    fn a_cilium_node_keeps_its_field_names() {
        let raw = json!({
            "metadata": {"name": "a", "resourceVersion": "7"},
            "spec": {
                "instance-id": "i-1",
                "addresses": [{"type": "InternalIP", "ip": "192.0.2.1"}],
                "eni": {"first-interface-index": 0, "delete-on-termination": false},
                "ipam": {
                    "podCIDRs": ["10.0.0.0/24"],
                    "pool": {"10.1.0.1": {}},
                    "ipv6-pool": {"fd00::1": {"resource": "r"}},
                    "max-above-watermark": 2,
                    "pools": {
                        "requested": [{"pool": "p", "needed": {"ipv4-addrs": 8, "ipv6-addrs": 16}}],
                        "allocated": [{"pool": "p", "cidrs": ["10.2.0.0/27"], "allowFirstIP": true, "allowLastIP": true}],
                    },
                },
            },
            "status": {
                "ipam": {"ipv6-used": {"fd00::1": {"owner": "a/b"}}, "operator-status": {"error": "allocator full"}},
                "eni": {"enis": {"e": {"prefixes": ["10.3.0.0/28"], "vpc": {"primary-cidr": "10.3.0.0/16"}}}},
            },
        });
        assert_eq!(
            serde_json::to_value(serde_json::from_value::<CiliumNode>(raw.clone()).unwrap())
                .unwrap(),
            raw
        );
    }
}
