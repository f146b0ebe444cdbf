// SPDX-License-Identifier: Apache-2.0
//! The main controller loop: applies cluster events to the index, publishes the result to the xDS cache and queues
//! status updates.
//!
//! Events are debounced into batches. Resources are published before status is written, and status writes never delay a
//! push.

pub mod remote;
pub mod source;
pub(crate) mod stored;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use cluster::{Batch, Client, Event, Events, Kind, ObjectKey, Source, StatusWriter};
use futures_util::{StreamExt as _, stream};
use model::index::status::compute_updates;
use model::index::{Changes, Index, Unread};
use model::input::istio::request_authentication::{JwksSource, JwksSources};
use model::output::xds::ResourceType;
use multicluster::{Clusters, RemoteClusters};
use ops::health::ReadyHandle;
use ops::shutdown::DrainSignal;
use ops::task;
use parking_lot::RwLock;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;

use self::stored::Restored;
use crate::clock::now;
use crate::config::Config;
use crate::controllers::jwks::{JwksFetcher, JwksUpdate};
use crate::controllers::leader::Leadership;
use crate::controllers::status::{StatusQueue, write_all};
use crate::controllers::{jwks, references};
use crate::inputs::{Input, InputKind, UnknownInputs};
use crate::modules::Modules;
use crate::xds::cache::XdsCache;
use crate::xds::connections::Connections;

/// Debounce: a batch ends after this long without a new event.
const DEBOUNCE_AFTER: Duration = Duration::from_millis(15);
/// The longest that an event is debounced. After an idle period of this length, an API server event is applied at once,
/// because it is atomic and usually comes alone. Directory events are always debounced, because files are written one
/// by one.
const DEBOUNCE_MAX: Duration = Duration::from_millis(50);
/// The kinds that are not debounced.
const ROUTE_KINDS: [Kind; 5] = [
    Kind::HTTPRoute,
    Kind::GRPCRoute,
    Kind::TLSRoute,
    Kind::TCPRoute,
    Kind::VirtualService,
];
/// How long startup waits for JWKS, and again for the referenced CA bundles and Secrets, so that proxies are not first
/// sent a configuration without them.
const INITIAL_FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a change waits for the objects that it newly references, so that a listener that switches to another
/// certificate is never sent without one.
const REFERENCE_TIMEOUT: Duration = Duration::from_millis(500);
/// Status updates are computed in chunks of this many objects, so that the index is locked only briefly.
const STATUS_CHUNK: usize = 16;
/// How many chunks are written to an API server at the same time.
const CONCURRENT_STATUS_WRITES: usize = 4;
/// Retry interval for status updates that could not be written, for example on a full disk or while another replica is
/// the leader.
const STATUS_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How often policies are checked for different decisions while an Istio ztunnel is connected.
const MIXED_ZTUNNELS_INTERVAL: Duration = Duration::from_secs(2);

/// The state shared by all components of the control plane.
#[derive(Debug, Clone)]
pub struct SharedState {
    /// The model of the cluster.
    pub index: Arc<RwLock<Index>>,
    /// The resources served over xDS.
    pub xds_cache: Arc<XdsCache>,
    /// The current problems of the event source, such as invalid manifests.
    pub source_problems: Arc<RwLock<Vec<cluster::Diagnostic>>>,
    /// The open xDS streams.
    pub connections: Arc<Connections>,
    /// Signals that the index has a new report on an ingress Gateway.
    pub gateways_changed: Arc<Notify>,
    /// The settings of this cluster.
    pub own_cluster: Arc<remote::OwnCluster>,
    /// The state of the remote clusters. None while multi-cluster support is off.
    pub remotes: Option<Clusters>,
    /// The answers for Linkerd's sidecars. None while Linkerd support is off.
    pub linkerd: Option<linkerd_api::Discovery>,
    pub(crate) status_queue: Arc<StatusQueue>,
    pub(crate) modules: Arc<Modules>,
    pub(crate) unknown_inputs: Arc<UnknownInputs>,
    /// Why inputs are not stored.
    pub(crate) storage_problems: Arc<RwLock<Vec<String>>>,
    /// Whether the exports of remote clusters have changed since they were stored.
    pub(crate) remotes_changed: Arc<AtomicBool>,
}

