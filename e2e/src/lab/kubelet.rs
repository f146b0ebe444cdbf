// SPDX-License-Identifier: Apache-2.0
//! The kubelets of both nodes: they run the cluster's Pod objects.
//!
//! ```text
//!  Pod appears ─► sandbox (retried until CNI ADD succeeds) ─► containers ─► probes ─► status
//!  Pod is deleted ─► SIGTERM, grace, SIGKILL ─► CNI DEL ─► status, record and the object itself removed
//! ```
//! Each pod has its own task. One watch on the manifest directory or the API server ([`crate::lab::objects`]) feeds
//! them all. With an API server this module is also the scheduler: an unscheduled pod goes to the node with the fewest
//! pods. It knows nothing about the mesh, whose daemons are ordinary pods.

mod container_state;
mod image;
mod linkerd;
mod plan;
mod pod;
mod reboot;
mod stand_in;
mod status;
mod upgrade;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use capture::Netns;
use cluster::{Event, Object, ObjectKey, RequestError};
use kinds::Pod;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::pod::PodRunner;
use crate::host::environment::Environment;
use crate::lab::cgroups::Cgroups;
use crate::lab::container::BinaryPaths;
use crate::lab::last_good::{LastGoodCache, WritePolicy};
use crate::lab::objects::ObjectStore;
use crate::lab::progress;
use crate::lab::sandbox::SandboxRuntime;
use crate::state::StateDir;
use crate::topology::{IpFamily, Layout, Location, Node, PodName, PrimaryCni};

/// Backoff between attempts to write to the API server.
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// Both kubelets.
pub(super) struct Kubelet {
    shared: Rc<KubeletState>,
    watcher: JoinHandle<()>,
    reboots: JoinHandle<()>,
    ready: watch::Receiver<PodCounts>,
}

/// The number of pods to run, and of ready pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct PodCounts {
    listed: bool,
    pods: usize,
    ready: usize,
}

struct KubeletState {
    state: StateDir,
    /// The network of the cluster's pods.
    network: &'static str,
    ip_family: IpFamily,
    hbone_engine: String,
    binaries: Rc<BinaryPaths>,
    objects: Rc<ObjectStore>,
    cgroups: Rc<Cgroups>,
    runtimes: BTreeMap<Node, SandboxRuntime>,
    namespaces: BTreeMap<Node, Netns>,
    workers: RefCell<HashMap<PodName, Worker>>,
    /// For the ports of stand-ins.
    services: RefCell<HashMap<ObjectKey, Arc<kinds::Service>>>,
    /// The whole lab is shutting down, so retries and long grace periods are skipped.
    shutting_down: Cell<bool>,
    /// The nodes that are rebooting, each with the pods to restart afterwards.
    rebooting: RefCell<HashMap<Node, HashMap<PodName, Arc<Pod>>>>,
    counts: watch::Sender<PodCounts>,
}

struct Worker {
    pod: Arc<Pod>,
    node: Node,
    uid: String,
    stop: CancellationToken,
    task: JoinHandle<()>,
    ready: bool,
}

impl Kubelet {
    /// Starts the kubelets of the cluster that `state` selects.
    pub(super) fn start(
        state: StateDir,
        layout: Layout,
        primary: PrimaryCni,
        ip_family: IpFamily,
        binaries: Rc<BinaryPaths>,
        objects: Rc<ObjectStore>,
        cgroups: Rc<Cgroups>,
    ) -> Result<Self> {
        let source = objects.source()?;
        let mut runtimes = BTreeMap::new();
        let mut namespaces = BTreeMap::new();
        for node in layout.nodes(state.cluster()).iter().copied() {
            runtimes.insert(
                node,
                SandboxRuntime::new(
                    state.clone(),
                    layout,
                    primary,
                    ip_family,
                    node,
                    binaries.clone(),
                )?,
            );
            namespaces.insert(
                node,
                Netns::open(state.netns(&Location::Node(node))).context("a node's namespace")?,
            );
        }
        let (counts, ready) = watch::channel(PodCounts::default());
        let shared = Rc::new(KubeletState {
            network: layout.network(state.cluster()),
            ip_family,
            hbone_engine: Environment::from_process().hbone_engine().to_owned(),
            state,
            binaries,
            objects,
            cgroups,
            runtimes,
            namespaces,
            workers: RefCell::default(),
            services: RefCell::default(),
            shutting_down: Cell::new(false),
            rebooting: RefCell::default(),
            counts,
        });
        let watcher = tokio::task::spawn_local(watch_pods(source, shared.clone()));
        let reboots = tokio::task::spawn_local(reboot::poll_requests(shared.clone()));
        Ok(Self {
            shared,
            watcher,
            reboots,
            ready,
        })
    }

