// SPDX-License-Identifier: Apache-2.0
//! The engine, compiled modules and plugins.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use aws_lc_rs::digest::{SHA256, digest};
use ops::metrics::Metrics;
use parking_lot::Mutex;
use wasmtime::{InstancePre, Linker};

use crate::budget::{MemoryBudget, Reservation};
use crate::cpu_limit::Epoch;
use crate::engine::engine;
use crate::error::{LoadError, detail};
use crate::imports;
use crate::limits::Limits;
use crate::metrics::{self, PluginMetrics};
use crate::shared::Tenant;
use crate::state::{PluginConfig, PluginState, State};
use crate::trial::TrialCompiler;

/// Compiles modules and creates plugins. Clones share everything.
#[derive(Clone)]
pub struct Runtime(Arc<Inner>);

struct Inner {
    linker: Linker<State>,
    limits: Limits,
    registry: Metrics,
    epoch: Mutex<Weak<Epoch>>,
    modules: WeakMap<Vec<u8>, ModuleSlot>,
    tenants: WeakMap<String, Tenant>,
    metrics: WeakMap<String, PluginMetrics>,
}

/// Filled by the first of the callers that compile the same bytes. The others wait for it.
type ModuleSlot = std::sync::OnceLock<Result<InstancePre<State>, LoadError>>;

/// A compiled module, with a supported ABI and known imports.
#[derive(Clone)]
pub struct Module {
    linked: InstancePre<State>,
    _slot: Arc<ModuleSlot>,
}

/// A module with its settings, from which [`Vm`](crate::Vm)s are started.
#[derive(Clone)]
pub struct Plugin {
    runtime: Runtime,
    module: Module,
    pub(crate) state: Arc<PluginState>,
}

impl Runtime {
    /// Creates a runtime. It has no thread until a VM starts.
    pub fn new(limits: Limits, registry: &Metrics) -> Result<Self, LoadError> {
        let linker = engine(&limits).and_then(|engine| imports::linker(&engine));
        let linker = linker.map_err(|error| LoadError::Runtime(describe(&error)))?;
        metrics::describe(registry);
        Ok(Self(Arc::new(Inner {
            linker,
            limits,
            registry: registry.clone(),
            epoch: Mutex::default(),
            modules: WeakMap::default(),
            tenants: WeakMap::default(),
            metrics: WeakMap::default(),
        })))
    }

    /// Compiles a trusted module, unless one with the same bytes is in use. This blocks, for seconds if it is large.
    pub fn compile(&self, bytes: &[u8]) -> Result<Module, LoadError> {
        self.compile_into(self.slot(bytes), bytes)
    }

    /// Like [`Self::compile`], but refuses a module that exceeds the limits of a trial compilation.
    pub fn compile_untrusted(
        &self,
        bytes: &[u8],
        trial: &TrialCompiler,
    ) -> Result<Module, LoadError> {
        // A refusal is not stored in the slot, because another caller may have higher limits.
        let slot = self.slot(bytes);
        if slot.get().is_none() {
            trial.check(bytes)?;
        }
        self.compile_into(slot, bytes)
    }

    fn slot(&self, bytes: &[u8]) -> Arc<ModuleSlot> {
        let key = digest(&SHA256, bytes).as_ref().to_vec();
        self.0.modules.get_or_create(key, ModuleSlot::new)
    }

    fn compile_into(&self, slot: Arc<ModuleSlot>, bytes: &[u8]) -> Result<Module, LoadError> {
        let linked = slot.get_or_init(|| self.compile_and_link(bytes)).clone()?;
        Ok(Module {
            linked,
            _slot: slot,
        })
    }

    fn compile_and_link(&self, bytes: &[u8]) -> Result<InstancePre<State>, LoadError> {
        if !bytes.starts_with(b"\0asm") {
            let cause = r"it does not start with \0asm";
            return Err(LoadError::InvalidModule(cause.to_owned()));
        }
        let module = wasmtime::Module::from_binary(self.0.linker.engine(), bytes);
        let module = module.map_err(|error| LoadError::InvalidModule(describe(&error)))?;
        let exports = module.exports();
        let versions =
            exports.filter_map(|export| export.name().strip_prefix("proxy_abi_version_"));
        let versions: Vec<_> = versions.collect();
        if !versions
            .iter()
            .any(|name| matches!(*name, "0_1_0" | "0_2_0" | "0_2_1"))
        {
            return Err(match versions.first() {
                Some(version) => LoadError::UnsupportedAbi(detail(version).replace('_', ".")),
                None => LoadError::MissingExport("proxy_abi_version_0_2_1"),
            });
        }
        let linked = self.0.linker.instantiate_pre(&module);
        linked.map_err(|error| LoadError::Import(describe(&error)))
    }

