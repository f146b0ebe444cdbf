// SPDX-License-Identifier: Apache-2.0
//! Loads one version of a plugin: resolves its variables, fetches and compiles its module, and starts a VM for each worker.
//!
//! Compiling and starting run on a thread of their own, once the plugin's namespace has a slot for them.

use std::sync::{Arc, OnceLock};

use http_client::Connector;
use l7_proxy::plugin::{PluginHealth, PluginState, RunningPlugin};
use l7_proxy::proxy::Proxy;
use ops::metrics::Metrics;
use ops::task;
use proto::waypoint as wire;
use tokio::sync::oneshot;
use wasm::LoadError;
use wasm_fetch::{FetchError, Fetcher, Module, Source};

use super::config::{ModuleServer, PluginsConfig};
use super::outcome::{Failure, RunningDump};
use super::served;
use super::tenancy::Tenants;

const CACHE_BYTES: (&str, &str) = (
    "culvert_wasm_cache_bytes",
    "Size of the downloaded Wasm modules in the cache",
);

pub(super) struct Loader {
    proxy: Arc<Proxy>,
    config: PluginsConfig,
    control_plane: Option<ModuleServer>,
    metrics: Metrics,
    tenants: Tenants,
    fetcher: OnceLock<Arc<Fetcher>>,
    runtime: OnceLock<Result<wasm::Runtime, LoadError>>,
}

/// A version that runs.
#[derive(Clone)]
pub(super) struct Version {
    plugin: RunningPlugin,
    generation: i64,
    inputs: Arc<Inputs>,
}

/// All that determines how a plugin's VMs behave.
#[derive(PartialEq, Eq)]
struct Inputs {
    sha256: String,
    root_id: String,
    configuration: String,
    environment: Vec<(String, String)>,
    plugin_type: wire::PluginType,
}

impl Version {
    pub(super) fn state(&self) -> PluginState {
        PluginState::Running(self.plugin.clone())
    }

    pub(super) async fn next_health(&self, known: &PluginHealth) -> PluginHealth {
        self.plugin.next_health(known).await
    }

    pub(super) fn dump(&self) -> RunningDump {
        let status = self.plugin.status();
        RunningDump {
            generation: self.generation,
            sha256: self.inputs.sha256.clone(),
            failed_vms: status.failed_vms,
            restarts: status.restarts,
            last_failure: status.last_failure,
        }
    }
}

impl Loader {
    pub(super) fn new(
        proxy: &Arc<Proxy>,
        config: &PluginsConfig,
        control_plane: Option<ModuleServer>,
        metrics: &Metrics,
    ) -> Self {
        Self {
            proxy: Arc::clone(proxy),
            config: config.clone(),
            control_plane,
            metrics: metrics.clone(),
            tenants: Tenants::new(config),
            fetcher: OnceLock::new(),
            runtime: OnceLock::new(),
        }
    }

    /// Keeps the VMs of `running` if they would start the same way. Cancel safe.
    pub(super) async fn load(
        &self,
        name: &str,
        plugin: &wire::Plugin,
        running: Option<&Version>,
    ) -> Result<Version, Failure> {
        if !plugin.credentials_error.is_empty() {
            return Err(Failure::new("invalid", plugin.credentials_error.clone()));
        }
        let environment = self.environment(&plugin.environment)?;
        if let Some(served) = &plugin.served {
            wait_for_digest(served).await?;
        }
        let inputs_with = |sha256: &str| Inputs {
            sha256: sha256.to_owned(),
            root_id: plugin.root_id.clone(),
            configuration: plugin.configuration.clone(),
            environment: environment.clone(),
            plugin_type: plugin.r#type(),
        };

        // With the digest, no module is needed to tell that nothing has changed.
        if let Some((served, running)) = plugin.served.as_ref().zip(running)
            && *running.inputs == inputs_with(&served.source_sha256)
        {
            return Ok(Version {
                generation: plugin.generation,
                ..running.clone()
            });
        }

        let _permit = self.tenants.queue(plugin).load_permit().await;
        let module = self.fetch(name, plugin).await?;
        let inputs = Arc::new(inputs_with(&module.sha256));
        let vms = match running.filter(|running| running.inputs == inputs) {
            Some(running) => running.plugin.clone(),
            None => {
                let config = wasm::PluginConfig {
                    name: name.to_owned(),
                    tenant: plugin.namespace.clone(),
                    root_id: inputs.root_id.clone(),
                    configuration: inputs.configuration.clone().into(),
                    environment: inputs.environment.clone(),
                };
                self.start(plugin, module, config).await?
            }
        };
        Ok(Version {
            plugin: vms,
            generation: plugin.generation,
            inputs,
        })
    }