    /// Waits until every pod that is listed runs and is ready.
    pub(super) async fn wait_ready(&mut self) -> Result<()> {
        let result = self
            .ready
            .wait_for(|counts| counts.listed && counts.ready == counts.pods)
            .await;
        result.map(drop).context("the kubelets have stopped")
    }

    /// One line for each pod that is not ready, with the reason.
    pub(crate) fn unready_pods(&self, state: &StateDir) -> String {
        let pods = state.pods().unwrap_or_default();
        let unready = pods.iter().filter(|pod| {
            pod.message.is_some() || pod.containers.iter().any(|container| !container.ready)
        });
        let lines: Vec<String> = unready
            .map(|pod| {
                let reason = pod.message.as_deref().unwrap_or("not ready");
                format!(
                    "  {}: {reason}; log: {}",
                    pod.pod,
                    state.log(&pod.pod.slug()).display()
                )
            })
            .collect();
        lines.join("\n")
    }

    /// Stops every pod.
    pub(super) async fn stop(self) {
        self.watcher.abort();
        self.reboots.abort();
        self.shared.shutting_down.set(true);
        let workers: Vec<Worker> = self
            .shared
            .workers
            .borrow_mut()
            .drain()
            .map(|(_, worker)| worker)
            .collect();
        for worker in &workers {
            worker.stop.cancel();
        }
        for worker in workers {
            let _joined = worker.task.await;
        }
    }
}

async fn watch_pods(mut source: cluster::Source, shared: Rc<KubeletState>) {
    let policy = match shared.objects.has_api_server() {
        true => WritePolicy::Always,
        false => WritePolicy::WhileBroken,
    };
    let mut cache = LastGoodCache::new(shared.state.last_good(), policy);
    loop {
        let batch = source.next().await;
        if let Err(error) = cache.update(&batch) {
            progress(format!("failed to write the last good objects: {error:#}"));
        }
        // Record uids and Services first: pods in the same batch need them.
        for event in batch.events.iter() {
            shared.objects.observe(&event);
            shared.observe_service(&event);
        }
        for event in batch.events {
            match event {
                Event::Applied(Object::Pod(pod)) => shared.on_pod_applied(pod).await,
                Event::Deleted(key) if key.kind == cluster::Kind::Pod => {
                    shared.on_pod_deleted(&key)
                }
                _ => {}
            }
        }
        shared.counts.send_modify(|counts| counts.listed = true);
        shared.update_counts();
    }
}

impl KubeletState {
    fn observe_service(&self, event: &Event) {
        let mut services = self.services.borrow_mut();
        match event {
            Event::Applied(object @ Object::Service(service)) => {
                services.insert(object.key(), service.clone())
            }
            Event::Deleted(key) => services.remove(key),
            Event::Applied(_) => None,
        };
    }

    async fn on_pod_applied(self: &Rc<Self>, pod: Arc<Pod>) {
        let Some(name) = name_of(&pod) else { return };
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let terminating = pod.metadata.deletion_timestamp.is_some();
        if let Some(worker) = self
            .workers
            .borrow()
            .get(&name)
            .filter(|worker| worker.uid == uid)
        {
            if terminating {
                worker.stop.cancel();
            }
            return;
        }
        if terminating {
            let (shared, name) = (self.clone(), name.clone());
            tokio::task::spawn_local(async move { shared.finalize(&name, &uid).await });
            return;
        }
        if name == crate::lab::mirror::name() {
            return;
        }
        let node_name = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
        if node_name.is_none_or(str::is_empty) && self.objects.has_api_server() {
            tokio::task::spawn_local(self.clone().schedule(name, pod));
            return;
        }
        let Some(node) = node_name
            .and_then(|node| node.parse().ok())
            .filter(|node| self.runtimes.contains_key(node))
        else {
            return;
        };
        if let Some(waiting) = self.rebooting.borrow_mut().get_mut(&node) {
            waiting.insert(name, pod);
            return;
        }
        // The same name with a different uid is a new pod. Stop the old one first.
        let old = self.workers.borrow_mut().remove(&name);
        if let Some(old) = old {
            old.stop.cancel();
            let _joined = old.task.await;
        }
        self.spawn_worker(name, pod, node);
    }

