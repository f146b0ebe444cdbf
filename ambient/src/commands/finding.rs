// SPDX-License-Identifier: Apache-2.0
//! A finding in manifests, as `analyze` and `migrate` print it, and the resulting exit status.

use std::fmt;
use std::process::ExitCode;

use cluster::{Diagnostic, Document, Documents};
use serde_json::{Value, json};

use crate::json::extended;

/// `E` is the class by which a report groups its findings.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Finding<E = ()> {
    pub(crate) effect: E,
    /// As in `Pod shop/web`.
    pub(crate) object: Option<String>,
    pub(crate) field: Option<String>,
    pub(crate) file: Option<String>,
    pub(crate) line: Option<u32>,
    pub(crate) message: String,
}

impl<E> Finding<E> {
    /// An empty `field` means the whole object.
    pub(crate) fn new(effect: E, document: &Document, field: &str, message: &str) -> Self {
        Self {
            effect,
            object: Some(object_name(
                document.kind(),
                document.namespace(),
                document.name(),
            )),
            field: non_empty(field),
            file: non_empty(&document.file.to_string_lossy()),
            line: document.line(field),
            message: message.to_owned(),
        }
    }

    pub(crate) fn from_problem(effect: E, problem: &Diagnostic) -> Self {
        Self {
            effect,
            object: problem.object.as_ref().map(ToString::to_string),
            field: problem.field.clone(),
            file: non_empty(&problem.file.to_string_lossy()),
            line: problem.line,
            message: problem.reason.clone(),
        }
    }

    /// All fields except `effect`.
    pub(crate) fn json(&self) -> Value {
        json!({
            "object": self.object,
            "field": self.field,
            "file": self.file,
            "line": self.line,
            "message": self.message,
        })
    }
}

impl<E: fmt::Debug> Finding<E> {
    /// All fields, with the name of the effect's variant.
    pub(crate) fn json_with_effect(&self) -> Value {
        extended(self.json(), json!({"effect": format!("{:?}", self.effect)}))
    }
}

/// Prints `web.yaml:12: Service shop/web: spec.ports: MESSAGE`, with control characters escaped.
impl<E> fmt::Display for Finding<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let location = self.file.as_ref().map(|file| match self.line {
            Some(line) => format!("{file}:{line}"),
            None => file.clone(),
        });
        let parts = [&location, &self.object, &self.field].into_iter().flatten();
        let parts: Vec<&str> = parts.chain([&self.message]).map(String::as_str).collect();
        parts
            .join(": ")
            .chars()
            .try_for_each(|c| match c.is_control() {
                true => write!(f, "{}", c.escape_default()),
                false => write!(f, "{c}"),
            })
    }
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

pub(crate) fn object_name(kind: &str, namespace: &str, name: &str) -> String {
    match namespace {
        "" => format!("{kind} {name}"),
        _ => format!("{kind} {namespace}/{name}"),
    }
}

/// 2 if some input could not be read, else 1 if there are findings.
pub(crate) fn exit_code<E>(documents: &Documents, findings: &[Finding<E>]) -> ExitCode {
    ExitCode::from(match (documents.problems.len(), findings.len()) {
        (0, 0) => 0,
        (0, _) => 1,
        _ => 2,
    })
}