    /// The values of the node's metadata are always allowed. An allowed variable that the proxy lacks stays unset, as in Envoy.
    fn environment(
        &self,
        variables: &[wire::PluginVariable],
    ) -> Result<Vec<(String, String)>, Failure> {
        let mut environment = Vec::new();
        for variable in variables {
            let name = &variable.name;
            let value = if variable.from_host {
                let allowed = self.config.host_variables.0.get(name).cloned();
                let public = || {
                    let key = attributes::node_metadata_key(name)?;
                    Some(
                        self.proxy.local.node_metadata()[key]
                            .as_str()
                            .map(str::to_owned),
                    )
                };
                allowed.or_else(public).ok_or_else(|| {
                    let reason = format!(
                        "vmConfig.env: the host variable {name:?} is not allowed by the proxy's WASM_ALLOWED_HOST_ENV"
                    );
                    Failure::new("invalid", reason)
                })?
            } else {
                Some(variable.value.clone())
            };
            environment.extend(value.map(|value| (name.clone(), value)));
        }
        Ok(environment)
    }

    async fn fetch(&self, name: &str, plugin: &wire::Plugin) -> Result<Module, Failure> {
        let fetcher = self.fetcher.get_or_init(|| self.new_fetcher());
        let module = match plugin.served.as_ref().zip(self.control_plane.as_ref()) {
            None => fetcher.fetch(&Source::of(plugin)).await,
            Some((module, server)) => {
                let request = wire::ModuleRequest {
                    node_id: server.node_id.clone(),
                    gateway: self.proxy.local.gateway.clone(),
                    plugin: name.to_owned(),
                    content_sha256: module.content_sha256.clone(),
                };
                let download = |limit| served::download(&server.plane, request, limit);
                fetcher.served(module, download).await
            }
        };
        module.map_err(|error| Failure {
            is_retried: !matches!(error, FetchError::InvalidUrl(_)),
            ..fetch_failure(&error)
        })
    }

    fn new_fetcher(&self) -> Arc<Fetcher> {
        let (proxy, config) = (Arc::clone(&self.proxy), &self.config);
        let guard = move |ip| {
            let state = proxy.state.read();
            let verdict = proxy.dial_guard.check(ip, &proxy.local, &state.mesh);
            verdict.err().map(|reason| reason.to_string())
        };
        let fetcher = Arc::new(Fetcher::new(wasm_fetch::Config {
            connector: Connector {
                guard: Box::new(guard),
                proxies: config.proxies.clone(),
                roots: Some(l7_proxy::system_roots()),
                insecure_hosts: config.insecure_registries.clone(),
                ..Connector::direct(config.request_timeout)
            },
            attempts: config.request_attempts,
            deadline: config.fetch_timeout,
            max_module_bytes: config.max_module_bytes,
            max_cache_bytes: config.max_cache_bytes,
        }));
        self.metrics.describe(CACHE_BYTES.0, CACHE_BYTES.1);
        let gauge = self.metrics.gauge(CACHE_BYTES.0, &[]);
        let (measured, purged) = (Arc::clone(&fetcher), Arc::clone(&fetcher));
        self.metrics
            .before_scrape(move || gauge.set(measured.cached_bytes() as f64));
        let (interval, expiry) = (config.purge_interval, config.module_expiry);
        task::spawn("module expiry", async move {
            loop {
                tokio::time::sleep(interval).await;
                purged.purge(expiry);
            }
        });
        fetcher
    }

