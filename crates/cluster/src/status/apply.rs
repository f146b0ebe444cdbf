// SPDX-License-Identifier: Apache-2.0
//! Writes one field manager's status and annotations to the API server.
//!
//! Status uses server-side apply: the server merges it with other managers' fields and removes those that this manager
//! no longer sets. Annotations use a merge patch, which ignores field ownership and never recreates a deleted object.

use serde_json::{Value, json};

use super::WriteOutcome;
use crate::api::WatchSpec;
use crate::client::{Client, RequestError};
use kinds::{Kind, ObjectKey, StatusPatch};

/// The result of a server-side apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ApplyOutcome {
    pub(crate) outcome: WriteOutcome,
    /// The list type of `status.conditions`, if the response reveals it.
    pub(crate) conditions: Option<ListType>,
}

/// The merge strategy of a list (`x-kubernetes-list-type`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListType {
    /// One manager owns and replaces the whole list.
    Atomic,
    /// Each entry has its own manager.
    Map,
}

impl From<WriteOutcome> for ApplyOutcome {
    fn from(outcome: WriteOutcome) -> Self {
        Self {
            outcome,
            conditions: None,
        }
    }
}

/// Applies the patch as `manager` to the object with this UID. Empty annotations or an empty status are skipped. A
/// deleted or recreated object is not modified.
pub(crate) async fn apply(
    client: &Client,
    manager: &str,
    object: &ObjectKey,
    uid: &str,
    patch: &StatusPatch,
) -> Result<ApplyOutcome, RequestError> {
    let mut applied = ApplyOutcome::from(WriteOutcome::Changed);
    if !patch.annotations.is_empty() {
        let annotations = json!(patch.annotations);
        applied = annotate(client, manager, object, uid, &annotations)
            .await?
            .into();
    }
    if applied.outcome == WriteOutcome::Changed && !patch.status.is_empty() {
        let status = Value::Object(patch.status.clone());
        let mut metadata = metadata(object, uid);
        if !patch.resource_version.is_empty() {
            metadata["resourceVersion"] = json!(patch.resource_version);
        }
        applied = apply_status(client, manager, object, &metadata, status).await?;
    }
    Ok(applied)
}

/// Removes the status fields that `manager` owns.
pub(crate) async fn clear_status(
    client: &Client,
    manager: &str,
    object: &ObjectKey,
) -> Result<WriteOutcome, RequestError> {
    let metadata = metadata(object, "");
    let applied = apply_status(client, manager, object, &metadata, json!({})).await?;
    Ok(applied.outcome)
}

/// Sets annotations of the object with this UID; `null` removes one. A deleted or recreated object is not modified.
pub(crate) async fn annotate(
    client: &Client,
    manager: &str,
    object: &ObjectKey,
    uid: &str,
    annotations: &Value,
) -> Result<WriteOutcome, RequestError> {
    let patch = json!({ "metadata": { "uid": uid, "annotations": annotations } });
    // Pods accept annotations through the status subresource, so the caller needs no permission to change their spec.
    let subresource = match object.kind {
        Kind::Pod => "/status",
        _ => "",
    };
    for version in object.kind.versions() {
        let path = WatchSpec::all(object.kind).object_path(version, object) + subresource;
        if let Some((outcome, _)) = classify_response(client.merge(&path, manager, &patch).await)? {
            return Ok(outcome);
        }
    }
    Ok(WriteOutcome::Unchanged)
}

fn metadata(object: &ObjectKey, uid: &str) -> Value {
    let mut metadata = json!({ "name": object.name });
    if let Some(namespace) = &object.namespace {
        metadata["namespace"] = json!(namespace);
    }
    if !uid.is_empty() {
        metadata["uid"] = json!(uid);
    }
    metadata
}

async fn apply_status(
    client: &Client,
    manager: &str,
    object: &ObjectKey,
    metadata: &Value,
    status: Value,
) -> Result<ApplyOutcome, RequestError> {
    let kind = object.kind;
    // The served version is not known here, so try each in turn.
    for version in kind.versions() {
        let path = WatchSpec::all(kind).object_path(version, object);
        let group = kind.group();
        let api_version = match group {
            "" => (*version).to_owned(),
            group => format!("{group}/{version}"),
        };
        let body = json!({
            "apiVersion": api_version, "kind": kind.name(), "metadata": metadata, "status": status,
        });
        let path = format!("{path}/status");
        if let Some((outcome, updated)) =
            classify_response(client.apply(&path, manager, &body).await)?
        {
            return Ok(ApplyOutcome {
                outcome,
                conditions: conditions_list_type(&updated, manager),
            });
        }
    }
    Ok(WriteOutcome::Unchanged.into())
}

/// Infers the list type of `status.conditions` from the manager's entry in `managedFields`.
fn conditions_list_type(object: &Value, manager: &str) -> Option<ListType> {
    let fields = object["metadata"]["managedFields"].as_array()?;
    let mut entries = fields.iter().filter(|entry| entry["manager"] == manager);
    let owned =
        entries.find_map(|entry| entry["fieldsV1"]["f:status"]["f:conditions"].as_object())?;
    Some(match owned.keys().any(|key| key.starts_with("k:")) {
        true => ListType::Map,
        false => ListType::Atomic,
    })
}

/// Returns the outcome and the updated object, or None on 404 (no such object in this API version).
fn classify_response(
    response: Result<Value, RequestError>,
) -> Result<Option<(WriteOutcome, Value)>, RequestError> {
    let outdated = Some((WriteOutcome::Outdated, Value::Null));
    match response {
        Ok(updated) => Ok(Some((WriteOutcome::Changed, updated))),
        Err(error) if error.code() == Some(404) => Ok(None),
        // The resource version or the UID has changed.
        Err(error) if error.code() == Some(409) => Ok(outdated),
        // A merge patch reports a UID mismatch as 422.
        Err(RequestError::Status {
            code: 422, message, ..
        }) if message.contains("metadata.uid") => Ok(outdated),
        Err(error) => Err(error),
    }
}
