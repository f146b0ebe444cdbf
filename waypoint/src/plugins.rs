// SPDX-License-Identifier: Apache-2.0
//! The life cycle of Wasm plugins: loads each version that xDS delivers, hands it to the request path, and reports its
//! state.
//!
//! ```text
//!  new version ─► loading ─► loaded      it replaces the previous version, which served until now
//!                    └─────► failed      the previous version keeps running; a failed fetch is retried
//! ```
//!
//! [`l7_proxy::plugin`] runs the VMs, and restarts one that has failed. While a restart is delayed, the plugin is
//! reported as failed.

mod config;
#[cfg(feature = "wasm")]
mod loader;
mod outcome;
#[cfg(feature = "wasm")]
mod served;
#[cfg(feature = "wasm")]
mod tenancy;
#[cfg(not(feature = "wasm"))]
mod unsupported;

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http_client::url::redact;
use l7_proxy::plugin::{PluginHealth, PluginState};
use l7_proxy::proxy::Proxy;
use ops::metrics::Metrics;
use ops::task;
use parking_lot::Mutex;
use proto::ads::ResourceState;
use proto::ads::resource_state::State;
use proto::waypoint as wire;
use serde::Serialize;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tracing::{info, warn};

pub use self::config::{HostVariables, ModuleServer, ModuleSource, PluginsConfig};
#[cfg(feature = "wasm")]
use self::loader::{Loader, Version};
use self::outcome::{Failure, RunningDump};
#[cfg(not(feature = "wasm"))]
use self::unsupported::{Loader, Version};

const PLUGINS: (&str, &str) = (
    "culvert_wasm_plugins",
    "Wasm plugins by the state of their latest version",
);
const LOADS: (&str, &str) = (
    "culvert_wasm_plugin_loads_total",
    "Attempts to load a version of a Wasm plugin",
);

/// The delay before a failed fetch is repeated. It doubles each time.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// Asking the control plane costs a registry nothing.
const MAX_SERVED_RETRY_DELAY: Duration = Duration::from_secs(10);

/// After this long, traffic no longer waits for the first version of a fail-open plugin.
const FAIL_OPEN_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The shortest time between two reports on a running plugin's VMs.
const HEALTH_REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// The plugins of this proxy.
pub struct Plugins {
    proxy: Arc<Proxy>,
    loader: Loader,
    metrics: Metrics,
    config: PluginsConfig,
    /// From then on, no plugin delays readiness.
    ready_deadline: Instant,
    entries: Mutex<BTreeMap<Arc<str>, Entry>>,
    states: watch::Sender<Vec<ResourceState>>,
}

/// A received version of a plugin.
pub(crate) struct Update {
    pub(crate) name: Arc<str>,
    pub(crate) version: String,
    /// The error says why the resource is unreadable.
    pub(crate) plugin: Result<wire::Plugin, String>,
}

#[derive(Default)]
struct Entry {
    /// The latest version. Its address identifies the load that may still change this entry.
    latest: Option<Arc<wire::Plugin>>,
    xds_version: String,
    state: State,
    reason: String,
    attempts: u64,
    /// The namespace towards whose limit it counts. Without one, it waits for a removal.
    admitted_in: Option<String>,
    load: Option<JoinHandle<()>>,
    running: Option<Version>,
}

impl Entry {
    fn cancel_load(&mut self) {
        if let Some(load) = self.load.take() {
            load.abort();
        }
    }
}

/// A plugin in the config dump. It has no configuration, variable or credential, as any of them may be a secret.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PluginDump {
    url: String,
    generation: i64,
    state: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
    attempts: u64,
    /// The version that serves traffic. It is an earlier one if the latest has not loaded.
    running: Option<RunningDump>,
}

impl Plugins {
    /// Starts no thread and no engine before the first plugin arrives.
    pub fn new(
        proxy: &Arc<Proxy>,
        config: &PluginsConfig,
        control_plane: Option<ModuleServer>,
        metrics: &Metrics,
    ) -> Arc<Self> {
        metrics.describe(PLUGINS.0, PLUGINS.1);
        metrics.describe(LOADS.0, LOADS.1);
        Arc::new(Self {
            proxy: Arc::clone(proxy),
            loader: Loader::new(proxy, config, control_plane, metrics),
            metrics: metrics.clone(),
            config: config.clone(),
            ready_deadline: Instant::now() + config.ready_timeout,
            entries: Mutex::default(),
            states: watch::Sender::default(),
        })
    }

    /// The state of the latest version of each plugin.
    pub(crate) fn states(&self) -> watch::Receiver<Vec<ResourceState>> {
        self.states.subscribe()
    }