/// Applies cluster events to the index until shutdown.
#[derive(Debug)]
pub struct Controller {
    source: Source,
    remotes: Option<RemoteClusters>,
    /// How long startup waits for the remote clusters.
    remote_timeout: Duration,
    state: SharedState,
    reported: BTreeSet<String>,
    jwks_sources: watch::Sender<JwksSources>,
    jwks_rx: mpsc::Receiver<JwksUpdate>,
    /// The objects to poll. Without an API server, it has no receiver.
    referenced: watch::Sender<references::Wanted>,
    references: mpsc::Receiver<references::Updates>,
    /// The control plane's own namespace.
    namespace: String,
    /// Empty after the first publication.
    restored: Restored,
}

/// Where the controller's objects come from.
pub(crate) struct Sources {
    pub(crate) own: Source,
    pub(crate) remotes: Option<RemoteClusters>,
    pub(crate) restored: Restored,
}

/// The status writer, and the leadership that decides whether this replica may use it.
#[derive(Debug, Clone)]
pub struct StatusSink {
    pub writer: StatusWriter,
    pub leadership: Leadership,
}

impl Controller {
    /// Spawns the controller loop, the fetchers of JWKS and referenced objects, and the status writer.
    pub(crate) fn start(
        sources: Sources,
        state: SharedState,
        (sink, fetcher): (StatusSink, JwksFetcher),
        client: Option<Client>,
        config: &Config,
        ready: ReadyHandle,
        drain: DrainSignal,
    ) {
        let (jwks_sources, sources_rx) = watch::channel(JwksSources::new());
        // The controller drains this quickly, and a fetcher can wait.
        let (jwks_tx, jwks_rx) = mpsc::channel(16);
        let fetch = jwks::run(sources_rx, jwks_tx, fetcher, drain.clone());
        task::spawn("JWKS fetcher", fetch);
        let (referenced, wanted) = watch::channel(references::Wanted::default());
        let (updates, references) = mpsc::channel(1);
        // Status files of different objects share directories, which a concurrent removal could delete.
        let concurrency = client.as_ref().map_or(1, |_| CONCURRENT_STATUS_WRITES);
        if let Some(client) = client {
            let (interval, unknown) = (config.poll_interval, Arc::clone(&state.unknown_inputs));
            let fetch = references::run(wanted, updates, client, interval, unknown, drain.clone());
            task::spawn("referenced objects", fetch);
        }
        let controller = Self {
            source: sources.own,
            remotes: sources.remotes,
            restored: sources.restored,
            remote_timeout: config.remote_cluster_timeout,
            state: state.clone(),
            reported: BTreeSet::new(),
            jwks_sources,
            jwks_rx,
            referenced,
            references,
            namespace: config.installation.namespace.clone(),
        };
        let synced = Arc::new(Notify::new());
        let running = controller.run(ready, Arc::clone(&synced), drain.clone());
        task::spawn("controller", running);
        let writing = write_conditions(state, (sink, concurrency), synced, drain);
        task::spawn("status writer", writing);
    }