    fn spawn_worker(self: &Rc<Self>, name: PodName, pod: Arc<Pod>, node: Node) {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let stop = CancellationToken::new();
        let runner = PodRunner {
            shared: self.clone(),
            pod: pod.clone(),
            name: name.clone(),
            uid: uid.clone(),
            node,
            stop: stop.clone(),
            last_status: RefCell::default(),
        };
        let task = tokio::task::spawn_local(runner.run());
        self.workers.borrow_mut().insert(
            name,
            Worker {
                pod,
                node,
                uid,
                stop,
                task,
                ready: false,
            },
        );
    }

    fn on_pod_deleted(&self, key: &ObjectKey) {
        let name = PodName::new(key.namespace.as_deref().unwrap_or_default(), &key.name);
        if let Some(worker) = self.workers.borrow_mut().remove(&name) {
            worker.stop.cancel();
        }
        for waiting in self.rebooting.borrow_mut().values_mut() {
            waiting.remove(&name);
        }
    }

    /// Removes the object of a deleted pod that has stopped. Retries with backoff while the API server is unavailable.
    async fn finalize(&self, name: &PodName, uid: &str) {
        let mut backoff = INITIAL_BACKOFF;
        while !self.shutting_down.get() {
            let Err(error) = self.objects.finalize(&name.key(), uid).await else {
                return;
            };
            progress(format!("{name}: {error:#}"));
            if !self.objects.has_api_server() {
                return;
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// Binds a DaemonSet's pod to its node, and any other pod to the node with the fewest pods. Retries with backoff.
    async fn schedule(self: Rc<Self>, name: PodName, pod: Arc<Pod>) {
        let mut backoff = INITIAL_BACKOFF;
        let full = self.objects.full_pod(&pod, &name.key()).await;
        let required = full.ok().and_then(|pod| required_node(&pod));
        loop {
            let pods = |node: &Node| {
                let workers = self.workers.borrow();
                workers
                    .values()
                    .filter(|worker| worker.node == *node)
                    .count()
            };
            let Some(node) = required.or_else(|| self.runtimes.keys().copied().min_by_key(pods))
            else {
                return;
            };
            let Err(error) = self.objects.bind(&name.key(), node).await else {
                return;
            };
            // The pod was deleted (404) or is already bound (409).
            let done = error
                .downcast_ref::<RequestError>()
                .is_some_and(|error| matches!(error.code(), Some(404 | 409)));
            if done || self.shutting_down.get() {
                return;
            }
            progress(format!("{name}: cannot bind the pod to {node}: {error:#}"));
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    fn set_ready(&self, name: &PodName, uid: &str, ready: bool) {
        if let Some(worker) = self
            .workers
            .borrow_mut()
            .get_mut(name)
            .filter(|worker| worker.uid == uid)
        {
            worker.ready = ready;
        }
        self.update_counts();
    }

    fn update_counts(&self) {
        let workers = self.workers.borrow();
        let (pods, ready) = (
            workers.len(),
            workers.values().filter(|worker| worker.ready).count(),
        );
        self.counts.send_if_modified(|counts| {
            let changed = (counts.pods, counts.ready) != (pods, ready);
            (counts.pods, counts.ready) = (pods, ready);
            changed
        });
    }
}

/// The node that the DaemonSet controller set in a pod's node affinity.
fn required_node(pod: &Pod) -> Option<Node> {
    let affinity = pod
        .spec
        .as_ref()?
        .affinity
        .as_ref()?
        .node_affinity
        .as_ref()?;
    let required = affinity
        .required_during_scheduling_ignored_during_execution
        .as_ref()?;
    let field = required
        .node_selector_terms
        .first()?
        .match_fields
        .as_ref()?
        .first()?;
    field.values.as_ref()?.first()?.parse().ok()
}

fn name_of(pod: &Pod) -> Option<PodName> {
    Some(PodName::new(
        pod.metadata.namespace.as_deref()?,
        pod.metadata.name.as_deref()?,
    ))
}