    /// Waits until the first attempt to load each plugin that delays readiness has ended, or until `WASM_READY_TIMEOUT`.
    pub async fn ready(&self) {
        let mut states = self.states();
        while let Some(plugin) = self.delaying_readiness() {
            let changed = timeout_at(self.ready_deadline, states.changed()).await;
            if changed.is_err() {
                warn!(%plugin, "WASM_READY_TIMEOUT expired while the plugin is still loading");
                return;
            }
        }
    }

    fn delaying_readiness(&self) -> Option<Arc<str>> {
        let entries = self.entries.lock();
        entries.iter().find_map(|(name, entry)| {
            let delays = self.config.delays_readiness(entry.latest.as_deref()?);
            (delays && entry.state == State::Loading).then(|| Arc::clone(name))
        })
    }

    /// A plugin that delays readiness and has no running version. A build without Wasm support waits for none.
    pub(crate) fn missing(&self) -> Option<Arc<str>> {
        let entries = self.entries.lock();
        entries.iter().find_map(|(name, entry)| {
            let delays = self.config.delays_readiness(entry.latest.as_deref()?);
            let is_missing = entry.running.is_none() && entry.state != State::Unsupported;
            (delays && is_missing).then(|| Arc::clone(name))
        })
    }

    /// Every plugin by its resource name.
    pub fn dump(&self) -> BTreeMap<String, PluginDump> {
        let dump = |entry: &Entry| {
            let latest = entry.latest.as_deref();
            PluginDump {
                url: latest.map_or_else(String::new, |plugin| redact(&plugin.url)),
                generation: latest.map_or(0, |plugin| plugin.generation),
                state: label(entry.state),
                reason: entry.reason.clone(),
                attempts: entry.attempts,
                running: entry.running.as_ref().map(Version::dump),
            }
        };
        let entries = self.entries.lock();
        let entries = entries.iter();
        entries
            .map(|(name, e)| (name.to_string(), dump(e)))
            .collect()
    }

    /// Applies an xDS response. Requests in flight finish on the plugins that they started with.
    pub(crate) fn apply(self: &Arc<Self>, updates: Vec<Update>, removed: &[String]) {
        if updates.is_empty() && removed.is_empty() {
            return;
        }
        let mut entries = self.entries.lock();
        for update in updates {
            let entry = entries.entry(Arc::clone(&update.name)).or_default();
            entry.xds_version = update.version;
            if update.plugin.is_ok() && entry.latest.as_deref() == update.plugin.as_ref().ok() {
                continue;
            }
            entry.cancel_load();
            (entry.state, entry.attempts) = (State::Loading, 0);
            entry.latest = match update.plugin {
                Ok(plugin) => Some(Arc::new(plugin)),
                Err(reason) => {
                    self.fail(&update.name, entry, Failure::new("invalid", reason));
                    None
                }
            };
        }
        for name in removed {
            if let Some(mut entry) = entries.remove(name.as_str()) {
                entry.cancel_load();
                self.proxy.plugins.remove(name);
                info!(plugin = name, "plugin removed");
            }
        }
        self.start_loads(&mut entries);
        self.publish(&entries);
    }

    /// Starts loading each version that has not been tried, as far as the limit of its namespace allows.
    fn start_loads(self: &Arc<Self>, entries: &mut BTreeMap<Arc<str>, Entry>) {
        let mut admitted = HashMap::<String, usize>::new();
        for namespace in entries
            .values()
            .filter_map(|entry| entry.admitted_in.clone())
        {
            *admitted.entry(namespace).or_default() += 1;
        }

        for (name, entry) in entries {
            let Some(plugin) = entry.latest.clone().filter(|_| entry.load.is_none()) else {
                continue;
            };
            if entry.admitted_in.is_none() {
                let namespace = &plugin.namespace;
                let count = admitted.entry(namespace.clone()).or_default();
                if *count == self.config.max_plugins {
                    if entry.state == State::Loading {
                        let reason = format!(
                            "namespace {namespace} already has {count} plugins at this proxy (WASM_MAX_PLUGINS)"
                        );
                        self.fail(name, entry, Failure::new("limit", reason));
                    }
                    continue;
                }
                *count += 1;
                entry.admitted_in = Some(namespace.clone());
            }

            entry.state = State::Loading;
            entry.reason.clear();
            if entry.running.is_none() {
                self.proxy.plugins.set(name, PluginState::Loading);
            }
            let load = Arc::clone(self).load(Arc::clone(name), plugin, entry.running.clone());
            entry.load = Some(task::spawn("plugin load", load));
        }
    }