    async fn run(mut self, ready: ReadyHandle, synced: Arc<Notify>, drain: DrainSignal) {
        let Some(batch) = self.initial_batch(&drain).await else {
            return;
        };
        let (changes, mut problems) = (self.apply(batch.events), batch.problems);
        let restored = self
            .restored
            .apply_remotes(&mut self.state.index.write(), &self.state.unknown_inputs);
        let changes = changes.merge(restored);
        let Some(changes) = self.with_remotes(changes, &mut problems, &drain).await else {
            return;
        };
        let jwks_changes = self.initial_jwks().await;
        let changes = changes.merge(jwks_changes);
        let changes = self.with_references(changes, INITIAL_FETCH_TIMEOUT).await;
        self.publish(changes, problems);
        self.restored = Restored::default();
        let counts = {
            let tables = self.state.xds_cache.read();
            let served = tables
                .waypoints(ResourceType::WaypointService)
                .map(|(_, table)| table.len())
                .sum();
            [
                tables.table(ResourceType::Address).len(),
                tables.table(ResourceType::Authorization).len(),
                served,
            ]
        };
        tracing::info!(
            addresses = counts[0],
            authorizations = counts[1],
            waypoint_services = counts[2],
            "initial cluster sync complete"
        );
        if let Some(discovery) = &self.state.linkerd {
            discovery.set_synced();
        }
        ready.ready();
        synced.notify_one();
        let mut published = Instant::now();
        let mut mixed_check = tokio::time::interval(MIXED_ZTUNNELS_INTERVAL);
        mixed_check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut mixed_checked = None;
        loop {
            let batch = tokio::select! {
                batch = self.source.next() => batch,
                remote_changes = remote::next(&mut self.remotes) => {
                    let changes = remote::apply(&self.state, remote_changes);
                    let problems = self.state.source_problems.read().clone();
                    self.publish(changes, problems);
                    continue;
                }
                Some((source, keys)) = self.jwks_rx.recv() => {
                    let changes = self.set_jwks(source, keys);
                    let problems = self.state.source_problems.read().clone();
                    self.publish(changes, problems);
                    continue;
                }
                Some(updates) = self.references.recv() => {
                    let changes = self.apply_references(updates);
                    let changes = self.with_references(changes, REFERENCE_TIMEOUT).await;
                    let problems = self.state.source_problems.read().clone();
                    self.publish(changes, problems);
                    continue;
                }
                rejections = self.state.connections.changed_rejections() => {
                    let changes = self.state.index.write().set_rejections(&rejections);
                    let problems = self.state.source_problems.read().clone();
                    self.publish(changes, problems);
                    continue;
                }
                reports = self.state.connections.plugins.changed() => {
                    let changes = self.state.index.write().set_load_reports(reports);
                    let problems = self.state.source_problems.read().clone();
                    self.publish(changes, problems);
                    continue;
                }
                _ = mixed_check.tick() => {
                    self.check_mixed_ztunnels(&mut mixed_checked);
                    continue;
                }
                () = drain.requested() => return,
            };
            let skip_debounce =
                self.source.has_atomic_changes() && published.elapsed() >= DEBOUNCE_MAX;
            let batch = match skip_debounce {
                true => batch,
                false => self.debounce(batch).await,
            };
            let changes = self.apply(batch.events);
            self.request_jwks();
            let changes = self.with_references(changes, REFERENCE_TIMEOUT).await;
            self.publish(changes, batch.problems);
            published = Instant::now();
        }
    }

    /// Applies local events, which may change which services are global.
    fn apply(&self, events: Events) -> Changes {
        let mut index = self.state.index.write();
        let changes = match &self.state.linkerd {
            None => index.apply(events),
            Some(discovery) => {
                let mut changed = linkerd_api::Changed::default();
                let changes = index.apply(events.into_iter().inspect(|event| changed.add(event)));
                discovery.notify(changed);
                changes
            }
        };
        if let Some(remotes) = &self.remotes {
            remotes.set_scope(index.service_scope());
        }
        changes
    }

