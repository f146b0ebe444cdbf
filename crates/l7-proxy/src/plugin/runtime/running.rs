// SPDX-License-Identifier: Apache-2.0
//! One version of a plugin: a VM on each worker, each with a task that delivers its events and restarts it after a trap.

use std::future::pending;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use ops::workers::WorkerId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{info, warn};
use wasm::{LoadError, Trap, TrapCause, Vm};

use super::Environment;
use super::callout::Event;
use super::cpu_share::{CpuShare, Work, WorkerShare};
use super::host::{HostEvents, ProxyHost};
use super::instance::{Instance, VmHandle, VmState};
use super::status::{PluginStatus, UnknownRequests};
use crate::failure::PluginFault;
use crate::plugin::{PluginHealth, PluginState, Plugins};
use crate::telemetry::Recorder;

/// How long a request or connection waits for a plugin's first version.
const LOAD_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long it waits for a VM that is starting again.
const RESTART_WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The delay before the second restart in a row. It doubles with each further one.
const MIN_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// The delay saves CPU time, so it is at most this multiple of what the failure and a start cost, or [`CHEAP_BACKOFF`].
const BACKOFF_PER_COST: u32 = 20;
const CHEAP_BACKOFF: Duration = Duration::from_secs(1);

/// A VM that has run for this long is restarted without a delay.
const STABLE_AFTER: Duration = Duration::from_secs(30);

/// How often it is checked whether a namespace's plugins wait for their share of the CPU.
const SHARE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a replaced version may finish its callouts, after its last stream has ended.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// A plugin whose VMs have started. They shut down when it and the last stream that uses them are dropped.
#[derive(Clone)]
pub struct RunningPlugin {
    per_worker: Arc<[VmHandle]>,
    status: watch::Sender<PluginStatus>,
}

impl RunningPlugin {
    /// Starts a VM for each worker. It blocks while the guest starts, so a worker must not call it.
    ///
    /// # Errors
    /// If the guest traps or rejects its configuration.
    pub fn start(
        proxy: &Arc<impl Environment>,
        plugin: wasm::Plugin,
        share: Option<&Arc<CpuShare>>,
    ) -> Result<Self, LoadError> {
        let status = watch::Sender::<PluginStatus>::default();
        let environment = Arc::downgrade(proxy) as Weak<dyn Environment>;
        let mut per_worker = Vec::new();
        for worker in proxy.workers().all() {
            let supervisor = Supervisor {
                plugin: plugin.clone(),
                environment: environment.clone(),
                recorder: Arc::clone(proxy.recorder()),
                worker,
                status: status.clone(),
                start_time: Arc::default(),
                share: share.map(|share| share.on(worker)),
            };
            let (instance, events) = supervisor.start_vm()?;
            let (state, handle) = watch::channel(VmState::Ready(Arc::clone(&instance)));
            let supervising = supervisor.run(state, instance, events);
            proxy.workers().spawn(worker, supervising);
            per_worker.push(Arc::new(handle));
        }
        Ok(Self {
            per_worker: per_worker.into(),
            status,
        })
    }

    pub fn status(&self) -> PluginStatus {
        self.status.borrow().clone()
    }

    /// Waits until its health differs from `known`.
    pub async fn next_health(&self, known: &PluginHealth) -> PluginHealth {
        // Cannot fail: `self` has a sender.
        drop(
            self.status
                .subscribe()
                .wait_for(|status| status.health() != *known)
                .await,
        );
        self.status.borrow().health()
    }
}

/// A VM to run a stream on, or why there is none.
type Acquired = Result<(Arc<Instance>, VmHandle), (PluginFault, Arc<str>)>;

impl Plugins {
    /// The worker's VM of a plugin. Waits for a bounded time if it is loading or starting.
    pub(super) async fn acquire(&self, name: &str, worker: WorkerId) -> Acquired {
        let handle = match self.handle(name, worker) {
            Some(handle) => handle,
            None => Box::pin(self.wait_until_loaded(name, worker)).await,
        };
        let handle = handle.map_err(|reason| (PluginFault::NotLoaded, reason))?;
        let current = usable(&handle.borrow());
        let instance = match current {
            Some(instance) => instance,
            None => Box::pin(wait_until_started(&handle)).await,
        };
        let instance = instance.map_err(|reason| (PluginFault::Trapped, reason))?;

        if let Some(share) = instance.share.as_ref().filter(|share| share.is_throttled()) {
            let waited = Box::pin(timeout(LOAD_WAIT_TIMEOUT, share.wait())).await;
            waited.map_err(|_| (PluginFault::Trapped, Arc::clone(share.reason())))?;
        }
        Ok((instance, handle))
    }