    async fn start(
        &self,
        plugin: &wire::Plugin,
        module: Module,
        config: wasm::PluginConfig,
    ) -> Result<RunningPlugin, Failure> {
        let not_started = |reason| Failure::new("start_failed", reason);
        let new_runtime = || wasm::Runtime::new(limits(&self.config), &self.metrics);
        let runtime = self.runtime.get_or_init(new_runtime).clone();
        let runtime = runtime.map_err(|error| start_failure(&error))?;
        let (memory_bytes, memory_setting) = if self.config.is_foreign(plugin) {
            (
                self.config.max_namespace_memory_bytes,
                "WASM_MAX_NAMESPACE_MEMORY_BYTES",
            )
        } else {
            (
                self.config.max_compile_memory_bytes,
                "WASM_MAX_COMPILE_MEMORY_BYTES",
            )
        };
        let trial = wasm::TrialCompiler {
            program: self.config.compiler_program.clone(),
            memory_bytes,
            cpu_time: self.config.compile_time,
        };
        let budget = self.tenants.memory_budget(plugin);
        let share = self.tenants.cpu_share(plugin, self.proxy.workers.count());
        let proxy = Arc::clone(&self.proxy);

        // The thread holds the permit, even after its load is cancelled.
        let permit = self.tenants.queue(plugin).compile_permit().await;
        let (result_tx, result_rx) = oneshot::channel();
        let work = move || {
            let compiled = runtime.compile_untrusted(&module.bytes, &trial);
            let compiled = compiled.map_err(|error| compile_failure(&error, memory_setting));
            if !result_tx.is_closed() {
                let _ = result_tx.send(compiled.and_then(|module| {
                    let plugin = match budget {
                        Some(budget) => runtime.plugin_within(module, config, budget),
                        None => Ok(runtime.plugin(module, config)),
                    };
                    let started = plugin
                        .and_then(|plugin| RunningPlugin::start(&proxy, plugin, share.as_ref()));
                    started.map_err(|error| start_failure(&error))
                }));
            }
            drop(permit);
        };

        std::thread::Builder::new()
            .name("wasm-load".into())
            .stack_size(wasm::COMPILER_STACK_BYTES)
            .spawn(work)
            .map_err(|error| Failure {
                is_retried: true,
                ..not_started(format!("cannot start a thread: {error}"))
            })?;
        let panicked = |_| Err(not_started("the load thread panicked".into()));
        result_rx.await.unwrap_or_else(panicked)
    }
}

/// The control plane sends a new version of the plugin after each attempt that changes anything, which cancels this.
async fn wait_for_digest(served: &wire::ServedModule) -> Result<(), Failure> {
    if !served.error.is_empty() {
        return Err(fetch_failure(&served.error));
    }
    if served.content_sha256.is_empty() {
        std::future::pending::<()>().await;
    }
    Ok(())
}

fn fetch_failure(error: &impl std::fmt::Display) -> Failure {
    Failure::new("fetch_failed", format!("cannot fetch the module: {error}"))
}

fn compile_failure(error: &LoadError, memory_setting: &str) -> Failure {
    let over_limit = |setting| Failure::new("limit", format!("{error} ({setting})"));
    match error {
        LoadError::CompileMemoryLimit { .. } => over_limit(memory_setting),
        LoadError::CompileCpuLimit(_) => over_limit("WASM_COMPILE_CPU_TIME"),
        _ => Failure {
            is_retried: matches!(error, LoadError::CompilerProcess(_)),
            ..Failure::new("compile_failed", error.to_string())
        },
    }
}

fn start_failure(error: &LoadError) -> Failure {
    if error.is_over_budget() {
        return Failure {
            is_retried: true,
            ..Failure::new("limit", error.to_string())
        };
    }
    Failure::new("start_failed", error.to_string())
}

fn limits(config: &PluginsConfig) -> wasm::Limits {
    wasm::Limits {
        memory_bytes: config.max_memory_bytes,
        buffer_bytes: config.max_buffer_bytes,
        shared_data_bytes: config.max_shared_bytes,
        queue_bytes: config.max_shared_bytes,
        callouts: config.max_callouts,
        metrics: config.max_metrics,
        callback_time: config.callback_time,
        start_time: config.start_time,
        ..wasm::Limits::default()
    }
}
