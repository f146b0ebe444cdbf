// SPDX-License-Identifier: Apache-2.0
//! Why a Gateway's objects are not applied: they need the operator's consent, or the API server refuses them. No I/O.

use std::collections::BTreeMap;

use kinds::{Kind, ObjectKey};
use serde_json::Value;

use super::plan::{APPLIED_HASH, PlannedObject};
use crate::status::summarize;

/// The longest message, in characters. It may quote a patch, and the API server limits a condition's message.
const MAX_MESSAGE_LENGTH: usize = 2048;

/// The message for objects that need the operator's consent, or `None` if they need none. `borrowed_account` is the
/// pods' service account, if it was not created for this Gateway.
pub(super) fn missing_consent(
    objects: &[PlannedObject],
    borrowed_account: Option<&ObjectKey>,
) -> Option<String> {
    let mut causes = Vec::new();
    for PlannedObject {
        key, privileges, ..
    } in objects
    {
        let kind = key.kind;
        let fields = privileges.fields.iter();
        causes.extend(fields.map(|field| format!("{kind} {field} {}", requirement(field))));

        // Other code in the pod would get all that the pod has.
        let (Kind::Deployment, Some(field)) = (kind, &privileges.changed_code) else {
            continue;
        };
        if let Some(account) = borrowed_account {
            causes.push(format!(
                "{kind} {field} may not be changed, because {account} was not created for this Gateway"
            ));
        } else if let Some(granted) = &privileges.granted {
            causes.push(format!(
                "{kind} {field} may not be changed, because the class defaults set {granted}"
            ));
        }
    }

    let namespace = objects.first()?.key.namespace.as_deref()?;
    (!causes.is_empty()).then(|| {
        format!(
            "{}; no object is created or updated until this is fixed, or the operator adds {namespace} to \
             PRIVILEGED_GATEWAY_NAMESPACES",
            shortened(&summarize(&causes))
        )
    })
}

fn requirement(field: &str) -> &'static str {
    match field.rsplit('.').next() {
        Some("allowPrivilegeEscalation") => "must be false",
        Some("drop") => "must include ALL",
        Some("seccompProfile") => "must be set",
        _ => "may not have this value",
    }
}

fn shortened(message: &str) -> String {
    message.chars().take(MAX_MESSAGE_LENGTH).collect()
}

/// The objects that the API server has refused.
#[derive(Debug, Default)]
pub(super) struct ApplyFailures(BTreeMap<ObjectKey, ApplyFailure>);

#[derive(Debug)]
struct ApplyFailure {
    /// Identifies the refused body.
    hash: Value,
    message: String,
}

impl ApplyFailures {
    /// Keeps the first message for a body. The server's wording may vary, and each change would write a status.
    pub(super) fn record(&mut self, object: ObjectKey, body: &Value, error: &str) {
        if self.message(&object, body).is_none() {
            let failure = ApplyFailure {
                hash: applied_hash(body).clone(),
                message: shortened(&format!("the API server refuses {object}: {error}")),
            };
            self.0.insert(object, failure);
        }
    }

    /// Why this body was refused, if it was.
    pub(super) fn message(&self, object: &ObjectKey, body: &Value) -> Option<&str> {
        let failure = self.0.get(object)?;
        (failure.hash == *applied_hash(body)).then_some(&failure.message)
    }

    pub(super) fn retain(&mut self, is_pending: impl Fn(&ObjectKey) -> bool) {
        self.0.retain(|object, _| is_pending(object));
    }
}

fn applied_hash(body: &Value) -> &Value {
    &body["metadata"]["annotations"][APPLIED_HASH]
}
