// SPDX-License-Identifier: Apache-2.0
//! The node agent's event loop: feeds events into [`AgentState`] and executes the steps that it returns.
//!
//! ```text
//!  cluster ─────► ┌────────────┐ ──► pod and host rules
//!  CNI plugin ──► │ AgentState │ ──► desired pods ──► ztunnel
//!  ztunnel ─────► └────────────┘ ──► annotation, checkpoints, CNI responses
//! ```
//! Makes no decisions itself. One task runs all steps in sequence; blocking work runs on the blocking thread pool.
//!
//! [`crate::enroll`] decides which pods are in the mesh, and [`checkpoint`] keeps their sandboxes on disk. [`processes`] finds
//! the network namespaces of running pods, and [`netns_check`] verifies them. [`taint`] untaints the node at start-up,
//! and [`uninstall_check`] decides whether to uninstall on exit.

pub(crate) mod checkpoint;
mod cluster_view;
mod cni_add;
mod cni_del;
mod netns_check;
pub(crate) mod processes;
mod rule_check;
mod sandbox_scan;
pub(crate) mod state;
mod steps;
pub(crate) mod taint;
pub(crate) mod uninstall_check;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use capture::Netns;
use cluster::kinds::linkerd::annotations::Annotations;
use cluster::{Batch, Diagnostic, Event, Kind, Object, ObjectKey, Severity, Source, StatusWriter};
use ops::health::ReadyHandle;
use ops::shutdown::DrainSignal;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::{error, info, warn};

use crate::agent::checkpoint::{CheckpointStore, Sandbox};
use crate::agent::netns_check::NetnsInfo;
use crate::agent::state::{AgentState, DesiredState, Step};
use crate::cni::api::{DelRequest, GcRequest};
use crate::cni::server::CniCall;
use crate::rules::plan::HostOptions;
use crate::rules::plan::ProbedPods;
use crate::rules::program;
use crate::zds::server::{PodAcks, Ztunnels};
use crate::zds::session::{DesiredPod, DesiredPods};
use cni_add::PendingAdd;
use cni_del::PendingDel;
use sandbox_scan::SandboxScan;

/// Dependencies of the event loop.
#[derive(Debug)]
pub(crate) struct AgentParts {
    pub node: String,
    pub source: Source,
    pub status: StatusWriter,
    pub checkpoints: CheckpointStore,
    pub state: AgentState,
    pub host: Host,
    pub host_root: PathBuf,
    pub rule_check_interval: Duration,
    pub calls: mpsc::Receiver<CniCall>,
    pub acks: watch::Receiver<PodAcks>,
    pub ztunnels: Ztunnels,
    pub desired: watch::Sender<Option<Arc<DesiredPods>>>,
    pub ready: ReadyHandle,
}

/// The host network namespace and the options for its rules.
#[derive(Debug, Clone)]
pub(crate) struct Host {
    pub netns: Netns,
    pub options: HostOptions,
}

#[derive(Debug)]
struct Agent {
    parts: AgentParts,
    /// Kept open, so that the kernel cannot reuse a namespace's ID.
    netns: BTreeMap<String, Netns>,
    /// The tasks that find the direction of UDP flows from before the capture. Each returns its pod's UID.
    udp_observers: JoinSet<String>,
    /// What the host rules hold. Until the initial sync, those of the previous agent stay.
    members: Option<ProbedPods>,
    pending_adds: Vec<PendingAdd>,
    pending_dels: Vec<PendingDel>,
    /// The last process scan for unknown sandboxes.
    last_scan: Option<SandboxScan>,
    /// Problems with cluster objects that have already been logged.
    logged_problems: BTreeSet<Diagnostic>,
    initial_sync: InitialSync,
    takeover: Takeover,
    /// When the state was last polled for steps.
    polled_at: Instant,
    /// Annotation writes are suspended until then, because the API server was unreachable.
    annotate_after: Instant,
}