    async fn load(
        self: Arc<Self>,
        name: Arc<str>,
        plugin: Arc<wire::Plugin>,
        running: Option<Version>,
    ) {
        let mut delay = FIRST_RETRY_DELAY;
        loop {
            let result = tokio::select! {
                result = self.loader.load(&name, &plugin, running.as_ref()) => result,
                never = self.bypass_while_loading(&name, &plugin) => match never {},
            };
            let is_retried = result.as_ref().is_err_and(|failure| failure.is_retried);
            let loaded = result.as_ref().ok().cloned();
            self.update(&name, &plugin, |entry| self.record(&name, entry, result));
            if let Some(version) = loaded {
                return self.report_health(&name, &plugin, version).await;
            }
            if !is_retried {
                return;
            }
            // The jitter keeps replicas from asking a registry all at once.
            tokio::time::sleep(delay.mul_f64(rand::random_range(0.8..=1.0))).await;
            let max_delay = match plugin.served {
                Some(_) => MAX_SERVED_RETRY_DELAY,
                None => MAX_RETRY_DELAY,
            };
            delay = max_delay.min(delay * 2);
        }
    }

    /// A proxy is ready while a fail-open plugin loads, so a silent registry must not delay each of its requests.
    async fn bypass_while_loading(&self, name: &str, plugin: &Arc<wire::Plugin>) -> Infallible {
        if plugin.fail_strategy() == wire::FailStrategy::FailOpen {
            tokio::time::sleep(FAIL_OPEN_WAIT_TIMEOUT).await;
            self.update(name, plugin, |entry| {
                if entry.state == State::Loading && entry.running.is_none() {
                    let state = PluginState::Unavailable("it is still loading".into());
                    self.proxy.plugins.set(name, state);
                }
            });
        }
        std::future::pending().await
    }

    /// Keeps the state of a loaded version current. Runs until it is cancelled.
    async fn report_health(&self, name: &str, plugin: &Arc<wire::Plugin>, version: Version) {
        let mut health = PluginHealth::Healthy;
        loop {
            health = version.next_health(&health).await;
            self.update(name, plugin, |entry| {
                (entry.state, entry.reason) = match &health {
                    PluginHealth::Healthy => (State::Loaded, String::new()),
                    PluginHealth::AsksForUnknown(names) => (
                        State::Loaded,
                        format!("it has asked for what this proxy does not have: {names}"),
                    ),
                    PluginHealth::Delayed(reason) => (State::Failed, reason.to_string()),
                };
            });
            tokio::time::sleep(HEALTH_REPORT_INTERVAL).await;
        }
    }

    /// Changes the entry of a version and publishes it, unless a later version has arrived.
    fn update(&self, name: &str, plugin: &Arc<wire::Plugin>, change: impl FnOnce(&mut Entry)) {
        let mut entries = self.entries.lock();
        let is_latest = |latest: &Arc<wire::Plugin>| Arc::ptr_eq(latest, plugin);
        let entry = entries.get_mut(name);
        let Some(entry) = entry.filter(|entry| entry.latest.as_ref().is_some_and(is_latest)) else {
            return;
        };
        change(entry);
        self.publish(&entries);
    }

    /// Applies the result of an attempt.
    fn record(&self, name: &str, entry: &mut Entry, result: Result<Version, Failure>) {
        entry.attempts += 1;
        match result {
            Ok(version) => {
                self.proxy.plugins.set(name, version.state());
                info!(
                    plugin = name,
                    sha256 = version.dump().sha256,
                    "plugin loaded"
                );
                self.count("loaded");
                (entry.state, entry.running) = (State::Loaded, Some(version));
                entry.reason.clear();
            }
            Err(failure) => self.fail(name, entry, failure),
        }
    }

    fn fail(&self, name: &str, entry: &mut Entry, failure: Failure) {
        let mut reason = failure.reason;
        if entry.running.is_some() {
            reason.push_str("; the previous version keeps running");
        } else {
            let state = PluginState::Unavailable(reason.as_str().into());
            self.proxy.plugins.set(name, state);
        }
        warn!(plugin = name, reason, "plugin not loaded");
        self.count(failure.result);
        (entry.state, entry.reason) = (failure.state, reason);
    }

    fn count(&self, result: &str) {
        let labels = [("result", result)];
        self.metrics.counter(LOADS.0, &labels).increment(1);
    }

    fn publish(&self, entries: &BTreeMap<Arc<str>, Entry>) {
        for state in [
            State::Loading,
            State::Loaded,
            State::Failed,
            State::Unsupported,
        ] {
            let count = entries.values().filter(|e| e.state == state).count();
            let gauge = self.metrics.gauge(PLUGINS.0, &[("state", &label(state))]);
            gauge.set(count as f64);
        }
        let states = entries.iter().map(|(name, entry)| ResourceState {
            name: name.to_string(),
            version: entry.xds_version.clone(),
            state: entry.state.into(),
            reason: entry.reason.clone(),
        });
        let states: Vec<_> = states.collect();
        if *self.states.borrow() != states {
            self.states.send_replace(states);
        }
    }
}

fn label(state: State) -> String {
    state.as_str_name().to_ascii_lowercase()
}
