// SPDX-License-Identifier: Apache-2.0
//! A problem with an object, as every parser and check reports it.

use std::fmt;

use serde::Serialize;

use crate::defect::Defect;

/// An invalid or unsupported field of an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Problem {
    /// The field path, such as `spec.rules[0].from[1].source.ipBlocks[0]`.
    pub field: String,
    /// The cause and its effect.
    pub reason: String,
}

impl Problem {
    /// Creates a problem for a field.
    pub fn new(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self {
            field: field.into(),
            reason: reason.into(),
        }
    }
}

impl From<&Defect> for Problem {
    fn from(defect: &Defect) -> Self {
        Self::new(&defect.field, &defect.reason)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.reason)
    }
}
