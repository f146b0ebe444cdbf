// SPDX-License-Identifier: Apache-2.0
//! `apply`, `delete` and `label` for a lab with an API server. They act like `kubectl`, after the same validation as
//! for files.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use cluster::{Kind, RequestError};
use serde_json::{Value, json};

use super::{Applied, Input, Key, Labels, Outcome};
use crate::host::HANG_TIMEOUT;
use crate::kubernetes::{Admin, DeleteMode};

const ACCOUNT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Applies validated objects in dependency order.
///
/// # Errors
/// The API server rejects an object. The objects before it stay applied.
pub(crate) async fn apply(admin: &Admin, input: &Input) -> Result<Vec<Applied>> {
    let mut objects = input.objects.clone();
    objects.sort_by_key(|(key, _)| match key.kind.name {
        "Secret" => Kind::ConfigMap,
        _ => key.kind.mesh_kind().unwrap_or(Kind::Deployment),
    });
    let mut applied = Vec::new();
    for (key, mut document) in objects {
        if key.kind.is_unsupported() {
            let outcome = Outcome::Skipped;
            applied.push(Applied { key, outcome });
            continue;
        }
        // Controllers own the status.
        if let Some(object) = document.as_object_mut() {
            object.remove("status");
        }
        let before = resource_version(admin.find(&document).await?);
        let after = match apply_object(admin, &document).await {
            Err(error) if key.kind.is_for_ipam() && is_not_found(&error) => {
                let outcome = Outcome::Skipped;
                applied.push(Applied { key, outcome });
                continue;
            }
            stored => resource_version(Some(stored?)),
        };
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

/// Applies one object. A pod of a new namespace waits for the controller that creates the account `default`.
async fn apply_object(admin: &Admin, object: &Value) -> Result<Value> {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        match admin.apply(object).await {
            Err(error) if lacks_default_account(&error) && Instant::now() < deadline => {
                tokio::time::sleep(ACCOUNT_RETRY_DELAY).await;
            }
            outcome => return outcome,
        }
    }
}

/// The admission plugin gives this cause only in its message.
fn lacks_default_account(error: &anyhow::Error) -> bool {
    let Some(RequestError::Status { message, .. }) = error.downcast_ref() else {
        return false;
    };
    message.contains(r#"serviceaccount "default" not found"#)
}

/// Deletes an object. Returns false if it does not exist.
pub(crate) async fn delete(admin: &Admin, key: &Key) -> Result<bool> {
    if key.kind.is_unsupported() {
        return Ok(false);
    }
    let deleted = admin
        .request_delete(&object_stub(key), DeleteMode::Graceful)
        .await;
    deleted.with_context(|| key.to_string())
}

/// Changes the labels of an object.
pub(crate) async fn label(admin: &Admin, key: &Key, labels: &Labels) -> Result<()> {
    admin.merge(&object_stub(key), &labels.patch()).await
}

/// A stub object with only the API version, kind, namespace and name.
pub(crate) fn object_stub(key: impl Into<Key>) -> Value {
    let key = key.into();
    let mut metadata = json!({ "name": key.name });
    if let Some(namespace) = &key.namespace {
        metadata["namespace"] = json!(namespace);
    }
    json!({"apiVersion": key.kind.api_version(), "kind": key.kind.name, "metadata": metadata})
}

/// Whether the kind belongs to the Gateway API, whose CRDs are installed separately.
pub(crate) fn is_gateway_api(kind: Kind) -> bool {
    kind.group() == "gateway.networking.k8s.io"
}

fn is_not_found(error: &anyhow::Error) -> bool {
    error.downcast_ref().and_then(RequestError::code) == Some(404)
}

fn resource_version(object: Option<Value>) -> Option<String> {
    let version = object?["metadata"]["resourceVersion"].take();
    version.as_str().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use cluster::ObjectKey;

    use super::*;

    #[test]
    fn object_stub_has_the_api_version_and_scope_of_its_kind() {
        let policy = ObjectKey::namespaced(Kind::AuthorizationPolicy, "shop", "deny");
        assert_eq!(
            object_stub(&policy),
            json!({
                "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy",
                "metadata": {"namespace": "shop", "name": "deny"},
            })
        );
        let node = ObjectKey::cluster_scoped(Kind::Node, "node-a");
        assert_eq!(object_stub(&node)["apiVersion"], "v1");
        assert_eq!(object_stub(&node)["metadata"], json!({"name": "node-a"}));
    }
}
