// SPDX-License-Identifier: Apache-2.0
//! Status conditions, in the form that Cilium writes them.

use serde::{Deserialize, Serialize};

use super::Metadata;

/// A status condition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Condition {
    #[serde(rename = "type")]
    pub kind: String,
    /// `True`, `False` or `Unknown`.
    pub status: String,
    pub observed_generation: i64,
    pub last_transition_time: String,
    pub reason: String,
    pub message: String,
}

/// A status that has only conditions.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConditionStatus {
    pub conditions: Vec<Condition>,
}

impl Condition {
    /// The API server rejects a longer message.
    const MAX_MESSAGE_BYTES: usize = 32_768;

    pub fn new(kind: &str, status: &str, reason: &str, message: &str) -> Self {
        let end = message.floor_char_boundary(Self::MAX_MESSAGE_BYTES);
        Self {
            kind: kind.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message: message[..end].to_owned(),
            ..Self::default()
        }
    }

    /// The condition of this type.
    pub fn find<'a>(conditions: &'a [Self], kind: &str) -> Option<&'a Self> {
        conditions.iter().find(|condition| condition.kind == kind)
    }

    /// Adds this condition to those of `object`, or replaces the one of its type. The transition time becomes `now`
    /// (RFC 3339) only if the status changes.
    pub fn set(mut self, conditions: &mut Vec<Self>, object: &Metadata, now: &str) {
        self.observed_generation = object.generation;
        let old = conditions.iter_mut().find(|old| old.kind == self.kind);
        self.last_transition_time = match &old {
            Some(old) if old.status == self.status => old.last_transition_time.clone(),
            _ => now.to_owned(),
        };
        match old {
            Some(old) => *old = self,
            None => conditions.push(self),
        }
    }
}
