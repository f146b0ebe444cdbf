// SPDX-License-Identifier: Apache-2.0
//! Misspelt or misplaced keys and invalid values of a security resource, and what they may have been meant to say.
//!
//! Each kind uses this to enforce a form that admits no caller whom the intended resource would deny.

use std::collections::BTreeSet;

use cluster::kinds::{Defect, Loss, ObjectMeta, Selector, UnknownFields};
use serde_json::Value;

use crate::{facts::Problem, wellknown};

/// Keys that concern a security resource as a whole. Found anywhere else, they are missing from their own place.
pub const RESOURCE_KEYS: [&str; 12] = [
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
const MAX_NAMED: usize = 8;

/// What is wrong with the structure of one resource.
#[derive(Debug, Default)]
pub struct Damage {
    /// What may change the resource's meaning.
    causes: Vec<Problem>,
    /// What does not.
    harmless: Vec<Problem>,
    may_hide_scope: bool,
    may_hide_action: bool,
}

impl Damage {
    /// Starts with what the parser found.
    pub fn new(metadata: &ObjectMeta, defects: &[Defect]) -> Self {
        let mut damage = Self::default();
        for defect in defects {
            let problem = Problem::new(&defect.field, &defect.reason);
            match &defect.loss {
                Loss::Spec => {
                    damage.causes.push(problem);
                    damage.may_hide_scope = true;
                    damage.may_hide_action = true;
                }
                Loss::Field { key, value }
                    if !defect.field.starts_with("metadata")
                        || matters_in_metadata(metadata, key, value) =>
                {
                    damage.add(problem, value);
                    damage.may_hide_action |= key == "action" && value.is_null();
                }
                Loss::Field { .. } | Loss::Nothing => damage.harmless.push(problem),
            }
        }
        damage
    }

    /// Adds a key that has no meaning where it is.
    pub fn add(&mut self, problem: Problem, value: &Value) {
        self.causes.push(problem);
        self.may_hide_scope |= value.is_object() || value.is_array();
        self.may_hide_action |= holds_action(value);
    }

    /// Adds a value that the admission policy refuses.
    pub fn add_invalid(&mut self, field: impl Into<String>, reason: impl Into<String>) {
        self.causes.push(Problem::new(field.into(), reason.into()));
    }

    /// Adds a selector's unknown keys and the labels that no workload can have.
    pub fn add_selector(&mut self, selector: Option<&Selector>) {
        let Some(selector) = selector else {
            return;
        };
        self.add_unknown("spec.selector", &selector.unknown_fields);
        for (key, value) in &selector.match_labels {
            if let Some(fault) = label_fault(key, value) {
                let field = format!("spec.selector.matchLabels[{key:?}]");
                self.add_invalid(
                    field,
                    format!("{fault}, so the selector applies without it"),
                );
            }
        }
    }

    /// Adds the unknown keys of the mapping at `path`.
    pub fn add_unknown<'f>(
        &mut self,
        path: &str,
        fields: impl IntoIterator<Item = <&'f UnknownFields as IntoIterator>::Item>,
    ) {
        for (key, value) in fields {
            self.add(Problem::new(format!("{path}.{key}"), "is not known"), value);
        }
    }

    /// Whether the resource may mean something else than it was meant to.
    pub fn is_serious(&self) -> bool {
        !self.causes.is_empty()
    }

    /// Whether a selector or a target reference may be among what is lost.
    pub fn may_hide_scope(&self) -> bool {
        self.may_hide_scope
    }

    /// Whether an action other than ALLOW may be among what is lost.
    pub fn may_hide_action(&self) -> bool {
        self.may_hide_action
    }

    /// What is wrong without changing the resource's meaning.
    pub fn harmless(&self) -> &[Problem] {
        &self.harmless
    }

    /// Adds each cause to `problems` with its effect, and returns the same as one status message.
    pub fn report(&self, effect: &str, problems: &mut Vec<Problem>) -> String {
        let with_effect =
            |cause: &Problem| Problem::new(&cause.field, format!("{}; {effect}", cause.reason));
        // What was said of such a field before does not state this effect.
        let fields: BTreeSet<_> = self.causes.iter().map(|cause| &cause.field).collect();
        problems.retain(|problem| !fields.contains(&problem.field));
        problems.extend(self.causes.iter().map(with_effect));
        format!("{}; {effect}", summary(&self.causes))
    }
}

/// The selector without the labels that no workload can have. It covers at least the intended workloads.
pub fn widened(selector: &Selector) -> Selector {
    let mut selector = selector.clone();
    let labels = &mut selector.match_labels;
    labels.retain(|key, value| label_fault(key, value).is_none());
    selector
}

fn label_fault(key: &str, value: &str) -> Option<&'static str> {
    if key.contains('*') || value.contains('*') {
        Some("holds a wildcard")
    } else if key.is_empty() {
        Some("has an empty name")
    } else {
        (value.len() > 63).then_some("is longer than 63 characters")
    }
}

/// Problems as one status message of bounded length.
pub fn summary(problems: &[Problem]) -> String {
    let named = problems.iter().take(MAX_NAMED);
    let mut parts: Vec<String> = named.map(Problem::to_string).collect();
    if let Some(more @ 1..) = problems.len().checked_sub(MAX_NAMED) {
        parts.push(format!("{more} more"));
    }
    parts.join("; ")
}

/// Whether a stray key of the metadata may be a part of the spec, the dry-run annotation or the namespace.
fn matters_in_metadata(metadata: &ObjectMeta, key: &str, value: &Value) -> bool {
    RESOURCE_KEYS.contains(&key)
        || key == wellknown::DRY_RUN
        || value.get(wellknown::DRY_RUN).is_some()
        || value.is_string() && metadata.namespace.as_deref() == Some("default")
}

fn holds_action(value: &Value) -> bool {
    match value {
        Value::String(text) => ["DENY", "CUSTOM", "AUDIT"]
            .iter()
            .any(|action| text.eq_ignore_ascii_case(action)),
        Value::Array(items) => items.iter().any(holds_action),
        Value::Object(fields) => fields.values().any(holds_action),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}