    /// Creates a plugin. It takes over the metrics of a live plugin with the same name, and shares the data and queues
    /// of the tenant's live plugins.
    pub fn plugin(&self, module: Module, config: PluginConfig) -> Plugin {
        self.new_plugin(module, config, Reservation::default())
    }

    /// Like [`Self::plugin`], but its machine code and its VMs count against `budget`.
    pub fn plugin_within(
        &self,
        module: Module,
        config: PluginConfig,
        budget: MemoryBudget,
    ) -> Result<Plugin, LoadError> {
        let image = module.linked.module().image_range();
        let mut code = Reservation::new(budget);
        code.grow(image.end.addr() - image.start.addr())?;
        Ok(self.new_plugin(module, config, code))
    }

    fn new_plugin(&self, module: Module, config: PluginConfig, code: Reservation) -> Plugin {
        let Inner {
            limits,
            registry,
            tenants,
            metrics,
            ..
        } = &*self.0;
        let new_metrics = || PluginMetrics::new(registry.clone(), &config.name, limits.metrics);
        let state = PluginState {
            limits: *limits,
            tenant: tenants.get_or_create(config.tenant.clone(), Tenant::default),
            metrics: metrics.get_or_create(config.name.clone(), new_metrics),
            config,
            code,
        };
        Plugin {
            runtime: self.clone(),
            module,
            state: Arc::new(state),
        }
    }
}

impl Plugin {
    pub fn name(&self) -> &str {
        &self.state.config.name
    }

    pub fn limits(&self) -> &Limits {
        &self.state.limits
    }

    /// An empty reservation in its budget, for what the proxy holds on its behalf.
    pub fn reservation(&self) -> Reservation {
        self.state.code.sibling()
    }

    pub(crate) fn module(&self) -> &InstancePre<State> {
        &self.module.linked
    }

    /// The engine's epoch, which advances while any VM holds it.
    pub(crate) fn epoch(&self) -> Result<Arc<Epoch>, LoadError> {
        let mut current = self.runtime.0.epoch.lock();
        if let Some(epoch) = current.upgrade() {
            return Ok(epoch);
        }
        let epoch = Epoch::start(self.runtime.0.linker.engine().clone());
        let epoch = epoch.map_err(|error| LoadError::Runtime(error.to_string()))?;
        *current = Arc::downgrade(&epoch);
        Ok(epoch)
    }
}

impl std::fmt::Debug for Runtime {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Runtime").field(&self.0.limits).finish()
    }
}

impl std::fmt::Debug for Module {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Module").finish_non_exhaustive()
    }
}

impl std::fmt::Debug for Plugin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Plugin").field(&self.name()).finish()
    }
}

fn describe(error: &wasmtime::Error) -> String {
    detail(&format!("{error:#}"))
}

/// Shares each value for as long as something else holds it.
struct WeakMap<K, V>(Mutex<HashMap<K, Weak<V>>>);

impl<K, V> Default for WeakMap<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash, V> WeakMap<K, V> {
    fn get_or_create(&self, key: K, create: impl FnOnce() -> V) -> Arc<V> {
        let mut map = self.0.lock();
        map.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let value = Arc::new(create());
            map.retain(|_, value| value.strong_count() > 0);
            map.insert(key, Arc::downgrade(&value));
            value
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_module_is_shared_while_it_is_in_use() {
        let runtime = Runtime::new(Limits::default(), &Metrics::default()).unwrap();
        let compile = |pages: u32| {
            let text =
                format!(r#"(module (memory {pages}) (func (export "proxy_abi_version_0_2_1")))"#);
            runtime.compile(&wat::parse_str(text).unwrap()).unwrap()
        };
        let same =
            |a: &Module, b: &Module| wasmtime::Module::same(a.linked.module(), b.linked.module());
        let first = compile(1);
        assert!(same(&first, &compile(1)));
        assert!(!same(&first, &compile(2)));
        drop(first);
        let _third = compile(3);
        assert_eq!(runtime.0.modules.0.lock().len(), 1);
    }
}
