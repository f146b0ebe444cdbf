// SPDX-License-Identifier: Apache-2.0
//! Repairs metadata and status, so that neither can invalidate a spec.
//!
//! A value of the wrong type is converted if its meaning is clear, and dropped otherwise.

use std::borrow::Cow;

use crate::defect::{Defect, Loss};
use crate::object::Resource;
use crate::tree::{DecodeError, Node, Step, Value, decode, field_path};

/// The top-level keys that are repaired.
pub(super) const SECTIONS: [&str; 2] = ["metadata", "status"];

/// The prefix of serde's error for a missing required field.
const MISSING_FIELD: &str = "missing field";
const TRANSITION_TIME: &str = "lastTransitionTime";

/// Returns the object with metadata and status that decode as `T`, and adds each change to `defects`.
pub(super) fn repaired<'i, T: Resource>(object: &Node<'i>, defects: &mut Vec<Defect>) -> Node<'i> {
    let mut repair = Repairer {
        decode_error: |node| decode::<T>(node).err(),
        path: Vec::new(),
        defects,
    };
    let mut object = object.clone();
    if let Value::Mapping(entries) = &mut object.value {
        entries.retain_mut(|(key, node)| {
            !SECTIONS.contains(&key.as_ref()) || repair.child(Step::Field(key.to_string()), node)
        });
    }
    object
}

struct Repairer<'d> {
    decode_error: fn(&Node<'_>) -> Option<DecodeError>,
    path: Vec<Step>,
    defects: &'d mut Vec<Defect>,
}

impl Repairer<'_> {
    /// Repairs a node in place. Returns false if it must be dropped.
    fn child(&mut self, step: Step, node: &mut Node<'_>) -> bool {
        self.path.push(step);
        let keep = match self.error(node.value.clone()) {
            Some(reason) => self.repair(&mut node.value, &reason),
            None => true,
        };
        self.path.pop();
        keep
    }

    fn repair(&mut self, value: &mut Value<'_>, reason: &str) -> bool {
        match value {
            Value::Mapping(entries) if self.accepts_mapping() => {
                entries.retain_mut(|(key, node)| self.child(Step::Field(key.to_string()), node));
                // The transition time is optional in Istio's conditions, but required in Kubernetes'.
                let error = self.error(Value::Mapping(entries.clone()));
                if error == Some(format!("{MISSING_FIELD} `{TRANSITION_TIME}`")) {
                    let value = Value::Text("1970-01-01T00:00:00Z".into());
                    entries.push((TRANSITION_TIME.into(), Node { line: 0, value }));
                }
                if self.error(value.clone()).is_none() {
                    return true;
                }
            }
            Value::Sequence(items) if self.error(Value::Sequence(Vec::new())).is_none() => {
                let mut count = 0;
                items.retain_mut(|node| {
                    count += 1;
                    self.child(Step::Index(count - 1), node)
                });
                return true;
            }
            _ => {}
        }
        match converted(value).filter(|other| self.error(other.clone()).is_none()) {
            Some(other) => {
                // Protobuf's JSON form, which Istio writes, quotes 64-bit integers: that is no defect.
                if matches!(other, Value::Text(_)) {
                    self.report(format!("{reason}; it is read as a string"), Loss::Nothing);
                }
                *value = other;
                true
            }
            None => {
                // A spec that is indented too far ends up among the labels or annotations.
                let loss = match self.path.last() {
                    Some(Step::Field(key)) if key == "spec" => {
                        let node = Node {
                            line: 0,
                            value: value.clone(),
                        };
                        let value = decode(&node).unwrap_or_default();
                        let key = key.clone();
                        Loss::Field { key, value }
                    }
                    _ => Loss::Nothing,
                };
                self.report(format!("{reason}; it is ignored"), loss);
                false
            }
        }
    }

    fn accepts_mapping(&self) -> bool {
        let error = self.error(Value::Mapping(Vec::new()));
        error.is_none_or(|reason| reason.starts_with(MISSING_FIELD))
    }

    /// The decoding error, if any, of an object that holds only this value at the current path.
    fn error(&self, value: Value<'_>) -> Option<String> {
        let node = |value| Node { line: 0, value };
        let object = self.path.iter().rev().fold(node(value), |inner, step| {
            node(match step {
                Step::Field(key) => Value::Mapping(vec![(Cow::Owned(key.clone()), inner)]),
                Step::Index(_) => Value::Sequence(vec![inner]),
            })
        });
        // An error at a shorter path is about the required fields that this probe omits.
        let error = (self.decode_error)(&object)?;
        (error.path.len() >= self.path.len()).then_some(error.reason)
    }

    fn report(&mut self, reason: String, loss: Loss) {
        self.defects.push(Defect {
            field: field_path(&self.path),
            reason,
            loss,
        });
    }
}

/// Converts a quoted integer to an integer, and any other scalar to a string.
fn converted(value: &Value<'_>) -> Option<Value<'static>> {
    let text = match value {
        Value::Text(text) => return text.parse().ok().map(Value::Integer),
        Value::Bool(value) => value.to_string(),
        Value::Integer(value) => value.to_string(),
        Value::Unsigned(value) => value.to_string(),
        Value::Float(value) => format!("{value:?}"),
        Value::Null | Value::Ambiguous(_) | Value::Sequence(_) | Value::Mapping(_) => return None,
    };
    Some(Value::Text(text.into()))
}
