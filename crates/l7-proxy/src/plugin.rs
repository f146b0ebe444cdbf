// SPDX-License-Identifier: Apache-2.0
//! Wasm plugins: the state of each, and the fail strategy for those that cannot run.
//!
//! The program loads modules and publishes them in [`Plugins`]. With the feature `wasm`, `runtime` runs them.

#[cfg(feature = "wasm")]
pub(crate) mod runtime;

use std::sync::Arc;

use arc_swap::ArcSwap;
use foldhash::HashMap;
use l7_rules::plugin::{OnFailure, PluginRef};
use tokio::sync::watch;

#[cfg(feature = "wasm")]
pub use self::runtime::{Cluster, CpuShare, Environment, PluginStatus, RunningPlugin};
use crate::failure::{Failure, PluginFault};
use crate::telemetry::Recorder;

/// The plugins of this proxy, by the name that services and settings refer to. An unknown one counts as loading.
#[derive(Default)]
pub struct Plugins {
    states: ArcSwap<HashMap<Arc<str>, PluginState>>,
    changed: watch::Sender<()>,
}

#[derive(Clone)]
pub enum PluginState {
    /// Its traffic waits for a bounded time.
    Loading,
    /// Why it cannot run. Its traffic follows the fail strategy.
    Unavailable(Arc<str>),
    #[cfg(feature = "wasm")]
    Running(RunningPlugin),
}

/// How a loaded plugin runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PluginHealth {
    Healthy,
    /// The properties, foreign functions and expressions that it has asked for, and that the proxy does not have.
    AsksForUnknown(String),
    /// Why a worker's VM or its restart is delayed.
    Delayed(Arc<str>),
}

impl Plugins {
    /// Publishes a plugin's state. Requests and connections that use an earlier version finish on it.
    pub fn set(&self, name: &str, state: PluginState) {
        self.update(|states| drop(states.insert(name.into(), state.clone())));
    }

    pub fn remove(&self, name: &str) {
        self.update(|states| drop(states.remove(name)));
    }

    fn update(&self, change: impl Fn(&mut HashMap<Arc<str>, PluginState>)) {
        self.states.rcu(|states| {
            let mut states = HashMap::clone(states);
            change(&mut states);
            states
        });
        self.changed.send_replace(());
    }
}

/// Counts that traffic found its plugin unable to run, and applies the fail strategy.
///
/// # Errors
/// If the traffic must be rejected.
fn apply_fail_strategy(
    recorder: &Recorder,
    plugin: &PluginRef,
    (fault, reason): (PluginFault, Arc<str>),
) -> Result<(), Failure> {
    recorder.count_plugin_failure(&plugin.name, fault, plugin.on_failure);
    match plugin.on_failure {
        OnFailure::Bypass => Ok(()),
        OnFailure::Reject => Err(Failure::Plugin {
            name: Arc::clone(&plugin.name),
            fault,
            reason,
        }),
    }
}

/// Applies the fail strategy of each plugin, in a build that runs none.
///
/// # Errors
/// If the traffic must be rejected.
#[cfg(any(test, not(feature = "wasm")))]
pub(crate) fn skip_unsupported<'p>(
    recorder: &Recorder,
    plugins: impl IntoIterator<Item = &'p PluginRef>,
) -> Result<(), Failure> {
    plugins.into_iter().try_for_each(|plugin| {
        let reason = "this build does not support Wasm".into();
        apply_fail_strategy(recorder, plugin, (PluginFault::NotLoaded, reason))
    })
}

#[cfg(test)]
mod tests {
    use l7_rules::plugin::{PluginKind, PluginList};
    use ops::metrics::Metrics;
    use proto::waypoint::{FailStrategy, PluginReference};

    use super::*;

    #[test]
    fn build_without_wasm_rejects_traffic_unless_every_plugin_fails_open() {
        let metrics = Metrics::default();
        let recorder = Recorder::new(metrics.clone(), 1);
        let skip = |strategies: &[FailStrategy]| {
            let references = strategies.iter().map(|strategy| PluginReference {
                name: strategy.as_str_name().into(),
                fail_strategy: (*strategy).into(),
                ..PluginReference::default()
            });
            let list = PluginList::compile(&references.collect::<Vec<_>>()).unwrap();
            skip_unsupported(&recorder, list.select(PluginKind::Http, 80))
        };
        assert!(skip(&[FailStrategy::FailOpen]).is_ok());
        for closed in [FailStrategy::FailClose, FailStrategy::FailReload] {
            let failure = skip(&[FailStrategy::FailOpen, closed]).unwrap_err();
            assert_eq!(failure.status(), 500);
            assert!(failure.to_string().contains(closed.as_str_name()));
        }
        let counters = metrics.counters("culvert_wasm_failed_streams_total");
        assert_eq!(counters.values().sum::<u64>(), 5, "{counters:?}");
    }
}
