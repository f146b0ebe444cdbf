// SPDX-License-Identifier: Apache-2.0
//! What lets commands and the lab's controllers write to one folder of manifests: a lock, and the fields that `apply` keeps.

use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::Value;

/// Waits for the folder's lock, which is held until the result is dropped.
pub fn lock(directory: &Path) -> Result<File> {
    let locked = File::open(directory).and_then(|folder| folder.lock().map(|()| folder));
    locked.with_context(|| format!("cannot lock {}", directory.display()))
}

/// Copies a pod's node and a Service's addresses from the stored object, if the new one leaves them open.
pub fn keep(document: &mut Value, old: &Value) {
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

/// Whether the cluster has to choose this Service's address.
pub fn needs_address(service: &Value) -> bool {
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
    fn assigned_fields_are_kept_unless_the_new_object_decides() {
        let address = json!({"clusterIP": "10.96.200.1"});
        let (headless, alias) = (
            json!({"clusterIP": "None"}),
            json!({"type": "ExternalName"}),
        );
        let (a, b) = (json!({"nodeName": "node-a"}), json!({"nodeName": "node-b"}));
        let open = json!({});
        for (kind, old, new, expected) in [
            ("Service", &address, &open, &address),
            ("Service", &address, &headless, &headless),
            ("Service", &address, &alias, &alias),
            ("Service", &headless, &open, &open),
            ("Pod", &a, &open, &a),
            ("Pod", &a, &b, &b),
        ] {
            let mut document = json!({"kind": kind, "spec": new});
            keep(&mut document, &json!({"kind": kind, "spec": old}));
            assert_eq!(document["spec"], *expected, "{old} then {new}");
        }
    }
}
