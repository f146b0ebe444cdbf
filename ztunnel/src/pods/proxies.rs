// SPDX-License-Identifier: Apache-2.0
//! The set of pod proxies on this node: starts, stops, re-authorizes and drains them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use admin_api::UnknownFields;
use admin_api::ztunnel::{self as api, PodState};
use capture::{Netns, NetnsId};
use futures_util::future::OptionFuture;
use mesh::{PodUid, Workload};
use ops::metrics::Metrics;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until, timeout};
use tracing::{info, warn};

use super::pod_proxy::{PodProxy, Switches};
use super::state::Pod;
use crate::binding::{BindingError, PodInfo};
use crate::hot_restart::NamedSockets;
use crate::limits::PodLimitersView;
use crate::proxy::context::{Capture, PodContext, SharedState, StartError};
use crate::proxy::dns::DnsProxy;
use crate::proxy::dry_run::{DryRunCandidates, DryRunReport};
use crate::proxy::held_syns::HoldState;
use crate::proxy::resume::ServedPods;
use crate::proxy::suspended::PodId;
use crate::proxy::{egress, new_waypoints};
use crate::route::ProxyPorts;

/// The progress of a pod that is leaving the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReleaseStatus {
    /// Connections that are still open.
    pub open: usize,
    /// The control plane no longer advertises the pod as HBONE.
    pub plaintext: bool,
}

/// The proxies of all pods on this node.
pub(crate) struct Proxies {
    shared: Arc<SharedState>,
    /// `None` if the DNS proxy is disabled.
    dns_proxy: Option<Arc<DnsProxy>>,
    switches: Switches,
    running: Mutex<BTreeMap<PodUid, Arc<PodProxy>>>,
    pending: Mutex<Vec<(PodUid, PodInfo)>>,
    started: metrics::Counter,
    stopped: metrics::Counter,
}

impl Proxies {
    pub(crate) fn new(
        shared: Arc<SharedState>,
        dns_proxy: Option<Arc<DnsProxy>>,
        metrics: &Metrics,
    ) -> Self {
        Self {
            shared,
            dns_proxy,
            switches: Switches {
                accepting: watch::Sender::new(true),
                taken_over: watch::Sender::new(false),
            },
            running: Mutex::default(),
            pending: Mutex::default(),
            started: metrics.counter("workload_manager_proxies_started_total", &[]),
            stopped: metrics.counter("workload_manager_proxies_stopped_total", &[]),
        }
    }

    /// Starts a pod's proxy. Its listeners accept connections once this returns.
    pub(crate) fn start(
        &self,
        pod: &Pod<Netns>,
        inherited: NamedSockets,
    ) -> Result<(), StartError> {
        self.start_with(pod, Capture::Redirected, inherited)
    }

    /// Starts the proxy of ztunnel's own pod, which only accepts tunnels.
    pub(crate) fn start_own(&self, pod: &Pod<Netns>) -> Result<(), StartError> {
        self.start_with(pod, Capture::None, NamedSockets::default())
    }

    fn start_with(
        &self,
        pod: &Pod<Netns>,
        capture: Capture,
        inherited: NamedSockets,
    ) -> Result<(), StartError> {
        let handed_over = inherited.len();
        let proxy = PodProxy::start(
            pod,
            capture,
            &self.shared,
            self.dns_proxy.as_ref(),
            &self.switches,
            inherited,
        )?;
        info!(uid = %pod.uid, pod = %pod.info, netns = %pod.netns.id(), source = ?proxy.context.source, handed_over, "proxy started");
        self.started.increment(1);
        self.shared.local_pods.add(&proxy.context);
        let replaced = self.running.lock().insert(pod.uid.clone(), Arc::new(proxy));
        if let Some(replaced) = replaced {
            replaced.stop_accepting();
            replaced.context.abort_all();
            self.count_stopped(&replaced);
        }
        Ok(())
    }

    /// Stops accepting for a pod whose network is about to be deleted. Close its connections with
    /// [`PodContext::shut_down`].
    #[must_use = "the pod's open connections must be shut down"]
    pub(crate) fn stop(&self, uid: &PodUid) -> Option<Arc<PodContext>> {
        let proxy = self.running.lock().remove(uid)?;
        proxy.stop_accepting();
        self.count_stopped(&proxy);
        Some(Arc::clone(&proxy.context))
    }

