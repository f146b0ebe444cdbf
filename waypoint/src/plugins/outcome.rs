// SPDX-License-Identifier: Apache-2.0
//! What a loader says about a version of a plugin.

use proto::ads::resource_state::State;
use serde::Serialize;

/// Why a version was not loaded.
pub(super) struct Failure {
    /// The label of the load counter.
    pub(super) result: &'static str,
    /// For the plugin's status, which its tenant reads.
    pub(super) reason: String,
    pub(super) state: State,
    pub(super) is_retried: bool,
}

impl Failure {
    /// A failure that only another version can fix.
    pub(super) fn new(result: &'static str, reason: String) -> Self {
        Self {
            result,
            reason,
            state: State::Failed,
            is_retried: false,
        }
    }
}

/// A running version in the config dump.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RunningDump {
    pub(super) generation: i64,
    /// Of the module, or of its image.
    pub(super) sha256: String,
    /// The workers whose VM has failed and is not yet restarted.
    pub(super) failed_vms: usize,
    pub(super) restarts: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) last_failure: Option<String>,
}