    /// `None` while it loads.
    fn handle(&self, name: &str, worker: WorkerId) -> Option<Result<VmHandle, Arc<str>>> {
        match self.states.load().get(name)? {
            PluginState::Loading => None,
            PluginState::Unavailable(reason) => Some(Err(Arc::clone(reason))),
            PluginState::Running(plugin) => {
                Some(Ok(Arc::clone(&plugin.per_worker[worker.index()])))
            }
        }
    }

    async fn wait_until_loaded(&self, name: &str, worker: WorkerId) -> Result<VmHandle, Arc<str>> {
        let mut changes = self.changed.subscribe();
        let loaded = async {
            loop {
                if let Some(handle) = self.handle(name, worker) {
                    return handle;
                }
                // Cannot fail: `self` has the sender.
                let _ = changes.changed().await;
            }
        };
        let loaded = timeout(LOAD_WAIT_TIMEOUT, loaded).await;
        loaded.unwrap_or_else(|_| Err("it is still loading".into()))
    }
}

/// `None` if a VM is about to start.
fn usable(state: &VmState) -> Option<Result<Arc<Instance>, Arc<str>>> {
    match state {
        VmState::Ready(instance) if !instance.trap.initialized() => Some(Ok(Arc::clone(instance))),
        VmState::Ready(_) | VmState::Starting => None,
        VmState::BackingOff(reason) => Some(Err(Arc::clone(reason))),
    }
}

async fn wait_until_started(handle: &VmHandle) -> Result<Arc<Instance>, Arc<str>> {
    let mut state = watch::Receiver::clone(handle);
    let started = state.wait_for(|state| usable(state).is_some());
    let started = timeout(RESTART_WAIT_TIMEOUT, started).await;
    let started = started.ok().and_then(|state| usable(&*state.ok()?));
    started.unwrap_or_else(|| Err("its VM is still starting after a failure".into()))
}

/// Runs the VM of one worker.
#[derive(Clone)]
struct Supervisor {
    plugin: wasm::Plugin,
    environment: Weak<dyn Environment>,
    recorder: Arc<Recorder>,
    worker: WorkerId,
    status: watch::Sender<PluginStatus>,
    /// How long the latest attempt to start a VM took.
    start_time: Arc<Mutex<Duration>>,
    share: Option<WorkerShare>,
}

impl Supervisor {
    fn start_vm(&self) -> Result<(Arc<Instance>, HostEvents), LoadError> {
        let unknown = UnknownRequests {
            plugin: self.plugin.name().into(),
            recorder: Arc::clone(&self.recorder),
            status: self.status.clone(),
        };
        let (host, events) =
            ProxyHost::new(&self.plugin, self.environment.clone(), self.worker, unknown);
        let started_at = Instant::now();
        let vm = Vm::start(&self.plugin, host);
        *self.start_time.lock() = started_at.elapsed();
        let vm = vm?;
        Ok((
            Instance::new(vm, self.plugin.limits(), self.share.clone()),
            events,
        ))
    }

    /// Keeps [`PluginStatus::throttled`] current. Never returns.
    async fn report_throttling(&self) {
        let Some(share) = &self.share else {
            return pending().await;
        };
        let worker = self.worker.index();
        loop {
            sleep(SHARE_CHECK_INTERVAL).await;
            self.status.send_if_modified(|status| {
                if share.is_throttled() {
                    status
                        .throttled
                        .insert(worker, Arc::clone(share.reason()))
                        .is_none()
                } else {
                    status.throttled.remove(&worker).is_some()
                }
            });
        }
    }

    async fn run(
        self,
        state: watch::Sender<VmState>,
        mut instance: Arc<Instance>,
        mut events: HostEvents,
    ) {
        let mut backoff = Duration::ZERO;
        loop {
            let started_at = Instant::now();
            let trap = tokio::select! {
                biased;
                trap = instance.trap.wait() => trap.clone(),
                () = state.closed() => break,
                () = deliver_events(&instance, &mut events, |_| false) => continue,
                () = self.report_throttling() => continue,
            };
            if started_at.elapsed() >= STABLE_AFTER {
                backoff = Duration::ZERO;
            }
            self.status.send_modify(|status| status.failed_vms += 1);
            (instance, events) = tokio::select! {
                started = self.restart(&state, &trap, &mut backoff) => started,
                () = state.closed() => return,
            };
            self.status.send_modify(|status| {
                (status.failed_vms, status.restarts) = (status.failed_vms - 1, status.restarts + 1);
                status.backoffs.remove(&self.worker.index());
            });
            state.send_replace(VmState::Ready(Arc::clone(&instance)));
        }
        instance.call(Vm::shut_down);
        let finishing = deliver_events(&instance, &mut events, Vm::is_shut_down);
        let _abandoned = timeout(SHUTDOWN_TIMEOUT, finishing).await;
    }

