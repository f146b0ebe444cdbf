// SPDX-License-Identifier: Apache-2.0
//! The set of pod proxies on this node: starts, stops, re-authorizes and drains them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use capture::{Netns, NetnsId};
use ops::metrics::Metrics;
use parking_lot::Mutex;
use tokio::time::{sleep_until, timeout};
use tracing::{info, warn};

use super::{PodProxy, SharedState, StartError};
use crate::binding::BindingError;
use crate::connections::ConnectionsView;
use crate::dry_run::{DryRunCandidates, DryRunReport};
use crate::handover::NamedSockets;
use crate::limits::PodLimitersView;
use crate::pods::{Pod, PodInfo, PodUid};
use crate::route::ProxyPorts;

/// The progress of a pod that is leaving the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReleaseStatus {
    /// Connections that are still open.
    pub open: usize,
    /// The control plane no longer advertises the pod as HBONE.
    pub plaintext: bool,
}

/// A pod as the admin view shows it.
pub struct PodView {
    pub uid: PodUid,
    pub info: PodInfo,
    pub state: PodState,
    /// Why its connections are rejected, if the pod does not match the workload of its name.
    pub binding_error: Option<BindingError>,
    /// `None` while the pod is pending.
    pub connections: Option<ConnectionsView>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub enum PodState {
    Pending,
    Up,
    /// The pod is leaving the mesh; open connections continue.
    Draining,
}

/// The proxies of all pods on this node.
pub struct Proxies {
    shared: Arc<SharedState>,
    running: Mutex<BTreeMap<PodUid, Arc<PodProxy>>>,
    pending: Mutex<Vec<(PodUid, PodInfo)>>,
    started: metrics::Counter,
    stopped: metrics::Counter,
}

impl Proxies {
    pub fn new(shared: Arc<SharedState>, metrics: &Metrics) -> Self {
        Self {
            shared,
            running: Mutex::default(),
            pending: Mutex::default(),
            started: metrics.counter("workload_manager_proxies_started_total", &[]),
            stopped: metrics.counter("workload_manager_proxies_stopped_total", &[]),
        }
    }

    /// Starts a pod's proxy. Its listeners accept connections once this returns.
    pub fn start(&self, pod: &Pod<Netns>, inherited: NamedSockets) -> Result<(), StartError> {
        let handed_over = inherited.len();
        let proxy = PodProxy::start(pod, &self.shared, inherited)?;
        info!(uid = %pod.uid, pod = %pod.info, netns = %pod.netns.id(), source = ?proxy.source, handed_over, "proxy started");
        self.started.increment(1);
        self.shared.local_pods.add(&proxy);
        let replaced = self.running.lock().insert(pod.uid.clone(), proxy);
        if let Some(replaced) = replaced {
            self.abort(&replaced);
        }
        Ok(())
    }

    /// Stops accepting for a pod whose network is about to be deleted. Close its connections with
    /// [`PodProxy::shut_down`].
    #[must_use = "the pod's open connections must be shut down"]
    pub fn stop(&self, uid: &PodUid) -> Option<Arc<PodProxy>> {
        let removed = self.running.lock().remove(uid);
        removed.inspect(|proxy| {
            proxy.stop_accepting();
            self.count_stopped(proxy);
        })
    }

    /// Marks a pod as leaving the mesh. Open connections continue, and peers with stale configuration are still served.
    /// Returns the progress, or `None` if the pod is not served here.
    pub fn release(&self, uid: &PodUid) -> Option<ReleaseStatus> {
        let proxy = self.running.lock().get(uid).cloned()?;
        let open = proxy.connections.count();
        if proxy.set_leaving(true) {
            info!(uid = %proxy.uid, pod = %proxy.info, open, "pod leaves the mesh");
        }
        let plaintext = proxy.is_plaintext();
        Some(ReleaseStatus { open, plaintext })
    }

    /// Cancels an earlier [`Self::release`]: the pod stays in the mesh.
    pub fn cancel_release(&self, uid: &PodUid) {
        let proxy = self.running.lock().get(uid).cloned();
        if let Some(proxy) = proxy
            && proxy.set_leaving(false)
        {
            info!(uid = %proxy.uid, pod = %proxy.info, "pod stays in the mesh");
        }
    }

    /// Duplicates the listeners of a pod in this namespace. Empty if the pod is not served here.
    pub fn listeners(&self, uid: &PodUid, netns: NetnsId) -> io::Result<NamedSockets> {
        let mut sockets = NamedSockets::default();
        let proxy = self.running.lock().get(uid).cloned();
        if let Some(proxy) = proxy.filter(|proxy| proxy.netns.id() == netns) {
            proxy.export_listeners(&mut sockets)?;
        }
        Ok(sockets)
    }

    /// Pauses or resumes accepting. Listeners stay open, and new connections wait in the backlog.
    pub fn set_accepting(&self, accepting: bool) {
        self.shared.accept_switch.set_accepting(accepting);
    }

