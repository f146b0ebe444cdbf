// SPDX-License-Identifier: Apache-2.0
//! Creates Namespaces, their `default` ServiceAccount and the root certificate ConfigMap. No I/O.

use std::collections::BTreeSet;

use serde_json::json;

use super::snapshot::{Key, NO_OWNER, Snapshot, is_terminating, owner};

const ROOT_CONFIG_MAP: &str = "istio-ca-root-cert";

/// Creates each Namespace that an object refers to, and the `default` ServiceAccount in every Namespace.
pub(super) fn reconcile(snapshot: &mut Snapshot) {
    let live = snapshot
        .objects
        .iter()
        .filter(|(_, object)| !is_terminating(object));
    let names = live.map(|(key, _)| match key.kind.as_str() {
        "Namespace" => key.name.clone(),
        _ => key.namespace.clone(),
    });
    let names: BTreeSet<String> = names.chain(["default".to_owned()]).collect();
    for name in names.iter().filter(|name| !name.is_empty()) {
        for (kind, metadata) in [
            ("Namespace", json!({"name": name})),
            (
                "ServiceAccount",
                json!({"name": "default", "namespace": name}),
            ),
        ] {
            let object = json!({"apiVersion": "v1", "kind": kind, "metadata": metadata});
            if !snapshot.objects.contains_key(&Key::of(&object)) {
                snapshot.upsert(object, NO_OWNER);
            }
        }
    }
}

/// Writes the root certificate ConfigMap wherever a pod mounts it. The control plane writes it only to an API server.
pub(super) fn publish_roots(snapshot: &mut Snapshot, roots: &str) {
    let users = snapshot.all("Pod").filter(|(_, pod)| {
        let mut volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
        !is_terminating(pod) && volumes.any(|volume| volume["configMap"]["name"] == ROOT_CONFIG_MAP)
    });
    let namespaces: BTreeSet<String> = users.map(|(key, _)| key.namespace.clone()).collect();
    for namespace in namespaces {
        let object = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "data": {"root-cert.pem": roots},
            "metadata": {"name": ROOT_CONFIG_MAP, "namespace": namespace},
        });
        let existing = snapshot.objects.get(&Key::of(&object));
        if existing.is_none_or(|existing| owner(existing).is_some()) {
            snapshot.upsert(object, NO_OWNER);
        }
    }
}