    /// Waits for the remote clusters for a bounded time, so that a restart does not take their endpoints from the
    /// proxies. Adds what they and the own cluster change meanwhile. Returns None on shutdown.
    async fn with_remotes(
        &mut self,
        mut changes: Changes,
        problems: &mut Vec<cluster::Diagnostic>,
        drain: &DrainSignal,
    ) -> Option<Changes> {
        let Some(mut clusters) = self.state.remotes.clone() else {
            return Some(changes);
        };
        let deadline = Instant::now() + self.remote_timeout;
        loop {
            let more = tokio::select! {
                _ = tokio::time::timeout_at(deadline, clusters.settled()) => break,
                remote_changes = remote::next(&mut self.remotes) => remote::apply(&self.state, remote_changes),
                batch = self.source.next() => {
                    *problems = batch.problems;
                    self.apply(batch.events)
                }
                () = drain.requested() => return None,
            };
            changes = changes.merge(more);
        }
        let queued = self.remotes.as_mut().map(RemoteClusters::queued);
        Some(changes.merge(remote::apply(&self.state, queued.unwrap_or_default())))
    }

    /// Collects batches until no security resource of unknown scope can be missing. Until then nothing is published, so
    /// that proxies keep their configuration. Returns None on shutdown.
    async fn initial_batch(&mut self, drain: &DrainSignal) -> Option<Batch> {
        let mut batch = self.source.next().await;
        if !batch.incomplete {
            return Some(batch);
        }
        tracing::error!(
            "not ready: a manifest that cannot be read may hold a policy; fix or remove it"
        );
        // Only the latest event of each object is kept, however long this takes.
        let mut objects = BTreeMap::new();
        loop {
            for event in mem::take(&mut batch.events) {
                match event {
                    Event::Applied(object) => objects.insert(object.key(), object),
                    Event::Deleted(key) => objects.remove(&key),
                };
            }
            if !batch.incomplete {
                batch.events = objects.into_values().collect();
                return Some(batch);
            }
            self.report(BTreeSet::new(), &batch.problems);
            *self.state.source_problems.write() = batch.problems;
            batch = tokio::select! {
                batch = self.source.next() => batch,
                () = drain.requested() => return None,
            };
        }
    }

    /// Marks the policies that a connected Istio ztunnel evaluates differently. `checked` is the generation of the last
    /// check that found such a ztunnel.
    fn check_mixed_ztunnels(&mut self, checked: &mut Option<u64>) {
        let generation = self.state.xds_cache.read().generation();
        let current = self
            .state
            .connections
            .has_istio_ztunnel()
            .then_some(generation);
        if mem::replace(checked, current) == current {
            return;
        }
        let policies = current.map(|_| self.state.index.read().caller_dependent_policies());
        let changes = self
            .state
            .index
            .write()
            .set_caller_dependent(policies.unwrap_or_default());
        let problems = self.state.source_problems.read().clone();
        self.publish(changes, problems);
    }

    /// Updates and returns the set of JWKS to fetch.
    fn request_jwks(&self) -> BTreeSet<JwksSource> {
        let sources = self.state.index.write().jwks_sources();
        self.jwks_sources.send_if_modified(|current| {
            let changed = *current != sources;
            if changed {
                current.clone_from(&sources);
                let names = sources.values().flatten().map(Input::of_jwks);
                let names: BTreeSet<_> = names.map(|input| input.name).collect();
                let unknown = &self.state.unknown_inputs;
                unknown.retain(InputKind::Jwks, |name| names.contains(name));
            }
            changed
        });
        sources.into_values().flatten().collect()
    }

    /// Applies the result of a fetch. After a failure, the keys that were fetched or restored stay in use.
    fn set_jwks(&self, source: JwksSource, keys: Result<String, String>) -> Changes {
        let mut index = self.state.index.write();
        let input = Input::of_jwks(&source);
        match &keys {
            Ok(_) => self.state.unknown_inputs.clear(&input),
            Err(error) if index.fetched_jwks().any(|(_, other, _)| *other == source) => {
                self.state.unknown_inputs.fail(input, error);
            }
            Err(_) => {}
        }
        index.set_jwks(source, keys)
    }