    /// The pods that have open connections, with the count for each.
    pub fn active_pods(&self) -> Vec<(PodInfo, usize)> {
        let pods = self.running.lock();
        pods.values()
            .map(|pod| (pod.info.clone(), pod.connections.count()))
            .filter(|(_, open)| *open > 0)
            .collect()
    }

    /// Closes the connection pools, dropping idle tunnels that no new connection will use.
    pub fn close_pools(&self) {
        for pod in self.running.lock().values() {
            pod.close_pools();
        }
    }

    fn abort(&self, proxy: &PodProxy) {
        proxy.stop_accepting();
        proxy.abort_all();
        self.count_stopped(proxy);
    }

    fn count_stopped(&self, proxy: &PodProxy) {
        self.stopped.increment(1);
        info!(uid = %proxy.uid, pod = %proxy.info, "proxy stopped");
    }

    pub fn set_pending(&self, pending: Vec<(PodUid, PodInfo)>) {
        *self.pending.lock() = pending;
    }

    /// The running pods with their open connections, then the pending pods.
    pub fn view(&self) -> Vec<PodView> {
        let running: Vec<_> = self.running.lock().values().cloned().collect();
        let running = running.into_iter().map(|pod| PodView {
            uid: pod.uid.clone(),
            info: pod.info.clone(),
            state: match pod.is_leaving() {
                true => PodState::Draining,
                false => PodState::Up,
            },
            binding_error: pod.workload().err(),
            connections: Some(pod.connections.view()),
        });
        let pending = self.pending.lock().clone();
        let pending = pending.into_iter().map(|(uid, info)| PodView {
            uid,
            info,
            state: PodState::Pending,
            binding_error: None,
            connections: None,
        });
        running.chain(pending).collect()
    }

    /// The network of this proxy.
    pub fn network(&self) -> &str {
        &self.shared.settings.network
    }

    /// The proxy's ports inside each pod.
    pub fn proxy_ports(&self) -> ProxyPorts {
        ProxyPorts::new(self.shared.settings.socks5)
    }

    /// Evaluates dry-run policies against the recent connections of all pods.
    pub fn dry_run(&self, candidates: &DryRunCandidates) -> DryRunReport {
        let pods: Vec<_> = self.running.lock().values().cloned().collect();
        let mut report = DryRunReport::default();
        for pod in pods {
            pod.dry_run(candidates, &mut report);
        }
        report
    }

    /// The limits and current usage of each pod, by namespace and name.
    pub fn limits(&self) -> BTreeMap<String, PodLimitersView> {
        let running = self.running.lock();
        let views = running
            .values()
            .map(|pod| (pod.info.to_string(), pod.limiters.view()));
        views.collect()
    }

    /// How many connections are open in each pod that has any, by namespace and name.
    pub fn open_connections(&self) -> BTreeMap<String, usize> {
        let running = self.running.lock();
        let counts = running
            .values()
            .map(|pod| (pod.info.to_string(), pod.connections.count()));
        counts.filter(|(_, open)| *open > 0).collect()
    }

    /// Re-authorizes open connections after each policy or workload change. Runs for the lifetime of the process.
    pub async fn watch_policies(&self) {
        let mut changes = self.shared.mesh.authorization_changes();
        loop {
            changes.borrow_and_update();
            let pods: Vec<_> = self.running.lock().values().cloned().collect();
            let next_check = pods.iter().filter_map(|pod| pod.reauthorize()).min();
            let recheck = async {
                match next_check {
                    Some(at) => sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return },
                () = recheck => {}
            }
        }
    }

    /// Stops accepting, waits up to `limit` for open connections to end, then aborts the rest.
    pub async fn drain(&self, limit: Duration) {
        let pods: Vec<_> = self.running.lock().values().cloned().collect();
        for pod in &pods {
            pod.stop_accepting();
        }
        let all_ended = async {
            for pod in &pods {
                pod.tasks.wait().await;
            }
        };
        if timeout(limit, all_ended).await.is_err() {
            let open: usize = pods.iter().map(|pod| pod.connections.count()).sum();
            warn!(
                open,
                ?limit,
                "drain deadline reached, aborting open connections"
            );
        }
        self.abort_all().await;
    }

    /// Aborts all connections and waits for their records to close.
    pub async fn abort_all(&self) {
        const ABORT_TIMEOUT: Duration = Duration::from_secs(1);
        let pods: Vec<_> = self.running.lock().values().cloned().collect();
        // Signal every pod before the first tunnel closes, so that both ends on this node report the right reason.
        for pod in &pods {
            pod.stop_accepting();
            pod.signal_abort();
        }
        for pod in &pods {
            pod.abort_all();
        }
        let all_closed = async {
            for pod in &pods {
                pod.tasks.wait().await;
            }
        };
        let _ = timeout(ABORT_TIMEOUT, all_closed).await;
    }
}
