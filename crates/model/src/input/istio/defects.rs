// SPDX-License-Identifier: Apache-2.0
//! Collects the misspelt or misplaced keys and invalid values of a security resource, and what they may have been meant
//! to configure.
//!
//! Each kind uses this to fail closed: the enforced form allows no caller that the intended resource would deny.

use std::collections::BTreeSet;

use kinds::parse::SCOPE_KEYS;
use kinds::restriction::resembles;
use kinds::{Defect, Loss, ObjectMeta, Selector, UnknownFields};
use serde_json::Value;

use crate::object::Problem;
use crate::wellknown;

/// Keys that affect a security resource as a whole. One found anywhere else has been misplaced.
pub(crate) const RESOURCE_KEYS: [&str; 12] = [
    "spec",
    "selector",
    "matchLabels",
    "targetRef",
    "targetRefs",
    "action",
    "provider",
    "rules",
    "jwtRules",
    "mtls",
    "mode",
    "portLevelMtls",
];

/// How many fields a status message names.
const MAX_LISTED_FIELDS: usize = 8;

/// The structural defects of one resource.
#[derive(Debug, Default)]
pub(crate) struct DefectReport {
    /// Defects that may change the resource's meaning.
    causes: Vec<Problem>,
    /// Defects that do not.
    harmless: Vec<Problem>,
    may_hide_scope: bool,
    may_hide_action: bool,
}

impl DefectReport {
    /// Creates a report from the defects that the parser found.
    pub(crate) fn new(metadata: &ObjectMeta, defects: &[Defect]) -> Self {
        let mut report = Self::default();
        for defect in defects {
            let problem = Problem::from(defect);
            match &defect.loss {
                Loss::Spec => {
                    report.causes.push(problem);
                    report.may_hide_scope = true;
                    report.may_hide_action = true;
                }
                Loss::Field { key, value }
                    if !defect.field.starts_with("metadata")
                        || matters_in_metadata(metadata, key, value) =>
                {
                    report.add(problem, value);
                    report.may_hide_action |= key == "action" && value.is_null();
                    report.may_hide_scope |= SCOPE_KEYS.contains(&key.as_str());
                }
                Loss::Field { .. } | Loss::Nothing => report.harmless.push(problem),
            }
        }
        report
    }

    /// Adds a key that has no meaning where it is.
    pub(crate) fn add(&mut self, problem: Problem, value: &Value) {
        self.causes.push(problem);
        self.may_hide_scope |= value.is_object() || value.is_array();
        self.may_hide_action |= contains_action(value);
    }

    /// Adds a value that the admission policy rejects.
    pub(crate) fn add_invalid(&mut self, field: impl Into<String>, reason: impl Into<String>) {
        self.causes.push(Problem::new(field.into(), reason.into()));
    }

    /// Adds a selector's unknown keys and the labels that no workload can have.
    pub(crate) fn add_selector(&mut self, selector: Option<&Selector>) {
        let Some(selector) = selector else {
            return;
        };
        self.add_unknown("spec.selector", &selector.unknown_fields);
        for (key, value) in &selector.match_labels {
            if let Some(error) = label_error(key, value) {
                let field = format!("spec.selector.matchLabels[{key:?}]");
                self.add_invalid(
                    field,
                    format!("{error}, so the selector applies without it"),
                );
            }
        }
    }

    /// Adds the unknown keys of the mapping at `path`.
    pub(crate) fn add_unknown<'f>(
        &mut self,
        path: &str,
        fields: impl IntoIterator<Item = <&'f UnknownFields as IntoIterator>::Item>,
    ) {
        for (key, value) in fields {
            self.add(Problem::new(format!("{path}.{key}"), "is not known"), value);
        }
    }

    /// Whether any defect may change the resource's meaning.
    pub(crate) fn is_serious(&self) -> bool {
        !self.causes.is_empty()
    }

    /// Whether a selector or a target reference may have been lost.
    pub(crate) fn may_hide_scope(&self) -> bool {
        self.may_hide_scope
    }

    /// Whether an action other than ALLOW may have been lost.
    pub(crate) fn may_hide_action(&self) -> bool {
        self.may_hide_action
    }

    /// The defects that may change the resource's meaning.
    pub(crate) fn causes(&self) -> &[Problem] {
        &self.causes
    }

    /// The defects that do not change the resource's meaning.
    pub(crate) fn harmless(&self) -> &[Problem] {
        &self.harmless
    }

    /// Adds each cause to `problems` with its effect, and returns the same as one status message.
    pub(crate) fn report(&self, effect: &str, problems: &mut Vec<Problem>) -> String {
        let with_effect =
            |cause: &Problem| Problem::new(&cause.field, format!("{}; {effect}", cause.reason));
        // Earlier problems for these fields do not state the effect.
        let fields: BTreeSet<_> = self.causes.iter().map(|cause| &cause.field).collect();
        problems.retain(|problem| !fields.contains(&problem.field));
        problems.extend(self.causes.iter().map(with_effect));
        format!("{}; {effect}", summary(&self.causes))
    }
}

/// The selector without the labels that no workload can have. It covers at least the intended workloads.
pub(crate) fn widened(selector: &Selector) -> Selector {
    let mut selector = selector.clone();
    let labels = &mut selector.match_labels;
    labels.retain(|key, value| label_error(key, value).is_none());
    selector
}

fn label_error(key: &str, value: &str) -> Option<&'static str> {
    if key.contains('*') || value.contains('*') {
        Some("contains a wildcard")
    } else if key.is_empty() {
        Some("has an empty name")
    } else {
        (value.len() > 63).then_some("is longer than 63 characters")
    }
}

/// Problems as one status message of bounded length.
pub(crate) fn summary(problems: &[Problem]) -> String {
    let listed = problems.iter().take(MAX_LISTED_FIELDS);
    let mut parts: Vec<String> = listed.map(Problem::to_string).collect();
    if let Some(more @ 1..) = problems.len().checked_sub(MAX_LISTED_FIELDS) {
        parts.push(format!("{more} more"));
    }
    parts.join("; ")
}

/// Whether a stray key of the metadata may be a part of the spec, an annotation that changes its effect, or the namespace.
fn matters_in_metadata(metadata: &ObjectMeta, key: &str, value: &Value) -> bool {
    let is_annotation =
        |key: &str| resembles(key, wellknown::DRY_RUN) || wellknown::is_cidr_group_key(key);
    let mut inner = value.as_object().into_iter().flatten();
    RESOURCE_KEYS.contains(&key)
        || is_annotation(key)
        || inner.any(|(key, _)| is_annotation(key))
        || value.is_string() && metadata.namespace.as_deref() == Some("default")
}

fn contains_action(value: &Value) -> bool {
    match value {
        Value::String(text) => ["DENY", "CUSTOM", "AUDIT"]
            .iter()
            .any(|action| text.eq_ignore_ascii_case(action)),
        Value::Array(items) => items.iter().any(contains_action),
        Value::Object(fields) => fields.values().any(contains_action),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}
