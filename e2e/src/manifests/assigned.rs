// SPDX-License-Identifier: Apache-2.0
//! Lets commands and the lab's controllers share one manifest directory: a lock, and the assigned fields that `apply`
//! preserves.

use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::Value;

/// Waits for the directory's lock, which is held until the result is dropped.
pub(crate) fn lock(directory: &Path) -> Result<File> {
    let locked = File::open(directory).and_then(|dir| dir.lock().map(|()| dir));
    locked.with_context(|| format!("cannot lock {}", directory.display()))
}

/// Copies a pod's node and a Service's addresses from the stored object, if the new one leaves them unset.
pub(crate) fn preserve(document: &mut Value, old: &Value) {
    let (spec, before) = (&document["spec"], &old["spec"]);
    let fields: &[&str] = match document["kind"].as_str() {
        Some("Pod") if spec.is_object() => &["nodeName"],
        Some("Service")
            if needs_address(document)
                && before["clusterIP"] != "None"
                && before["ipFamilyPolicy"] == spec["ipFamilyPolicy"] =>
        {
            &["clusterIP", "clusterIPs", "ipFamilies"]
        }
        _ => &[],
    };
    for field in fields {
        if is_unset(&document["spec"][field]) && !is_unset(&before[field]) {
            document["spec"][field] = before[field].clone();
        }
    }
}

/// Whether the cluster must allocate this Service's cluster IP.
pub(crate) fn needs_address(service: &Value) -> bool {
    let spec = &service["spec"];
    spec.is_object()
        && spec["type"] != "ExternalName"
        && is_unset(&spec["clusterIP"])
        && is_unset(&spec["clusterIPs"])
}

fn is_unset(field: &Value) -> bool {
    field.is_null() || field == "" || field.as_array().is_some_and(Vec::is_empty)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn assigned_fields_are_preserved_unless_the_new_object_sets_them() {
        let address = json!({"clusterIP": "10.96.200.1"});
        let (headless, alias) = (
            json!({"clusterIP": "None"}),
            json!({"type": "ExternalName"}),
        );
        let (a, b) = (json!({"nodeName": "node-a"}), json!({"nodeName": "node-b"}));
        let unset = json!({});
        for (kind, old, new, expected) in [
            ("Service", &address, &unset, &address),
            ("Service", &address, &headless, &headless),
            ("Service", &address, &alias, &alias),
            ("Service", &headless, &unset, &unset),
            ("Pod", &a, &unset, &a),
            ("Pod", &a, &b, &b),
        ] {
            let mut document = json!({"kind": kind, "spec": new});
            preserve(&mut document, &json!({"kind": kind, "spec": old}));
            assert_eq!(document["spec"], *expected, "{old} then {new}");
        }
    }
}
