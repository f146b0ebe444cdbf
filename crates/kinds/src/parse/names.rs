// SPDX-License-Identifier: Apache-2.0
//! Extracts an object's key and validates it against Kubernetes' naming rules.

use std::borrow::Cow;

use super::FieldError;
use crate::object::{Kind, ObjectKey, Scope};
use crate::tree::Node;

/// The object's key, with the namespace filled in.
pub(super) fn key_of(node: &Node<'_>, kind: Kind) -> Result<ObjectKey, FieldError> {
    let Some(metadata) = node.field("metadata") else {
        return Err(FieldError::new(node, &["metadata"], "is required"));
    };
    let text = |field: &'static str| match metadata.field(field) {
        Some(value) if value.is_null() => Ok(None),
        Some(value) => match value.text() {
            Some(text) => Ok(Some((value, text))),
            None => Err(FieldError::new(
                value,
                &["metadata", field],
                "expected a string",
            )),
        },
        None => Ok(None),
    };
    let Some((name_node, name)) = text("name")? else {
        return Err(FieldError::new(
            metadata,
            &["metadata", "name"],
            "is required",
        ));
    };
    // The names of these two kinds become DNS labels in host names.
    let name_is_label = matches!(kind, Kind::Namespace | Kind::Service);
    if let Err(reason) = if name_is_label {
        check_label(name)
    } else {
        check_subdomain(name)
    } {
        return Err(FieldError::new(
            name_node,
            &["metadata", "name"],
            format!("{name:?} {reason}"),
        ));
    }
    let namespace = match (kind.scope(), text("namespace")?) {
        (Scope::Cluster, None | Some((_, ""))) => None,
        (Scope::Cluster, Some((node, _))) => {
            return Err(FieldError::new(
                node,
                &["metadata", "namespace"],
                format!("a {kind} is cluster-scoped"),
            ));
        }
        (Scope::Namespace, None | Some((_, ""))) => Some("default"),
        (Scope::Namespace, Some((node, namespace))) => match check_label(namespace) {
            Ok(()) => Some(namespace),
            Err(reason) => {
                return Err(FieldError::new(
                    node,
                    &["metadata", "namespace"],
                    format!("{namespace:?} {reason}"),
                ));
            }
        },
    };
    Ok(ObjectKey {
        kind,
        namespace: namespace.map(str::to_owned),
        name: name.to_owned(),
    })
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
    let alphanumeric = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = label.as_bytes();
    match (bytes.first(), bytes.last()) {
        (Some(first), Some(last))
            if alphanumeric(first)
                && alphanumeric(last)
                && bytes
                    .iter()
                    .all(|byte| alphanumeric(byte) || matches!(byte, b'-' | b'.')) =>
        {
            Ok(())
        }
        _ => Err("is not a valid RFC 1123 name".into()),
    }
}
