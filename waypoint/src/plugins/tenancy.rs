// SPDX-License-Identifier: Apache-2.0
//! Keeps the plugins of different namespaces from delaying or displacing each other.
//!
//! Each namespace has its own slots for loading, and its own memory budget. Foreign namespaces also share a total of
//! each, which is at least twice a namespace's share by default. The proxy's own and the root namespace are outside that
//! total, and have neither a memory budget nor a share of the CPU: they control the proxy's pod anyway.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use l7_proxy::plugin::CpuShare;
use parking_lot::Mutex;
use proto::waypoint as wire;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use wasm::MemoryBudget;

use super::config::PluginsConfig;

/// Bound the memory of modules that are being fetched, or wait for the compiler.
const LOADS_PER_TRUSTED_NAMESPACE: usize = 4;
const LOADS_PER_FOREIGN_NAMESPACE: usize = 2;
const FOREIGN_LOADS: usize = 16;

/// A namespace compiles and starts one plugin at a time.
const FOREIGN_COMPILATIONS: usize = 2;

/// The slots and budgets of all namespaces.
pub(super) struct Tenants {
    config: PluginsConfig,
    foreign_loads: Arc<Semaphore>,
    foreign_compilations: Arc<Semaphore>,
    foreign_memory: MemoryBudget,
    queues: Mutex<HashMap<QueueKey, Weak<LoadQueue>>>,
    budgets: Mutex<HashMap<String, MemoryBudget>>,
    cpu_shares: Mutex<HashMap<String, Arc<CpuShare>>>,
}

#[derive(PartialEq, Eq, Hash)]
struct QueueKey {
    namespace: String,
    /// The plugins that readiness waits for do not queue behind the others of their namespace.
    delays_readiness: bool,
}

/// The slots for which the plugins of one namespace wait.
pub(super) struct LoadQueue {
    loads: Slots,
    compilations: Slots,
}

struct Slots {
    own: Arc<Semaphore>,
    /// The total of all foreign namespaces.
    shared: Option<Arc<Semaphore>>,
}

/// A slot, until it is dropped.
pub(super) struct Permit {
    _permits: Vec<OwnedSemaphorePermit>,
    /// A compilation outlives a cancelled load, and the next load must find the same queue.
    _queue: Arc<LoadQueue>,
}

impl Tenants {
    pub(super) fn new(config: &PluginsConfig) -> Self {
        let name = "the plugins of all foreign namespaces (WASM_MAX_FOREIGN_MEMORY_BYTES)";
        Self {
            config: config.clone(),
            foreign_loads: Arc::new(Semaphore::new(FOREIGN_LOADS)),
            foreign_compilations: Arc::new(Semaphore::new(FOREIGN_COMPILATIONS)),
            foreign_memory: MemoryBudget::new(name, config.max_foreign_memory_bytes, None),
            queues: Mutex::default(),
            budgets: Mutex::default(),
            cpu_shares: Mutex::default(),
        }
    }

    pub(super) fn queue(&self, plugin: &wire::Plugin) -> Arc<LoadQueue> {
        let key = QueueKey {
            namespace: plugin.namespace.clone(),
            delays_readiness: self.config.delays_readiness(plugin),
        };
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(&key).and_then(Weak::upgrade) {
            return queue;
        }

        let queue = Arc::new(if self.config.is_foreign(plugin) {
            LoadQueue {
                loads: Slots::new(LOADS_PER_FOREIGN_NAMESPACE, Some(&self.foreign_loads)),
                compilations: Slots::new(1, Some(&self.foreign_compilations)),
            }
        } else {
            LoadQueue {
                loads: Slots::new(LOADS_PER_TRUSTED_NAMESPACE, None),
                compilations: Slots::new(1, None),
            }
        });
        queues.retain(|_, queue| queue.strong_count() > 0);
        queues.insert(key, Arc::downgrade(&queue));
        queue
    }

    /// The share of the plugin's namespace, if that is foreign.
    pub(super) fn cpu_share(&self, plugin: &wire::Plugin, workers: usize) -> Option<Arc<CpuShare>> {
        if !self.config.is_foreign(plugin) {
            return None;
        }

        let mut shares = self.cpu_shares.lock();
        shares.retain(|_, share| Arc::strong_count(share) > 1);
        let share = shares
            .entry(plugin.namespace.clone())
            .or_insert_with_key(|namespace| {
                Arc::new(CpuShare::new(
                    namespace,
                    self.config.max_namespace_cpu_percent,
                    workers,
                ))
            });
        Some(Arc::clone(share))
    }

    /// The budget of the plugin's namespace, if that is foreign.
    pub(super) fn memory_budget(&self, plugin: &wire::Plugin) -> Option<MemoryBudget> {
        if !self.config.is_foreign(plugin) {
            return None;
        }

        let mut budgets = self.budgets.lock();
        budgets.retain(|_, budget| !budget.is_unused());
        let budget = budgets.entry(plugin.namespace.clone());
        let budget = budget.or_insert_with_key(|namespace| {
            let name =
                format!("the plugins of namespace {namespace} (WASM_MAX_NAMESPACE_MEMORY_BYTES)");
            let limit = self.config.max_namespace_memory_bytes;
            MemoryBudget::new(&name, limit, Some(self.foreign_memory.clone()))
        });
        Some(budget.clone())
    }
}

impl LoadQueue {
    /// Waits for a slot to fetch a module and keep it until it is compiled.
    pub(super) async fn load_permit(self: &Arc<Self>) -> Permit {
        self.acquire(&self.loads).await
    }

    /// Waits for a slot to compile a module and start its VMs.
    pub(super) async fn compile_permit(self: &Arc<Self>) -> Permit {
        self.acquire(&self.compilations).await
    }

    /// Takes the namespace's own slot first, so that namespaces take turns at the shared ones.
    async fn acquire(self: &Arc<Self>, slots: &Slots) -> Permit {
        let mut permits = Vec::new();
        permits.extend(Arc::clone(&slots.own).acquire_owned().await);
        if let Some(shared) = &slots.shared {
            permits.extend(Arc::clone(shared).acquire_owned().await);
        }
        Permit {
            _permits: permits,
            _queue: Arc::clone(self),
        }
    }
}

impl Slots {
    fn new(count: usize, shared: Option<&Arc<Semaphore>>) -> Self {
        Self {
            own: Arc::new(Semaphore::new(count)),
            shared: shared.cloned(),
        }
    }
}