    /// Starts another VM after `backoff`, and increases that with each attempt.
    async fn restart(
        &self,
        state: &watch::Sender<VmState>,
        trap: &Trap,
        backoff: &mut Duration,
    ) -> (Arc<Instance>, HostEvents) {
        let (plugin, worker) = (self.plugin.name(), self.worker.index());
        let (mut reason, mut error) = (trap.reason(), trap.to_string());
        let trap_time = match trap.cause {
            TrapCause::CpuLimit(time) => time,
            _ => Duration::ZERO,
        };
        loop {
            *backoff = max_backoff(trap_time + *self.start_time.lock()).min(*backoff);
            warn!(plugin, worker, error, ?backoff, "plugin VM failed");
            self.recorder.count_plugin_vm_failure(plugin, reason);
            self.status
                .send_modify(|status| status.last_failure = Some(error.clone()));
            if !backoff.is_zero() {
                let reason =
                    format!("its VM is waiting to restart (backoff {backoff:.1?}) after: {error}");
                let reason = Arc::<str>::from(reason);
                state.send_replace(VmState::BackingOff(Arc::clone(&reason)));
                self.status
                    .send_modify(|status| drop(status.backoffs.insert(worker, reason)));
                sleep(*backoff).await;
            }
            *backoff = MIN_BACKOFF.max(*backoff * 2);
            state.send_replace(VmState::Starting);
            let this = self.clone();
            error = match spawn_blocking(move || this.start_vm()).await {
                Ok(Ok(started)) => {
                    info!(plugin, worker, "plugin VM restarted");
                    return started;
                }
                Ok(Err(error)) => error.to_string(),
                Err(error) => error.to_string(),
            };
            reason = "start";
        }
    }
}

fn max_backoff(cost: Duration) -> Duration {
    (cost * BACKOFF_PER_COST).clamp(CHEAP_BACKOFF, MAX_BACKOFF)
}

/// Delivers ticks, queue notifications and the results of callouts, until `is_done` holds or the VM has failed.
async fn deliver_events(
    instance: &Instance,
    events: &mut HostEvents,
    is_done: impl Fn(&Vm<ProxyHost>) -> bool,
) {
    let mut next_tick = events.next_tick();
    while instance.call(|vm| Ok(is_done(vm))) == Some(false) {
        let tick = pin!(async move {
            match next_tick {
                Some(at) => sleep_until(at).await,
                None => pending().await,
            }
            wait_for_share(instance).await;
        });
        let queue_ready = async {
            wait_for_share(instance).await;
            events.queue_ready.notified().await;
        };
        tokio::select! {
            Ok(()) = events.tick_period.changed() => next_tick = events.next_tick(),
            () = tick => {
                // A period that the guest has changed since is handled in the next round.
                if !events.tick_period.has_changed().unwrap_or(true) {
                    instance.call_for(Work::Background, Vm::on_tick);
                }
                next_tick = events.next_tick();
            }
            () = queue_ready => {
                if instance.call_for(Work::Background, Vm::on_queue_ready) == Some(true) {
                    events.queue_ready.notify_one();
                }
            }
            Some((id, event)) = events.callouts.recv() => {
                wait_for_share(instance).await;
                instance.call(|vm| {
                    if event.is_last() {
                        vm.host_mut().callouts.remove(id);
                    }
                    match event {
                        Event::Http(response) => vm.on_http_call_response(id, response),
                        Event::Grpc(event) => vm.on_grpc_event(id, event),
                    }
                });
            }
        }
        // A guest that always has an event must not keep the worker from its connections.
        yield_now().await;
    }
}

async fn wait_for_share(instance: &Instance) {
    if let Some(share) = &instance.share {
        share.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_backoff_follows_the_cost_of_a_failure() {
        for (millis, seconds) in [(0, 1), (6, 1), (100, 2), (1000, 20), (60_000, 30)] {
            let backoff = max_backoff(Duration::from_millis(millis));
            assert_eq!(backoff, Duration::from_secs(seconds));
        }
    }
}
