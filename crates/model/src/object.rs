// SPDX-License-Identifier: Apache-2.0
//! What all kinds of object have: names, labels, and the problems found in their fields.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
pub use kinds::Problem;

/// Labels, or a selector over them.
pub type Labels = BTreeMap<String, String>;

/// The namespace and name of an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamespacedName {
    pub namespace: Arc<str>,
    pub name: Arc<str>,
}

impl NamespacedName {
    /// Creates a name from its parts.
    pub fn new(namespace: impl Into<Arc<str>>, name: impl Into<Arc<str>>) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    /// The key of the object of this kind and name.
    pub(crate) fn key(&self, kind: kinds::Kind) -> kinds::ObjectKey {
        kinds::ObjectKey::namespaced(kind, &*self.namespace, &*self.name)
    }
}

impl fmt::Display for NamespacedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// A parsed object and the problems found in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parsed<T> {
    /// The model of the object.
    pub value: T,
    /// The invalid or unsupported fields.
    pub problems: Vec<Problem>,
}

/// Whether `selector` matches `labels`. An empty selector matches everything.
pub(crate) fn selects(selector: &Labels, labels: &Labels) -> bool {
    selector
        .iter()
        .all(|(key, value)| labels.get(key) == Some(value))
}

pub(crate) fn namespace_of(meta: &ObjectMeta) -> &str {
    meta.namespace.as_deref().unwrap_or_default()
}

pub(crate) fn label<'a>(meta: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    meta.labels.as_ref()?.get(key).map(String::as_str)
}

pub(crate) fn annotation<'a>(meta: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Parses the value of a label or an annotation as Go's `strconv.ParseBool` does.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Validates a service account name. If it is invalid, reports on `field` that `owner` is left out: it has no identity,
/// and proxies would reject it.
pub(crate) fn is_service_account(
    account: &str,
    field: &str,
    owner: &str,
    problems: &mut Vec<Problem>,
) -> bool {
    let checked = kinds::check_subdomain(account);
    if let Err(reason) = &checked {
        problems.push(Problem::new(
            field,
            format!("{account:?} {reason}; {owner} is left out"),
        ));
    }
    checked.is_ok()
}

/// The creation time in seconds. Objects without one sort as oldest.
pub(crate) fn created(meta: &ObjectMeta) -> Option<i64> {
    meta.creation_timestamp
        .as_ref()
        .map(|time| time.0.as_second())
}

/// The first non-empty value among the labels `keys`.
pub(crate) fn first_label<'a>(labels: &'a Labels, keys: &[&str]) -> Option<&'a str> {
    keys.iter().find_map(|key| {
        labels
            .get(*key)
            .map(String::as_str)
            .filter(|v| !v.is_empty())
    })
}