/// Whether the first batch of cluster objects has arrived. Nothing is reconciled before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InitialSync {
    Pending,
    Done,
}

/// The deletion of the rules that Istio's agent left on the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Takeover {
    Pending,
    /// Retried at the next rule check.
    Failed,
    Done,
}

/// Runs the event loop until shutdown is requested.
pub(crate) async fn run(parts: AgentParts, drain: DrainSignal) {
    let mut agent = Agent {
        parts,
        netns: BTreeMap::new(),
        udp_observers: JoinSet::new(),
        members: None,
        pending_adds: Vec::new(),
        pending_dels: Vec::new(),
        last_scan: None,
        logged_problems: BTreeSet::new(),
        initial_sync: InitialSync::Pending,
        takeover: Takeover::Pending,
        polled_at: Instant::now(),
        annotate_after: Instant::now(),
    };
    agent.restore_sandboxes().await;
    let mut rule_check = tokio::time::interval(agent.parts.rule_check_interval);
    rule_check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    rule_check.reset();
    loop {
        // No timer can make progress before the initial sync.
        let wakeup = match agent.initial_sync {
            InitialSync::Done => agent.next_wakeup(),
            InitialSync::Pending => None,
        };
        let timer = async {
            match wakeup {
                Some(at) => tokio::time::sleep_until(at.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = drain.requested() => break,
            batch = agent.parts.source.next() => agent.apply_batch(batch),
            Some(call) = agent.parts.calls.recv() => agent.handle_call(call).await,
            Ok(()) = agent.parts.acks.changed() => {}
            Some(Ok(uid)) = agent.udp_observers.join_next() => agent.parts.state.udp_observed(&uid),
            _ = rule_check.tick() => agent.check_rules().await,
            () = timer => {}
        }
        if agent.initial_sync == InitialSync::Done {
            agent.reconcile().await;
        }
    }
}

impl Agent {
    /// Reopens the namespaces of checkpointed sandboxes after a restart, and drops those that no longer match.
    async fn restore_sandboxes(&mut self) {
        let restored: Vec<_> = self.parts.state.sandboxes().cloned().collect();
        for sandbox in restored {
            match self.open_netns(&sandbox) {
                Ok(netns) => {
                    self.netns.insert(sandbox.uid.clone(), netns);
                }
                Err(reason) => {
                    let Sandbox {
                        namespace, name, ..
                    } = &*sandbox;
                    info!(namespace, name, reason, "dropping checkpointed sandbox");
                    self.remove_sandbox(&sandbox);
                }
            }
        }
    }

    /// Logs each problem once for as long as it lasts.
    fn log_problems(&mut self, problems: Vec<Diagnostic>) {
        let serious = problems
            .into_iter()
            .filter(|problem| problem.severity != Severity::Info);
        let problems: BTreeSet<Diagnostic> = serious.collect();
        for problem in problems.difference(&self.logged_problems) {
            warn!(%problem, "invalid object");
        }
        self.logged_problems = problems;
    }

    fn apply_batch(&mut self, batch: Batch) {
        self.log_problems(batch.problems);
        // Pods of all nodes, because the status writer's directory also holds entries of other nodes' agents.
        let mut pods = BTreeSet::new();
        for event in batch.events {
            match event {
                Event::Applied(Object::Pod(pod)) => {
                    if self.initial_sync == InitialSync::Pending {
                        pods.insert(Object::Pod(pod.clone()).key());
                    }
                    match cluster_view::pod_on_node(&pod, &self.parts.node) {
                        Some(pod) => self.parts.state.pod_applied(pod),
                        None => {
                            let name = |name: &Option<String>| name.clone().unwrap_or_default();
                            self.parts.state.pod_deleted(
                                &name(&pod.metadata.namespace),
                                &name(&pod.metadata.name),
                                None,
                            );
                        }
                    }
                }
                Event::Applied(Object::Namespace(namespace)) => {
                    let name = namespace.metadata.name.clone().unwrap_or_default();
                    let labels = namespace.metadata.labels.clone().unwrap_or_default();
                    let linkerd = Annotations::of(&namespace.metadata);
                    self.parts.state.namespace_applied(&name, labels, linkerd);
                }
                Event::Deleted(ObjectKey {
                    kind: Kind::Pod,
                    namespace,
                    name,
                }) => {
                    self.parts
                        .state
                        .pod_deleted(&namespace.unwrap_or_default(), &name, None);
                }
                Event::Deleted(ObjectKey {
                    kind: Kind::Namespace,
                    name,
                    ..
                }) => {
                    self.parts.state.namespace_deleted(&name);
                }
                Event::Applied(_) | Event::Deleted(_) => {}
            }
        }
        if self.initial_sync == InitialSync::Pending {
            self.initial_sync = InitialSync::Done;
            if let Err(error) = self.parts.status.retain(|key| pods.contains(key)) {
                warn!(%error, "failed to remove the status of deleted pods");
            }
        }
    }

    async fn handle_call(&mut self, call: CniCall) {
        match call {
            CniCall::Add(request, reply) => {
                self.pending_adds.push(PendingAdd::new(request, reply));
            }
            CniCall::Check(request, reply) => {
                let result = self.cni_check(&request).await;
                _ = reply.send(result);
            }
            CniCall::Del(request, reply) => {
                let DelRequest {
                    container_id,
                    netns,
                    timeout_ms,
                } = request;
                let netns = netns.and_then(|path| {
                    let path = host_path(&self.parts.host_root, path.as_ref());
                    Some(Netns::open(path).ok()?.id())
                });
                let removed = self.tear_down_sandboxes(|sandbox| match &sandbox.container_id {
                    Some(known) => *known == container_id,
                    // Sandboxes found by the process scan have no container ID.
                    None => Some(sandbox.netns_id()) == netns,
                });
                self.pending_dels
                    .push(PendingDel::new(removed, reply, timeout_ms));
            }
            CniCall::Gc(GcRequest { container_ids }, reply) => {
                self.tear_down_sandboxes(|sandbox| {
                    let valid = sandbox
                        .container_id
                        .as_ref()
                        .is_none_or(|id| container_ids.contains(id));
                    !valid && !sandbox.netns.exists()
                });
                _ = reply.send(());
            }
            CniCall::Status(reply) => {
                _ = reply.send(match self.initial_sync {
                    InitialSync::Done => Ok(()),
                    InitialSync::Pending => {
                        Err("the initial cluster sync has not completed".into())
                    }
                });
            }
        }
    }

    /// Executes all pending steps, then completes the CNI calls that are ready.
    async fn reconcile(&mut self) {
        let acks = self.parts.acks.borrow_and_update().clone();
        self.parts.state.set_acks(acks);
        self.register_sandboxes().await;
        self.scan_for_sandboxes().await;
        loop {
            self.polled_at = Instant::now();
            let steps = self.parts.state.next_steps(self.polled_at);
            if steps.is_empty() {
                break;
            }
            for step in steps {
                self.execute(step).await;
            }
        }
        self.publish();
        self.sync_host_rules().await;
        self.take_over_host().await;
        self.parts.ready.ready();
        self.complete_adds();
        cni_del::complete(&mut self.pending_dels, &self.parts.acks.borrow());
    }

    async fn execute(&mut self, step: Step) {
        match step {
            Step::Capture { sandbox, options } => self.capture(&sandbox, options).await,
            Step::CheckDnsListener { sandbox } => self.check_dns_listener(&sandbox).await,
            Step::ReduceCapture {
                sandbox,
                options,
                scope,
            } => self.reduce_capture(&sandbox, options, scope).await,
            Step::Release { sandbox } => self.release(&sandbox).await,
            Step::Annotate {
                uid,
                namespace,
                name,
                value,
            } => self.annotate(&uid, &namespace, &name, value).await,
            Step::CheckUdpListeners { sandbox } => self.check_udp_listeners(&sandbox).await,
            Step::AnnotateUdp {
                uid,
                namespace,
                name,
                value,
            } => self.annotate_udp(&uid, &namespace, &name, value).await,
            Step::RemoveSandbox { sandbox } => {
                let Sandbox {
                    namespace,
                    name,
                    uid,
                    ..
                } = &*sandbox;
                info!(namespace, name, uid, "pod is gone");
                self.remove_sandbox(&sandbox);
                let key = ObjectKey::namespaced(Kind::Pod, namespace.clone(), name.clone());
                if !self.parts.state.has_pod(namespace, name)
                    && let Err(error) = self.parts.status.on_deleted(&key)
                {
                    warn!(%error, "failed to remove the status of a deleted pod");
                }
            }
        }
    }

    /// Publishes the desired pods to the ZDS server if they have changed.
    fn publish(&self) {
        let pods = self
            .parts
            .state
            .desired_pods()
            .into_iter()
            .map(|(uid, desired)| {
                let netns = desired.netns.and_then(|_| self.netns.get(uid).cloned());
                let pod = DesiredPod {
                    name: desired.pod.name.clone(),
                    namespace: desired.pod.namespace.clone(),
                    service_account: desired.pod.service_account.clone(),
                    netns,
                    intent: desired.intent,
                    holds_syns: self.parts.state.syns_of(desired.pod)
                        == crate::rules::plan::Syns::Held,
                };
                (uid.to_owned(), pod)
            });
        let desired: DesiredPods = pods.collect();
        metrics::gauge!("redirect_captured_pods").set(desired.len() as f64);
        let uncaptured = self.parts.state.uncaptured_pods();
        metrics::gauge!("redirect_uncaptured_pods").set(uncaptured as f64);
        let without_listener = self.parts.state.missing_dns_listeners();
        metrics::gauge!("redirect_dns_unanswered_pods").set(without_listener as f64);
        self.parts.desired.send_if_modified(|current| {
            let changed = current.as_deref() != Some(&desired);
            if changed {
                *current = Some(Arc::new(desired));
            }
            changed
        });
    }

    async fn sync_host_rules(&mut self) {
        let members = self.parts.state.members();
        if self.members.as_ref() == Some(&members) {
            return;
        }
        let Host { netns, options } = self.parts.host.clone();
        let desired = members.clone();
        match blocking(move || program::apply_host(&netns, &options, &desired)).await {
            Ok(_) => self.members = Some(members),
            Err(cause) => {
                // Retried on the next reconcile, or at the next rule check at the latest.
                error!(%cause, "failed to update the host's rules for probes");
                metrics::counter!("redirect_failures_total", "step" => "host").increment(1);
            }
        }
    }

    /// Deletes Istio's host rules once every mesh pod has ours. A pod with Istio's rules accepts only probes that
    /// Istio's host rules SNAT.
    async fn take_over_host(&mut self) {
        if self.takeover != Takeover::Pending || self.members.is_none() {
            return;
        }
        let state = &self.parts.state;
        if state
            .desired_pods()
            .keys()
            .any(|uid| state.plan(uid).is_none())
        {
            return;
        }
        let netns = self.parts.host.netns.clone();
        let lock = host_path(&self.parts.host_root, &via_init_root("/run/xtables.lock"));
        self.takeover = match blocking(move || program::take_over_host(&netns, lock)).await {
            Ok(true) => Takeover::Done,
            Ok(false) => Takeover::Failed,
            Err(error) => {
                warn!(%error, "failed to check for Istio's rules on the node");
                Takeover::Failed
            }
        };
    }

    /// Removes the matching sandboxes and returns their pod UIDs.
    fn tear_down_sandboxes(&mut self, matches: impl Fn(&Sandbox) -> bool) -> Vec<String> {
        let removed: Vec<_> = self
            .parts
            .state
            .sandboxes()
            .filter(|sandbox| matches(sandbox))
            .cloned()
            .collect();
        for sandbox in &removed {
            let Sandbox {
                namespace,
                name,
                uid,
                ..
            } = &**sandbox;
            info!(namespace, name, uid, "sandbox is gone");
            self.remove_sandbox(sandbox);
            self.parts.state.sandbox_torn_down(uid);
        }
        removed.iter().map(|sandbox| sandbox.uid.clone()).collect()
    }

    fn remove_sandbox(&mut self, sandbox: &Sandbox) {
        self.netns.remove(&sandbox.uid);
        self.parts.state.sandbox_removed(&sandbox.uid);
        if let Err(error) = self.parts.checkpoints.remove(&sandbox.uid) {
            warn!(%error, "failed to remove pod checkpoint");
        }
    }

    /// Opens the namespace of a checkpointed sandbox and verifies that it is still the same one.
    fn open_netns(&self, sandbox: &Sandbox) -> Result<Netns, String> {
        let path = host_path(&self.parts.host_root, &sandbox.netns);
        let netns = Netns::open(&path)
            .map_err(|cause| format!("network namespace {}: {cause}", path.display()))?;
        if netns.id() != sandbox.netns_id() {
            return Err(format!(
                "network namespace {} has been replaced",
                path.display()
            ));
        }
        self.verify_netns(&sandbox.uid, &netns, &path, &sandbox.ips)?;
        Ok(netns)
    }

    /// Verifies that a network namespace belongs to the pod.
    fn verify_netns(
        &self,
        uid: &str,
        netns: &Netns,
        path: &Path,
        ips: &[IpAddr],
    ) -> Result<(), String> {
        let addresses = netns
            .addresses()
            .map_err(|cause| format!("addresses of the pod: {cause}"))?;
        let info = NetnsInfo {
            id: netns.id(),
            addresses: &addresses,
        };
        let state = &self.parts.state;
        let is_running = |other: &Sandbox| match self.initial_sync {
            InitialSync::Done => !matches!(
                state.desired(&other.uid),
                DesiredState::Deleted | DesiredState::Terminated
            ),
            // Before the initial sync, assume that every pod is still running.
            InitialSync::Pending => true,
        };
        // Only open namespaces count: the IDs of others may have been reused.
        let others = state
            .sandboxes()
            .map(|sandbox| &**sandbox)
            .filter(|other: &&Sandbox| {
                other.uid != uid && self.netns.contains_key(&other.uid) && is_running(other)
            });
        netns_check::verify(info, self.parts.host.netns.id(), ips, others).map_err(|mismatch| {
            metrics::counter!("redirect_wrong_namespaces_total", "reason" => mismatch.label())
                .increment(1);
            format!("network namespace {} {mismatch}", path.display())
        })
    }

    /// The earliest deadline or retry time.
    fn next_wakeup(&self) -> Option<Instant> {
        // An ADD that is past its deadline waits for as long as a ztunnel is connected.
        let recheck = self.polled_at + Duration::from_millis(250);
        let deadlines = self.pending_adds.iter().map(PendingAdd::deadline);
        let deadlines = deadlines.map(|at| if at > self.polled_at { at } else { recheck });
        deadlines
            .chain(self.pending_dels.iter().map(PendingDel::deadline))
            .chain(self.parts.state.next_retry(self.polled_at))
            .chain(self.next_scan_at())
            .min()
    }
}

/// Resolves a host path that the agent has not mounted through the root of the host's PID 1.
fn via_init_root(path: &str) -> PathBuf {
    host_path("/proc/1/root".as_ref(), path.as_ref())
}

pub(crate) fn host_path(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work)
        .await
        .expect("broken invariant: blocking work neither panics nor is cancelled")
}
