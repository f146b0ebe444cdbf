// SPDX-License-Identifier: Apache-2.0
//! Label changes in `kubectl label` syntax. A label set this way survives the next `apply`.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

/// The entry of `metadata.managedFields` that lists the labels which `label` has set.
const MANAGER: &str = "e2e-label";

/// Labels to set, and those to remove.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Labels(BTreeMap<String, Option<String>>);

impl Labels {
    /// Parses arguments of the form `NAME=VALUE` and `NAME-`.
    pub fn parse(arguments: &[String]) -> Result<Self> {
        let parsed = arguments.iter().map(|argument| {
            let label = match argument.split_once('=') {
                Some((name, value)) => Some((name, Some(value))),
                None => argument.strip_suffix('-').map(|name| (name, None)),
            };
            let (name, value) = label.with_context(|| format!("`{argument}`: expected NAME=VALUE, or NAME- to remove it"))?;
            let (prefix, short) = name.split_once('/').unwrap_or(("none", name));
            ensure!(
                cluster::check_subdomain(prefix).is_ok() && !short.is_empty() && is_label_value(short) && value.is_none_or(is_label_value),
                "`{argument}`: names and values of labels have up to 63 letters and digits, with `-`, `_` and `.` between them"
            );
            Ok((name.to_owned(), value.map(str::to_owned)))
        });
        parsed.collect::<Result<_>>().map(Self)
    }

    /// The change as a JSON merge patch.
    pub(super) fn patch(&self) -> Value {
        json!({"metadata": {"labels": self.0}})
    }

    /// Changes a stored object, and records in it which labels were set.
    pub(super) fn apply_to(&self, object: &mut Value) -> Result<()> {
        let mut managed = Self::managed(object).0;
        managed.extend(self.0.clone());
        managed.retain(|_, value| value.is_some());
        let metadata = object["metadata"]
            .as_object_mut()
            .context("metadata: is not a map")?;
        let labels = metadata.entry("labels").or_insert_with(|| json!({}));
        let labels = labels
            .as_object_mut()
            .context("metadata.labels: is not a map")?;
        for (name, value) in &self.0 {
            match value {
                Some(value) => labels.insert(name.clone(), json!(value)),
                None => labels.remove(name),
            };
        }
        let fields: BTreeMap<_, _> = managed
            .keys()
            .map(|name| (format!("f:{name}"), json!({})))
            .collect();
        let entry = json!({"manager": MANAGER, "fieldsV1": {"f:metadata": {"f:labels": fields}}});
        metadata.insert("managedFields".into(), json!([entry]));
        Ok(())
    }

    /// Copies the labels that `label` has set to an object's new version, unless that version sets them itself.
    pub(super) fn preserve(old: &Value, new: &mut Value) -> Result<()> {
        let mut kept = Self::managed(old);
        kept.0
            .retain(|name, _| new["metadata"]["labels"][name].is_null());
        if kept.0.is_empty() {
            Ok(())
        } else {
            kept.apply_to(new)
        }
    }

    fn managed(object: &Value) -> Self {
        let metadata = &object["metadata"];
        let entry = &metadata["managedFields"][0];
        let is_managed = |name: &str| {
            entry["manager"] == MANAGER
                && entry["fieldsV1"]["f:metadata"]["f:labels"][format!("f:{name}")].is_object()
        };
        let labels = metadata["labels"].as_object().into_iter().flatten();
        let managed = labels.filter(|(name, _)| is_managed(name));
        Self(
            managed
                .map(|(name, value)| (name.clone(), value.as_str().map(str::to_owned)))
                .collect(),
        )
    }
}

fn is_label_value(text: &str) -> bool {
    const INNER: [char; 3] = ['-', '_', '.'];
    text.len() <= 63
        && text.trim_matches(INNER) == text
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || INNER.contains(&c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_label_is_rejected_and_named_in_the_error() {
        for invalid in ["a", "=b", "-", "a=b c", "a/b/c=d", "a=shop/waypoint"] {
            let error = Labels::parse(&[invalid.to_owned()])
                .unwrap_err()
                .to_string();
            assert!(error.contains(invalid), "{error}");
        }
    }
}