    /// Restores the stored JWKS, and waits until each fetch has succeeded or failed, for at most
    /// [`INITIAL_FETCH_TIMEOUT`].
    async fn initial_jwks(&mut self) -> Changes {
        let mut missing = self.request_jwks();
        let mut changes = Changes::default();
        for source in &missing {
            if let Some(keys) = self.restored.jwks(source, &self.state.unknown_inputs) {
                let restored = self.state.index.write().set_jwks(source.clone(), Ok(keys));
                changes = changes.merge(restored);
            }
        }

        let deadline = Instant::now() + INITIAL_FETCH_TIMEOUT;
        while !missing.is_empty() {
            match tokio::time::timeout_at(deadline, self.jwks_rx.recv()).await {
                Ok(Some((source, keys))) => {
                    missing.remove(&source);
                    changes = changes.merge(self.set_jwks(source, keys));
                }
                Ok(None) | Err(_) => break,
            }
        }
        changes
    }

    /// Updates the set of objects to poll, waits for the new ones for at most `timeout`, and adds what they change.
    async fn with_references(&mut self, mut changes: Changes, timeout: Duration) -> Changes {
        if self.referenced.is_closed() {
            return changes;
        }
        let deadline = Instant::now() + timeout;
        let mut missing = BTreeSet::new();
        loop {
            // What an object refers to, such as the Secret with a certificate's CA, is known only after its change.
            if let Some(unknown) = self.request_references(&mut missing) {
                changes = changes.merge(unknown);
                continue;
            }
            if missing.is_empty() {
                return changes;
            }

            let updates = tokio::time::timeout_at(deadline, self.references.recv()).await;
            let Ok(Some(updates)) = updates else {
                return changes;
            };
            for object in updates.objects() {
                missing.remove(object);
            }
            changes = changes.merge(self.apply_references(updates));
        }
    }

    fn apply_references(&self, updates: references::Updates) -> Changes {
        self.referenced.send_if_modified(|wanted| {
            for object in updates.objects() {
                wanted.unread.remove(object);
            }
            // The poller has nothing to do for it.
            false
        });
        updates.apply(&mut self.state.index.write())
    }

    /// Updates the set of objects to poll. The new ones are added to `missing`, and are unknown until they are read.
    /// Returns what that changes, or `None` if there is no new one.
    fn request_references(&self, missing: &mut BTreeSet<ObjectKey>) -> Option<Changes> {
        let mut index = self.state.index.write();
        let mut wanted = references::Wanted::from_index(&index, &self.namespace);
        let (new, dropped) = {
            let current = self.referenced.borrow();
            wanted.unread.clone_from(&current.unread);
            if *current == wanted {
                return None;
            }
            let (before, after) = (current.objects(), wanted.objects());
            let owned =
                |objects: BTreeSet<&ObjectKey>| Vec::from_iter(objects.into_iter().cloned());
            (owned(&after - &before), owned(&before - &after))
        };

        let mut unread = Vec::new();
        for object in dropped {
            missing.remove(&object);
            wanted.unread.remove(&object);
            unread.push((object, None));
        }
        for object in new {
            let authorities = self
                .restored
                .authorities(&object, &self.state.unknown_inputs);
            missing.insert(object.clone());
            wanted.unread.insert(object.clone());
            unread.push((object, Some(Unread::Unknown { authorities })));
        }
        self.referenced.send_replace(wanted);
        Some(index.set_unread(unread))
    }

