// SPDX-License-Identifier: Apache-2.0
//! The health of a plugin's VMs, and what it has asked for that the proxy does not have.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::watch;

use crate::plugin::PluginHealth;
use crate::telemetry::Recorder;

/// A guest chooses the names, so their number and length are limited.
const MAX_UNKNOWN_NAMES: usize = 8;
const MAX_NAME_BYTES: usize = 100;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PluginStatus {
    /// The workers whose VM has failed and is not running again yet.
    pub failed_vms: usize,
    pub restarts: u64,
    pub last_failure: Option<String>,
    /// The delay and its cause, for each worker whose restart is delayed.
    pub(super) backoffs: BTreeMap<usize, Arc<str>>,
    /// The cause, for each worker on which it waits for its namespace's share of the CPU.
    pub(super) throttled: BTreeMap<usize, Arc<str>>,
    unknown: BTreeSet<String>,
}

impl PluginStatus {
    pub fn health(&self) -> PluginHealth {
        match self.backoffs.values().chain(self.throttled.values()).next() {
            Some(reason) => PluginHealth::Delayed(Arc::clone(reason)),
            None if self.unknown.is_empty() => PluginHealth::Healthy,
            None => PluginHealth::AsksForUnknown(
                Vec::from_iter(self.unknown.iter().map(String::as_str)).join(", "),
            ),
        }
    }
}

/// Counts, logs and lists a plugin's requests for unknown things.
pub(super) struct UnknownRequests {
    pub(super) plugin: Box<str>,
    pub(super) recorder: Arc<Recorder>,
    pub(super) status: watch::Sender<PluginStatus>,
}

impl UnknownRequests {
    pub(super) fn report(&self, kind: &'static str, name: &[u8]) {
        let plugin = &*self.plugin;
        self.recorder.count_plugin_unknown(plugin, kind);

        let asked = format!(
            "{kind} {}",
            name[..name.len().min(MAX_NAME_BYTES)].escape_ascii()
        );
        let add = |status: &mut PluginStatus| {
            status.unknown.len() < MAX_UNKNOWN_NAMES && status.unknown.insert(asked.clone())
        };
        if self.status.send_if_modified(add) {
            tracing::warn!(
                plugin,
                asked,
                "plugin asked for something that the proxy does not have"
            );
        }
    }
}
