// SPDX-License-Identifier: Apache-2.0
//! What host functions work on: the state of one VM, and what the VMs of a plugin share.

use std::sync::Arc;

use bytes::Bytes;
use wasmtime::{ResourceLimiter, TypedFunc};

use crate::abi::{ROOT_CONTEXT, Status};
use crate::callouts::Callouts;
use crate::cpu_limit::{CpuLimit, Epoch};
use crate::error::TrapCause;
use crate::host::{Host, Pair};
use crate::limits::Limits;
use crate::log::Log;
use crate::memory::{self, MapError};
use crate::metrics::PluginMetrics;
use crate::shared::{Consumer, Tenant};

/// A plugin's settings. The configuration and the environment may hold secrets, so there is no `Debug`.
#[derive(Clone, Default)]
pub struct PluginConfig {
    /// Names the plugin in logs and metrics, and is the property `plugin_name`.
    pub name: String,
    /// Plugins with the same tenant share their data and queues.
    pub tenant: String,
    /// Selects one of the module's plugins: the property `plugin_root_id`.
    pub root_id: String,
    /// What `proxy_on_configure` reads.
    pub configuration: Bytes,
    /// The guest's whole environment.
    pub environment: Vec<(String, String)>,
}

/// What the VMs of one version of a plugin share.
pub(crate) struct PluginState {
    pub(crate) config: PluginConfig,
    pub(crate) limits: Limits,
    pub(crate) tenant: Arc<Tenant>,
    pub(crate) metrics: Arc<PluginMetrics>,
}

/// The life cycle of the root context.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Root {
    Running,
    AwaitingDone,
    Done,
    Deleted,
}

/// The data of a VM's store.
pub(crate) struct State {
    pub(crate) host: Box<dyn Host>,
    pub(crate) plugin: Arc<PluginState>,
    pub(crate) memory: Option<wasmtime::Memory>,
    /// Taken while it runs, so that it cannot be re-entered.
    pub(crate) allocator: Option<Box<TypedFunc<u32, u32>>>,
    /// The effective context.
    pub(crate) context: u32,
    pub(crate) root: Root,
    pub(crate) cpu: CpuLimit,
    /// The limit that denied growth in the running callback. It explains a trap that follows.
    pub(crate) denied_growth: Option<TrapCause>,
    pub(crate) log: Log,
    pub(crate) callouts: Callouts,
    pub(crate) consumer: Arc<Consumer>,
    /// Holds a host function's result while the guest allocates memory for it.
    pub(crate) scratch: Vec<u8>,
}

impl State {
    pub(crate) fn new(plugin: Arc<PluginState>, host: Box<dyn Host>, epoch: Arc<Epoch>) -> Self {
        Self {
            memory: None,
            allocator: None,
            context: ROOT_CONTEXT,
            root: Root::Running,
            cpu: CpuLimit::new(epoch, plugin.limits.start_time),
            denied_growth: None,
            log: Log::new(plugin.metrics.refusals(), &plugin.limits),
            callouts: Callouts::default(),
            consumer: Arc::new(Consumer(host.queue_waker())),
            scratch: Vec::new(),
            host,
            plugin,
        }
    }

    /// Decodes and validates a map for the host function `call`.
    pub(crate) fn decode_headers<'a>(
        &mut self,
        bytes: &'a [u8],
        call: &'static str,
    ) -> Result<Vec<Pair<'a>>, Status> {
        match memory::decode_map(bytes, &self.plugin.limits) {
            Ok(pairs) if pairs.iter().copied().all(memory::is_valid_header) => Ok(pairs),
            Ok(_) => Err(self.refuse_map(MapError::InvalidHeader, call)),
            Err(error) => Err(self.refuse_map(error, call)),
        }
    }

    pub(crate) fn refuse_map(&mut self, error: MapError, call: &'static str) -> Status {
        let reason = match error {
            MapError::Malformed => "malformed_map",
            MapError::InvalidHeader => "invalid_header",
            MapError::TooLarge => "header_limit",
        };
        self.log.refusal(reason, call);
        Status::BadArgument
    }

    pub(crate) fn check_buffer_size(
        &mut self,
        size: usize,
        call: &'static str,
    ) -> Result<(), Status> {
        if size > self.plugin.limits.buffer_bytes.saturating_mul(2) {
            self.log.refusal("buffer_limit", call);
            return Err(Status::BadArgument);
        }
        Ok(())
    }

    fn allow_growth(
        &mut self,
        desired: usize,
        limit: usize,
        cause: fn(usize) -> TrapCause,
    ) -> bool {
        if desired > limit {
            self.denied_growth = Some(cause(limit));
        }
        desired <= limit
    }
}

impl ResourceLimiter for State {
    fn memory_growing(
        &mut self,
        _: usize,
        desired: usize,
        _: Option<usize>,
    ) -> wasmtime::Result<bool> {
        let limit = self.plugin.limits.memory_bytes;
        Ok(self.allow_growth(desired, limit, TrapCause::MemoryLimit))
    }

    fn table_growing(
        &mut self,
        _: usize,
        desired: usize,
        _: Option<usize>,
    ) -> wasmtime::Result<bool> {
        let limit = self.plugin.limits.table_elements;
        Ok(self.allow_growth(desired, limit, TrapCause::TableLimit))
    }

    fn tables(&self) -> usize {
        4
    }

    fn memories(&self) -> usize {
        1
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.plugin.tenant.queues.lock().unregister(&self.consumer);
    }
}