    /// Marks a pod as leaving the mesh. Open connections continue, and peers with stale configuration are still served.
    /// Returns the progress, or `None` if the pod is not served here.
    pub(crate) fn release(&self, uid: &PodUid) -> Option<ReleaseStatus> {
        let proxy = self.running.lock().get(uid).cloned()?;
        let open = proxy.context.connections.count();
        if proxy.context.set_leaving(true) {
            info!(uid = %proxy.context.uid, pod = %proxy.context.info, open, "pod leaves the mesh");
        }
        let plaintext = proxy.context.is_plaintext();
        Some(ReleaseStatus { open, plaintext })
    }

    /// Cancels an earlier [`Self::release`]: the pod stays in the mesh.
    pub(crate) fn cancel_release(&self, uid: &PodUid) {
        let proxy = self.running.lock().get(uid).cloned();
        if let Some(proxy) = proxy
            && proxy.context.set_leaving(false)
        {
            info!(uid = %proxy.context.uid, pod = %proxy.context.info, "pod stays in the mesh");
        }
    }

    /// Duplicates the listeners of a pod in this namespace. Empty if the pod is not served here.
    pub(crate) fn listeners(&self, uid: &PodUid, netns: NetnsId) -> io::Result<NamedSockets> {
        let mut sockets = NamedSockets::default();
        let proxy = self.running.lock().get(uid).cloned();
        if let Some(proxy) = proxy.filter(|proxy| proxy.context.netns.id() == netns) {
            proxy.export_listeners(&mut sockets)?;
        }
        Ok(sockets)
    }

    /// The workload that a pod is bound to. `None` if the pod is not served here.
    pub(crate) fn workload(&self, uid: &PodUid) -> Option<Result<Arc<Workload>, BindingError>> {
        let proxy = self.running.lock().get(uid).cloned()?;
        Some(proxy.context.workload())
    }

    /// Pauses or resumes accepting. Listeners stay open, and new connections wait in the backlog.
    pub(crate) fn set_accepting(&self, accepting: bool) {
        self.switches.accepting.send_replace(accepting);
    }

    /// Records that the predecessor has stopped accepting.
    pub(crate) fn set_taken_over(&self) {
        self.switches.taken_over.send_replace(true);
    }

    pub(crate) fn set_holds_syns(&self, uid: &PodUid, holds: bool) {
        if let Some(proxy) = self.running.lock().get(uid) {
            let sender = &proxy.context.holds_syns;
            sender.send_if_modified(|current| std::mem::replace(current, holds) != holds);
        }
    }

    /// Ends the streams of `/debug/connections`.
    pub(crate) fn close_taps(&self) {
        self.shared.recorder.taps.close_all();
    }

    /// The pods that have open connections, with the count for each.
    pub(crate) fn active_pods(&self) -> Vec<(PodInfo, usize)> {
        let pods = self.running.lock();
        pods.values()
            .map(|pod| (pod.context.info.clone(), pod.context.connections.count()))
            .filter(|(_, open)| *open > 0)
            .collect()
    }

    /// Closes the connection pools, dropping idle tunnels that no new connection will use.
    pub(crate) fn close_pools(&self) {
        for pod in self.running.lock().values() {
            pod.context.close_pools();
        }
    }

    /// The running proxies, for work that must not hold the lock.
    fn snapshot(&self) -> Vec<Arc<PodProxy>> {
        self.running.lock().values().cloned().collect()
    }

    fn count_stopped(&self, proxy: &PodProxy) {
        self.stopped.increment(1);
        info!(uid = %proxy.context.uid, pod = %proxy.context.info, "proxy stopped");
    }

    pub(crate) fn set_pending(&self, pending: Vec<(PodUid, PodInfo)>) {
        *self.pending.lock() = pending;
    }

    /// The running pods with their open connections, and the pending pods, by UID.
    pub(crate) fn view(&self) -> BTreeMap<String, api::Pod> {
        let describe = |info: &PodInfo| api::PodInfo {
            name: info.name.to_string(),
            namespace: info.namespace.to_string(),
            service_account: info.service_account.to_string(),
            unknown_fields: UnknownFields::new(),
        };

        let mut pods = BTreeMap::new();
        for pod in self.snapshot() {
            let context = &pod.context;
            let view = api::Pod {
                info: describe(&context.info),
                state: if context.is_leaving() {
                    PodState::Draining
                } else {
                    PodState::Up
                },
                binding_error: context.workload().err().map(|error| error.to_string()),
                connections: Some(context.connections.view()),
                hold_syn: match &*context.hold_state.lock() {
                    HoldState::Off => None,
                    HoldState::On(_) => Some(api::HoldSyn::default()),
                    HoldState::Failed(error) => Some(api::HoldSyn {
                        error: Some(error.clone()),
                    }),
                },
            };
            pods.insert(context.uid.to_string(), view);
        }

        for (uid, info) in self.pending.lock().iter() {
            let view = api::Pod {
                info: describe(info),
                state: PodState::Pending,
                binding_error: None,
                connections: None,
                hold_syn: None,
            };
            pods.insert(uid.to_string(), view);
        }
        pods
    }

