// SPDX-License-Identifier: Apache-2.0
//! The same of a lab with an API server: `apply`, `delete` and `label` as `kubectl` does them, after the same check.

use anyhow::{Context as _, Result};
use cluster::Kind;
use serde_json::{Value, json};

use super::{Applied, Input, Key, Labels, Outcome};
use crate::kubernetes::{Admin, End};

/// Applies checked objects, those that others need first.
///
/// # Errors
/// What the server has against an object. The objects before it stay applied.
pub async fn apply(admin: &Admin, input: &Input) -> Result<Vec<Applied>> {
    let mut objects = input.objects.clone();
    objects.sort_by_key(|(key, _)| match key.kind.name {
        "Secret" => Kind::ConfigMap,
        _ => key.kind.read_by_mesh().unwrap_or(Kind::Deployment),
    });
    let mut applied = Vec::new();
    for (key, mut document) in objects {
        if key.kind.is_unsupported() {
            let outcome = Outcome::Skipped;
            applied.push(Applied { key, outcome });
            continue;
        }
        // A status is for its controllers to say.
        if let Some(object) = document.as_object_mut() {
            object.remove("status");
        }
        let before = version(admin.find(&document).await?);
        let after = version(Some(admin.apply(&document).await?));
        if key.kind == Kind::Node.into() && before.is_none() && document["spec"]["taints"].is_null()
        {
            // The server taints a new node as not ready, and no controller of the lab would lift that.
            admin
                .merge(&document, &json!({"spec": {"taints": null}}))
                .await?;
        }
        let outcome = match before {
            None => Outcome::Created,
            before if before == after => Outcome::Unchanged,
            Some(_) => Outcome::Configured,
        };
        applied.push(Applied { key, outcome });
    }
    Ok(applied)
}

/// Deletes an object. False if there is none.
pub async fn delete(admin: &Admin, key: &Key) -> Result<bool> {
    if key.kind.is_unsupported() {
        return Ok(false);
    }
    let deleted = admin.ask_to_end(&named(key), End::InItsTime).await;
    deleted.with_context(|| key.to_string())
}

/// Changes the labels of an object.
pub async fn label(admin: &Admin, key: &Key, labels: &Labels) -> Result<()> {
    admin.merge(&named(key), &labels.patch()).await
}

/// No more of an object than who it is.
pub(crate) fn named(key: impl Into<Key>) -> Value {
    let key = key.into();
    let mut metadata = json!({ "name": key.name });
    if let Some(namespace) = &key.namespace {
        metadata["namespace"] = json!(namespace);
    }
    json!({"apiVersion": key.kind.api_version(), "kind": key.kind.name, "metadata": metadata})
}

/// Of the Gateway API, which others define.
pub(crate) fn is_defined_by_others(kind: Kind) -> bool {
    kind.group() == "gateway.networking.k8s.io"
}

fn version(object: Option<Value>) -> Option<String> {
    let version = object?["metadata"]["resourceVersion"].take();
    version.as_str().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use cluster::ObjectKey;

    use super::*;

    #[test]
    fn an_object_is_named_as_its_group_has_it() {
        let policy = ObjectKey::namespaced(Kind::AuthorizationPolicy, "shop", "deny");
        assert_eq!(
            named(&policy),
            json!({
                "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy",
                "metadata": {"namespace": "shop", "name": "deny"},
            })
        );
        let node = ObjectKey::cluster_wide(Kind::Node, "node-a");
        assert_eq!(named(&node)["apiVersion"], "v1");
        assert_eq!(named(&node)["metadata"], json!({"name": "node-a"}));
    }
}