    /// Extends `batch` with the events that arrive within the debounce window. A route from an API server ends the
    /// window: it goes to few proxies, so merging it with others saves little.
    async fn debounce(&mut self, mut batch: Batch) -> Batch {
        let max_deadline = Instant::now() + DEBOUNCE_MAX;
        let is_atomic = self.source.has_atomic_changes();
        let is_route =
            |event| matches!(event, Event::Applied(object) if ROUTE_KINDS.contains(&object.kind()));
        // Each event is decoded, so only the first few are looked at.
        let is_urgent = |batch: &Batch| is_atomic && batch.events.iter().take(8).any(is_route);
        let mut urgent = is_urgent(&batch);
        while !urgent {
            let deadline = max_deadline.min(Instant::now() + DEBOUNCE_AFTER);
            match tokio::time::timeout_at(deadline, self.source.next()).await {
                Ok(next) => {
                    urgent = is_urgent(&next);
                    batch.events.append(next.events);
                    batch.problems = next.problems;
                }
                Err(_) => break,
            }
        }
        batch
    }

    fn publish(&mut self, changes: Changes, source_problems: Vec<cluster::Diagnostic>) {
        tracing::debug!(
            resources = changes.resources.len(),
            "applied cluster changes"
        );
        let modules = &self.state.modules;
        modules.publish(changes.resources, self.restored.inputs());
        let problems = {
            let index = self.state.index.read();
            let problems = index
                .problems()
                .map(|(object, problem)| format!("{object}: {problem}"));
            problems.collect::<BTreeSet<String>>()
        };
        self.report(problems, &source_problems);
        *self.state.source_problems.write() = source_problems;
        if !changes.gateways.is_empty() {
            self.state.gateways_changed.notify_one();
        }
        self.state.status_queue.add(changes.conditions);
    }

    /// Logs each problem once, when it appears, and updates the gauge.
    fn report(&mut self, mut problems: BTreeSet<String>, source_problems: &[cluster::Diagnostic]) {
        let serious = source_problems
            .iter()
            .filter(|p| p.severity != cluster::Severity::Info);
        problems.extend(serious.map(ToString::to_string));
        for problem in problems.difference(&self.reported) {
            tracing::warn!(problem, "invalid object");
        }
        let count = u32::try_from(problems.len()).unwrap_or(u32::MAX);
        metrics::gauge!("culvert_config_problems").set(f64::from(count));
        self.reported = problems;
    }
}

async fn write_conditions(
    state: SharedState,
    (sink, concurrency): (StatusSink, usize),
    synced: Arc<Notify>,
    drain: DrainSignal,
) {
    synced.notified().await;
    let StatusSink { writer, leadership } = sink;
    let queue = &state.status_queue;
    let (index, cleaner) = (Arc::clone(&state.index), writer.clone());
    let retained = tokio::task::spawn_blocking(move || {
        cleaner.retain(|object| index.read().status_target(object).is_some())
    });
    if let Ok(Err(error)) = retained.await {
        tracing::warn!(%error, "failed to remove stale status conditions");
    }
    let mut failed = BTreeSet::new();
    loop {
        tokio::select! {
            () = queue.notify.notified() => {}
            () = tokio::time::sleep(STATUS_RETRY_INTERVAL), if !failed.is_empty() => {}
            () = drain.requested() => return,
        }
        queue.pending.lock().append(&mut failed);
        let objects = mem::take(&mut *queue.pending.lock());
        if !leadership.is_held() {
            // A deleted object took its status with it. Dropping it bounds the queue on a non-leader.
            let index = state.index.read();
            failed = objects;
            failed.retain(|object| index.status_target(object).is_some());
            continue;
        }
        let write = |chunk: Vec<ObjectKey>| {
            let (index, writer, leadership) =
                (Arc::clone(&state.index), writer.clone(), leadership.clone());
            tokio::task::spawn_blocking(move || {
                let updates = compute_updates(&index.read(), &chunk.into_iter().collect(), now());
                write_all(&writer, &leadership, &updates)
            })
        };
        let chunks = stream::iter(objects).chunks(STATUS_CHUNK);
        let mut results = chunks.map(write).buffer_unordered(concurrency);
        while let Some(result) = results.next().await {
            // The runtime reports a panic in there; the next change retries.
            failed.append(&mut result.unwrap_or_default());
        }
    }
}