    /// The network of this proxy.
    pub(crate) fn network(&self) -> &str {
        &self.shared.settings.network
    }

    pub(crate) fn shared(&self) -> &SharedState {
        &self.shared
    }

    /// The proxy's ports inside each pod.
    pub(crate) fn proxy_ports(&self) -> ProxyPorts {
        ProxyPorts::new(self.shared.settings.socks5)
    }

    /// Evaluates dry-run policies against the recent connections of all pods.
    pub(crate) fn dry_run(&self, candidates: &DryRunCandidates) -> DryRunReport {
        let mut report = DryRunReport::default();
        for pod in self.snapshot() {
            pod.context.dry_run(candidates, &mut report);
        }
        report
    }

    /// The limits and current usage of each pod, by namespace and name.
    pub(crate) fn limits(&self) -> BTreeMap<String, PodLimitersView> {
        let running = self.running.lock();
        let views = running
            .values()
            .map(|pod| (pod.context.info.to_string(), pod.context.limiters.view()));
        views.collect()
    }

    /// How many connections are open in each pod that has any, by namespace and name.
    pub(crate) fn open_connections(&self) -> BTreeMap<String, usize> {
        let pods = self.active_pods().into_iter();
        pods.map(|(pod, open)| (pod.to_string(), open)).collect()
    }

    /// Re-authorizes open connections after each policy or workload change. Runs for the lifetime of the process.
    pub(crate) async fn watch_policies(&self) {
        let mut changes = self.shared.mesh.authorization_changes();
        loop {
            changes.borrow_and_update();
            let pods = self.snapshot();
            let next_check = pods
                .iter()
                .filter_map(|pod| pod.context.reauthorize())
                .min();
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                Some(()) = OptionFuture::from(next_check.map(sleep_until)) => {}
                () = self.shared.reauthorize.notified() => {}
            }
        }
    }

    /// Closes the connections that skip a waypoint, or that an egress mode denies. Runs for the lifetime of the process.
    pub(crate) async fn watch_outbound(&self) {
        loop {
            sleep(new_waypoints::CHECK_INTERVAL).await;
            for pod in self.snapshot() {
                new_waypoints::check(&pod.context);
                egress::recheck(&pod.context).await;
            }
        }
    }

    /// Stops accepting, waits up to `limit` for open connections to end, then aborts the rest.
    pub(crate) async fn drain(&self, limit: Duration) {
        let pods = self.snapshot();
        for pod in &pods {
            pod.stop_accepting();
        }
        if timeout(limit, all_ended(&pods)).await.is_err() {
            let open: usize = pods.iter().map(|pod| pod.context.connections.count()).sum();
            warn!(
                open,
                ?limit,
                "drain deadline reached, aborting open connections"
            );
        }
        self.abort_all().await;
    }

    /// Aborts all connections and waits for their records to close.
    pub(crate) async fn abort_all(&self) {
        const ABORT_TIMEOUT: Duration = Duration::from_secs(1);
        let pods = self.snapshot();
        // Signal every pod before the first tunnel closes, so that both ends on this node report the right reason.
        for pod in &pods {
            pod.stop_accepting();
            pod.context.signal_abort();
        }
        for pod in &pods {
            pod.context.abort_all();
        }
        let _ = timeout(ABORT_TIMEOUT, all_ended(&pods)).await;
    }
}

impl ServedPods for Proxies {
    fn all(&self) -> Vec<Arc<PodContext>> {
        let running = self.running.lock();
        let pods = running.values();
        pods.map(|pod| Arc::clone(&pod.context)).collect()
    }

    fn find(&self, id: &PodId) -> Option<Arc<PodContext>> {
        let running = self.running.lock();
        let pod = &running.get(&PodUid::from(id.uid.as_str()))?.context;
        (PodId::of(pod) == *id).then(|| Arc::clone(pod))
    }
}

async fn all_ended(pods: &[Arc<PodProxy>]) {
    for pod in pods {
        pod.context.tasks.wait().await;
    }
}
