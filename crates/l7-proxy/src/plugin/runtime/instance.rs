// SPDX-License-Identifier: Apache-2.0
//! One VM of a plugin, and the contexts of the streams that use it.

use std::sync::Arc;
use std::time::Duration;

use l7_rules::plugin::PluginKind;
use parking_lot::Mutex;
use tokio::sync::{SetOnce, watch};
use tokio::time::Instant;
use wasm::{Action, Peer, StreamType, Trap, TrapCause, Vm};

use super::cpu_share::{Work, WorkerShare};
use super::exchange::{Direction, SharedExchange, Stage};
use super::host::ProxyHost;
use crate::failure::PluginFault;

pub(super) struct Instance {
    /// Only its worker locks it. `None` after a trap.
    vm: Mutex<Option<Box<Vm<ProxyHost>>>>,
    pub(super) trap: SetOnce<Trap>,
    /// `None` for a plugin whose namespace controls the proxy.
    pub(super) share: Option<WorkerShare>,
    /// For each [`StreamType`], whether the guest has a callback for its data or trailers.
    reads_data: [bool; 4],
    pub(super) buffer_limit: usize,
    /// How long the guest may hold a stream that only it can resume.
    pub(super) pause_timeout: Duration,
}

/// The VM of a plugin on one worker.
#[derive(Clone)]
pub(super) enum VmState {
    Ready(Arc<Instance>),
    Starting,
    /// Why the VM failed. It starts again after a delay.
    BackingOff(Arc<str>),
}

/// Keeps one version of a plugin running on one worker.
pub(super) type VmHandle = Arc<watch::Receiver<VmState>>;

impl Instance {
    pub(super) fn new(
        vm: Vm<ProxyHost>,
        limits: &wasm::Limits,
        share: Option<WorkerShare>,
    ) -> Arc<Self> {
        use wasm::MapType::{RequestTrailers, ResponseTrailers};
        Arc::new(Self {
            reads_data: [
                vm.handles_data(StreamType::Request) || vm.handles_headers(RequestTrailers),
                vm.handles_data(StreamType::Response) || vm.handles_headers(ResponseTrailers),
                vm.handles_data(StreamType::Downstream),
                vm.handles_data(StreamType::Upstream),
            ],
            vm: Mutex::new(Some(Box::new(vm))),
            trap: SetOnce::new(),
            share,
            buffer_limit: limits.buffer_bytes,
            pause_timeout: 2 * limits.callout_timeout,
        })
    }

    pub(super) fn reads_data(&self, stream: StreamType) -> bool {
        self.reads_data[stream as usize]
    }

    /// Calls the guest. A trap ends the VM, and each of its streams follows the fail strategy.
    pub(super) fn call<T>(
        &self,
        call: impl FnOnce(&mut Vm<ProxyHost>) -> Result<T, Trap>,
    ) -> Option<T> {
        self.call_for(Work::Stream, call)
    }

    pub(super) fn call_for<T>(
        &self,
        work: Work,
        call: impl FnOnce(&mut Vm<ProxyHost>) -> Result<T, Trap>,
    ) -> Option<T> {
        let mut slot = self.vm.lock();
        let vm = slot.as_mut()?;
        let result = match &self.share {
            None => call(vm),
            Some(share) if share.is_overdrawn() => Err(Trap {
                callback: "a callback",
                cause: TrapCause::Other(share.reason().to_string()),
            }),
            Some(share) => {
                let start = Instant::now();
                let result = call(vm);
                share.charge(start, work);
                result
            }
        };
        vm.host_mut().end_callback();
        result.map_err(|trap| self.fail(&mut slot, trap)).ok()
    }

    #[cold]
    fn fail(&self, slot: &mut Option<Box<Vm<ProxyHost>>>, trap: Trap) {
        let reason: Arc<str> = trap.to_string().into();
        let _first = self.trap.set(trap);
        for (exchange, slot) in slot.take().iter().flat_map(|vm| vm.host().streams()) {
            let mut exchange = exchange.lock();
            exchange.fail(*slot, PluginFault::Trapped, Arc::clone(&reason));
        }
    }
}

/// A stream's context in a VM. Dropping it notifies the guest that the stream has ended.
pub(super) struct Context {
    pub(super) instance: Arc<Instance>,
    pub(super) exchange: SharedExchange,
    /// Its index in the exchange.
    pub(super) slot: usize,
    pub(super) kind: PluginKind,
    id: u32,
    _version: VmHandle,
}

impl Context {
    pub(super) fn create(
        (instance, version): (Arc<Instance>, VmHandle),
        exchange: SharedExchange,
        slot: usize,
        kind: PluginKind,
    ) -> Self {
        let created = instance.call(|vm| {
            let id = vm.next_context_id();
            vm.host_mut().add_stream(id, Arc::clone(&exchange), slot);
            vm.on_context_create(id).map(|()| id)
        });
        if let Some(trap) = instance.trap.get() {
            let reason = trap.to_string().into();
            exchange.lock().fail(slot, PluginFault::Trapped, reason);
        }
        Self {
            instance,
            exchange,
            slot,
            kind,
            id: created.unwrap_or_default(),
            _version: version,
        }
    }

    /// Shows the guest one stage of a direction, which stays held if the guest pauses.
    pub(super) fn show(
        &self,
        direction: Direction,
        stage: Stage,
        callback: impl FnOnce(&mut Vm<ProxyHost>, u32) -> Result<Action, Trap>,
    ) {
        {
            let mut exchange = self.exchange.lock();
            if exchange.slots[self.slot].is_bypassed {
                return;
            }
            let flow = exchange.flow(self.slot, direction);
            (flow.stage, flow.is_held) = (Some(stage), true);
        }
        if self.instance.call(|vm| callback(vm, self.id)) != Some(Action::Pause) {
            self.exchange.lock().release(self.slot, direction);
        }
    }

    /// Applies the fail strategy, because the guest has paused for too long.
    pub(super) fn fail_paused(&self) {
        let limit = self.instance.pause_timeout;
        let reason = format!("it did not resume the stream within {limit:?}").into();
        let mut exchange = self.exchange.lock();
        exchange.fail(self.slot, PluginFault::PauseTimeout, reason);
    }

    /// Calls `proxy_on_log`, once.
    pub(super) fn log(&self) {
        let was_logged =
            std::mem::replace(&mut self.exchange.lock().slots[self.slot].is_logged, true);
        if !was_logged {
            self.instance.call(|vm| vm.on_log(self.id));
        }
    }

    pub(super) fn on_upstream_close(&self) {
        self.instance
            .call(|vm| vm.on_upstream_close(self.id, Peer::Unknown));
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        let closed_by = {
            let mut exchange = self.exchange.lock();
            exchange.slots[self.slot].is_bypassed = true;
            match exchange.is_interrupted() {
                true => Peer::Local,
                false => Peer::Remote,
            }
        };
        let id = self.id;

        // Envoy's order for each kind.
        if self.kind == PluginKind::Http {
            self.log();
            self.instance.call(|vm| vm.on_done(id));
        } else {
            self.instance.call(|vm| {
                vm.on_downstream_close(id, closed_by)?;
                vm.on_done(id)
            });
            self.log();
        }
        self.instance.call(|vm| {
            vm.on_delete(id)?;
            vm.host_mut().remove_stream(id);
            Ok(())
        });
    }
}
