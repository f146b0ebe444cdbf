// SPDX-License-Identifier: Apache-2.0
//! User-facing diagnostics for the input: file, line, object, field and cause.

use std::fmt;
use std::path::PathBuf;

use crate::object::ObjectKey;

/// The severity of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Severity {
    /// Not an error: the input was skipped on purpose.
    Info,
    /// The input was accepted, but is probably not what its author intended.
    Warning,
    /// The input was rejected, and the previous state stays active.
    Error,
}

/// A message about a source: a file, an API server, or an object that could not be read from one. It is included in every
/// batch until it is resolved. An object that was read has [`Problem`](crate::Problem)s instead.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Diagnostic {
    pub severity: Severity,
    /// Relative to the manifest directory; empty if the problem is not about one file.
    pub file: PathBuf,
    /// Counted from 1.
    pub line: Option<u32>,
    pub object: Option<ObjectKey>,
    /// As in `spec.rules[0].from`.
    pub field: Option<String>,
    pub reason: String,
}

impl Diagnostic {
    /// A problem without a line, an object or a field.
    pub fn new(severity: Severity, file: impl Into<PathBuf>, reason: String) -> Self {
        Self {
            severity,
            file: file.into(),
            line: None,
            object: None,
            field: None,
            reason,
        }
    }
}

/// Problems beyond these are counted, not listed.
pub const MAX_LISTED: usize = 1000;

/// Sorts by descending severity and truncates to `MAX_LISTED`.
pub fn sort_and_truncate(mut problems: Vec<Diagnostic>) -> Vec<Diagnostic> {
    problems.sort_by(|a, b| b.severity.cmp(&a.severity).then_with(|| a.cmp(b)));
    if problems.len() > MAX_LISTED {
        let more = problems.len() - MAX_LISTED;
        problems.truncate(MAX_LISTED);
        let reason = format!("{more} more problems are not listed");
        problems.push(Diagnostic::new(Severity::Error, "", reason));
    }
    problems
}

/// Prints `web.yaml:12: Service default/web: spec.ports[0].port: expected an integer`.
impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.file.as_os_str().is_empty() {
            write!(f, "{}", self.file.display())?;
            if let Some(line) = self.line {
                write!(f, ":{line}")?;
            }
            f.write_str(": ")?;
        }
        if let Some(object) = &self.object {
            write!(f, "{object}: ")?;
        }
        if let Some(field) = &self.field {
            write!(f, "{field}: ")?;
        }
        f.write_str(&self.reason)
    }
}
