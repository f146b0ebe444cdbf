// SPDX-License-Identifier: Apache-2.0
//! Finds what decoding loses without an error: unknown keys, and empty values that would read as absent.

use crate::defect::{Defect, Loss};
use crate::istio::{AuthorizationPolicy, RuleFrom, RuleTo};
use crate::object::Kind;
use crate::tree::{IgnoredField, Node, Step, Value, field_path};

/// The ignored keys that are configuration errors: those at the top level, in the metadata, and in the spec of Istio's,
/// Linkerd's and Cilium's kinds. The other kinds' specs have valid fields that are not read.
pub(super) fn unknown_keys(kind: Kind, ignored: Vec<IgnoredField>) -> impl Iterator<Item = Defect> {
    ignored
        .into_iter()
        .filter_map(move |IgnoredField { path, value }| {
            let (Step::Field(section), Step::Field(key)) = (path.first()?, path.last()?) else {
                return None;
            };
            let is_error = match section.as_str() {
                "apiVersion" | "kind" | "status" => false,
                "spec" if kind.is_istio() => !kind.is_advisory(),
                "spec" => kind.is_linkerd() || Kind::CILIUM.contains(&kind),
                "metadata" => path.len() == 2,
                _ => path.len() == 1,
            };
            is_error.then(|| Defect {
                field: field_path(&path),
                reason: "is not known".to_owned(),
                loss: Loss::Field {
                    key: key.clone(),
                    value,
                },
            })
        })
}

/// Selector labels whose value is null. Without them the selector matches more workloads.
pub(super) fn null_labels(object: &Node<'_>) -> Vec<Defect> {
    const LABELS: [&str; 3] = ["spec", "selector", "matchLabels"];
    let labels = LABELS.iter().try_fold(object, |node, key| node.field(key));
    let Some(Value::Mapping(labels)) = labels.map(|node| &node.value) else {
        return Vec::new();
    };
    let empty = labels.iter().filter(|(_, value)| value.is_null());
    let defects = empty.map(|(key, _)| no_value(format!("{}[{key:?}]", LABELS.join(".")), key));
    defects.collect()
}

/// Keys with an empty value, as a template may leave them, whose default is less strict than an explicit value.
pub(super) fn empty_values(kind: Kind, object: &Node<'_>) -> Vec<Defect> {
    let Some(spec) = object.field("spec") else {
        return Vec::new();
    };
    let mut candidates = Vec::new();
    match kind {
        Kind::AuthorizationPolicy => candidates.push(("spec".to_owned(), spec, "action")),
        Kind::PeerAuthentication => {
            candidates.push(("spec".to_owned(), spec, "portLevelMtls"));
            let mtls = spec.field("mtls");
            candidates.extend(mtls.map(|mtls| ("spec.mtls".to_owned(), mtls, "mode")));
            if let Some(Value::Mapping(ports)) = spec.field("portLevelMtls").map(|node| &node.value)
            {
                for (port, mtls) in ports {
                    candidates.push((format!("spec.portLevelMtls[{port}]"), mtls, "mode"));
                }
            }
        }
        _ => {
            if let Some(Value::Sequence(rules)) = spec.field("jwtRules").map(|node| &node.value) {
                for (index, rule) in rules.iter().enumerate() {
                    candidates.push((format!("spec.jwtRules[{index}]"), rule, "issuer"));
                }
            }
        }
    }
    candidates.retain(|(_, parent, key)| has_empty(parent, key));
    let defect = |(path, _, key)| no_value(format!("{path}.{key}"), key);
    candidates.into_iter().map(defect).collect()
}

fn no_value(field: String, key: &str) -> Defect {
    Defect {
        field,
        reason: "has no value".to_owned(),
        loss: Loss::Field {
            key: key.to_owned(),
            value: serde_json::Value::Null,
        },
    }
}

fn has_empty(parent: &Node<'_>, key: &str) -> bool {
    let Value::Mapping(entries) = &parent.value else {
        return false;
    };
    let mut raw = entries.iter().filter(|(name, _)| name == key);
    raw.any(|(_, node)| match &node.value {
        Value::Text(text) => text.is_empty(),
        Value::Mapping(entries) => entries.is_empty(),
        _ => node.is_null(),
    })
}

/// Adds one empty entry to each `from` or `to` that is present but empty. An absent list matches every client, whereas
/// an empty entry is invalid.
pub(super) fn mark_empty_clauses(policy: &mut AuthorizationPolicy, object: &Node<'_>) {
    let rules = object.field("spec").and_then(|spec| spec.field("rules"));
    let Some(Value::Sequence(raw)) = rules.map(|node| &node.value) else {
        return;
    };
    for (rule, raw) in policy.spec.rules.iter_mut().zip(raw) {
        if rule.from.is_empty() && raw.field("from").is_some() {
            rule.from.push(RuleFrom::default());
        }
        if rule.to.is_empty() && raw.field("to").is_some() {
            rule.to.push(RuleTo::default());
        }
    }
}
