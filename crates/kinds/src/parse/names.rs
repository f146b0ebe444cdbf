// SPDX-License-Identifier: Apache-2.0
//! Extracts an object's key and validates it against Kubernetes' naming rules.

use std::borrow::Cow;

use crate::object::{Kind, ObjectKey, Scope};
use crate::restriction::is_near;
use crate::tree::{DecodeError, Node, Value};

/// The object's key, with the namespace filled in.
pub(super) fn key_of(node: &Node<'_>, kind: Kind) -> Result<ObjectKey, DecodeError> {
    let Some(metadata) = node.field("metadata") else {
        return Err(DecodeError::at(node, &["metadata"], "is required"));
    };
    let invalid = |node: &Node<'_>, field: &str, reason: &str| {
        DecodeError::at(node, &["metadata", field], reason)
    };
    let text = |field| match metadata.field(field).filter(|value| !value.is_null()) {
        Some(value) => match value.text() {
            Some(text) => Ok(Some((value, text))),
            None => Err(invalid(value, field, "expected a string")),
        },
        None => Ok(None),
    };
    let (name_node, name) =
        text("name")?.ok_or_else(|| invalid(metadata, "name", "is required"))?;
    let checked = match kind {
        // These names become DNS labels in host names.
        Kind::Namespace | Kind::Service => check_label(name),
        _ => check_subdomain(name),
    };
    checked.map_err(|reason| invalid(name_node, "name", &format!("{name:?} {reason}")))?;
    let namespace = match (kind.scope(), text("namespace")?) {
        (Scope::Cluster, None | Some((_, ""))) => None,
        (Scope::Cluster, Some((node, _))) => {
            let reason = format!("a {kind} is cluster-scoped");
            return Err(invalid(node, "namespace", &reason));
        }
        (Scope::Namespace, None | Some((_, ""))) => {
            let intended = [metadata, node].into_iter().find_map(mistaken_namespace);
            Some(intended.unwrap_or("default"))
        }
        (Scope::Namespace, Some((node, namespace))) => {
            check_label(namespace)
                .map_err(|reason| invalid(node, "namespace", &format!("{namespace:?} {reason}")))?;
            Some(namespace)
        }
    };
    Ok(ObjectKey {
        kind,
        namespace: namespace.map(str::to_owned),
        name: name.to_owned(),
    })
}

/// The value of a misspelt or unindented `namespace`. In `default`, a policy would leave its pods unprotected.
fn mistaken_namespace<'n>(node: &'n Node<'_>) -> Option<&'n str> {
    let Value::Mapping(entries) = &node.value else {
        return None;
    };
    let (_, value) = entries.iter().find(|(key, _)| is_near(key, "namespace"))?;
    value.text().filter(|name| check_label(name).is_ok())
}

/// Validates an RFC 1123 label.
pub fn check_label(name: &str) -> Result<(), Cow<'static, str>> {
    match check_characters(name) {
        _ if name.len() > 63 => Err("is longer than 63 characters".into()),
        Ok(()) if name.contains('.') => Err("must not contain a dot".into()),
        result => result,
    }
}

/// Validates a DNS subdomain name, as most kinds require: RFC 1123 labels joined by dots, at most 253 characters.
///
/// # Errors
/// The cause, phrased to follow the name.
pub fn check_subdomain(name: &str) -> Result<(), Cow<'static, str>> {
    if name.len() > 253 {
        return Err("is longer than 253 characters".into());
    }
    name.split('.').try_for_each(check_characters)
}

fn check_characters(label: &str) -> Result<(), Cow<'static, str>> {
    let alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let allowed = |c| alphanumeric(c) || matches!(c, '-' | '.');
    if label.starts_with(alphanumeric)
        && label.ends_with(alphanumeric)
        && label.chars().all(allowed)
    {
        return Ok(());
    }
    Err("is not a valid RFC 1123 name".into())
}
