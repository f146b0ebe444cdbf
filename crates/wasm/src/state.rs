// SPDX-License-Identifier: Apache-2.0
//! What host functions work on: the state of one VM, and what the VMs of a plugin share.

use std::sync::Arc;

use bytes::Bytes;
use wasmtime::{ResourceLimiter, TypedFunc};

use crate::abi::{ROOT_CONTEXT, Status};
use crate::budget::Reservation;
use crate::callouts::Callouts;
use crate::cpu_limit::{CpuLimit, Epoch};
use crate::error::TrapCause;
use crate::host::{Host, Pair};
use crate::limits::Limits;
use crate::log::Log;
use crate::memory::{self, MapError};
use crate::metrics::PluginMetrics;
use crate::shared::{Consumer, Tenant};

/// What a VM counts against its budget before it has any memory. It bounds the number of VMs.
pub(crate) const VM_OVERHEAD_BYTES: usize = 256 << 10;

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
    /// The machine code's part of the plugin's budget.
    pub(crate) code: Reservation,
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
    /// The part of the plugin's budget that the VM's memory and tables take.
    pub(crate) reservation: Reservation,
    /// The size of all its memories, and of the heap for exceptions.
    memory_bytes: usize,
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
            reservation: plugin.code.sibling(),
            memory_bytes: 0,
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

    /// Charges growth to the budget, or records why that is denied.
    fn reserve(&mut self, bytes: usize) -> bool {
        let grown = self.reservation.grow(bytes);
        grown
            .map_err(|error| self.denied_growth = Some(TrapCause::Budget(error)))
            .is_ok()
    }
}

// wasmtime asks before it checks the module's own maximum, and growth that it then refuses must not be charged.
impl ResourceLimiter for State {
    fn memory_growing(
        &mut self,
        current: usize,
        desired: usize,
        maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        let limit = self.plugin.limits.memory_bytes;
        let total = self.memory_bytes.saturating_add(desired - current);
        if total > limit {
            self.denied_growth = Some(TrapCause::MemoryLimit(limit));
            return Ok(false);
        }

        let is_granted =
            maximum.is_none_or(|maximum| desired <= maximum) && self.reserve(desired - current);
        if is_granted {
            self.memory_bytes = total;
        }
        Ok(is_granted)
    }

    fn table_growing(
        &mut self,
        current: usize,
        desired: usize,
        maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        let limit = self.plugin.limits.table_elements;
        if desired > limit {
            self.denied_growth = Some(TrapCause::TableLimit(limit));
            return Ok(false);
        }
        let bytes = (desired - current) * size_of::<usize>();
        Ok(maximum.is_none_or(|maximum| desired <= maximum) && self.reserve(bytes))
    }

    fn tables(&self) -> usize {
        4
    }

    fn memories(&self) -> usize {
        4
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.plugin.tenant.queues.lock().unregister(&self.consumer);
    }
}
