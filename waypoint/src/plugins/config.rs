// SPDX-License-Identifier: Apache-2.0
//! The settings for fetching and running plugins. Every build reads them.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use proto::waypoint as wire;

/// The `WASM_*` variables.
#[derive(Debug, Clone)]
pub struct PluginsConfig {
    /// The proxy's own and the root namespace. All others are foreign.
    pub trusted_namespaces: [String; 2],
    /// For each namespace.
    pub max_plugins: usize,
    /// Counted from the start of the process.
    pub ready_timeout: Duration,
    /// The waypoint program, which runs the trial compilations.
    pub compiler_program: PathBuf,
    pub max_compile_memory_bytes: usize,
    pub compile_time: Duration,
    pub host_variables: HostVariables,
    pub module_source: ModuleSource,
    pub insecure_registries: Vec<String>,
    pub proxies: http_client::Proxies,
    pub request_timeout: Duration,
    pub request_attempts: u32,
    pub fetch_timeout: Duration,
    pub max_module_bytes: usize,
    pub max_cache_bytes: usize,
    pub module_expiry: Duration,
    pub purge_interval: Duration,
    pub max_memory_bytes: usize,
    pub max_namespace_memory_bytes: usize,
    pub max_foreign_memory_bytes: usize,
    pub max_namespace_cpu_percent: u32,
    pub max_buffer_bytes: usize,
    pub max_shared_bytes: usize,
    pub max_callouts: usize,
    pub max_metrics: usize,
    pub callback_time: Duration,
    pub start_time: Duration,
}

/// Who fetches the modules that are not files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModuleSource {
    ControlPlane,
    Proxy,
}

impl std::str::FromStr for ModuleSource {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "control-plane" => Ok(Self::ControlPlane),
            "proxy" => Ok(Self::Proxy),
            _ => Err("must be control-plane or proxy"),
        }
    }
}

/// The control plane, as the source of modules.
#[derive(Debug, Clone)]
pub struct ModuleServer {
    pub plane: identity::ControlPlane,
    /// The id of the proxy's xDS node.
    pub node_id: String,
}

impl PluginsConfig {
    pub(super) fn is_foreign(&self, plugin: &wire::Plugin) -> bool {
        !self.trusted_namespaces.contains(&plugin.namespace)
    }

    /// Whether a starting proxy waits for the plugin to load.
    pub(super) fn delays_readiness(&self, plugin: &wire::Plugin) -> bool {
        !self.is_foreign(plugin) && plugin.fail_strategy() != wire::FailStrategy::FailOpen
    }
}

/// The variables of this process that a plugin may read, each with its value if it is set.
#[derive(Clone)]
pub struct HostVariables(pub BTreeMap<String, Option<String>>);

impl fmt::Debug for HostVariables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}
