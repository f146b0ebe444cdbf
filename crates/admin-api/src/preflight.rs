// SPDX-License-Identifier: Apache-2.0
//! The output of `redirect preflight --output=json`.

use serde::{Deserialize, Serialize};

/// The findings on one node.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Whether no finding is a failure.
    pub ok: bool,
    pub findings: Vec<Finding>,
}

/// The result of one check.
#[derive(Debug, Serialize, Deserialize)]
pub struct Finding {
    pub check: String,
    pub level: Level,
    pub message: String,
    /// The setting to change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<String>,
}

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", from = "String")]
pub enum Level {
    Ok,
    /// Something may not work as expected, or could not be checked. An unknown level is read as this one.
    Warning,
    /// The mesh will not work.
    Failure,
}

impl From<String> for Level {
    fn from(level: String) -> Self {
        match level.as_str() {
            "ok" => Self::Ok,
            "failure" => Self::Failure,
            _ => Self::Warning,
        }
    }
}

/// The name of the check that the node has a primary CNI plugin.
pub const CNI_CONFIGURATION: &str = "CNI configuration";
