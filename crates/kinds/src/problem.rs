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
    #[serde(skip)]
    pub kind: ProblemKind,
}

/// What a program needs to know about a problem, so that none reads its reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemKind {
    /// The field is invalid, or what it refers to cannot be used.
    #[default]
    Invalid,
    /// The field is valid, and is ignored.
    NoEffect,
    /// Another object has the host, the address or the port.
    Taken,
    OverLimit,
    MissingSecret,
    /// The field is valid, and only a waypoint can enforce it.
    NeedsWaypoint,
    /// The object is right, and its node cannot do what it asks for.
    NodeFault,
}

impl Problem {
    /// Creates a problem for a field.
    pub fn new(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self {
            field: field.into(),
            reason: reason.into(),
            kind: ProblemKind::Invalid,
        }
    }

    #[must_use]
    pub fn of_kind(self, kind: ProblemKind) -> Self {
        Self { kind, ..self }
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
