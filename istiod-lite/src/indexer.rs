// SPDX-License-Identifier: Apache-2.0
//! The indexer: applies cluster events to the index, publishes the result to the xDS cache and queues
//! status updates.
//!
//! Events are debounced into batches. Resources are published before status is written, and status writes never delay a
//! push.

pub(crate) mod copies;
mod dropped;
mod fetched;
mod host_ages;
pub(crate) mod offers;
pub mod remote;
pub(crate) mod stored;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use cluster::{Batch, Client, Event, Events, Source};
use model::index::{Changes, Index, OutdatedStartup};
use model::output::xds::ResourceType;
use multicluster::{Clusters, RemoteClusters};
use ops::health::ReadyHandle;
use ops::shutdown::DrainSignal;
use ops::task;
use parking_lot::RwLock;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

use self::dropped::DroppedInputs;
use self::fetched::FetchedInputs;
use self::offers::{Offer, Offered, Offers};
use self::stored::Restored;
use crate::config::Config;
use crate::controllers::istiod_detector::IstiodDetector;
use crate::controllers::jwks::JwksFetcher;
use crate::controllers::status::{Pace, StatusQueue, StatusSink};
use crate::held_bytes::HeldBytes;
use crate::inputs::exchange::CopyExchange;
use crate::inputs::{Input, UnknownInputs};
use crate::modules::Modules;
use crate::xds::cache::XdsCache;
use crate::xds::connections::Connections;

/// Debounce: a batch ends after this long without a new event.
const DEBOUNCE_AFTER: Duration = Duration::from_millis(15);
/// The longest that an event is debounced. After an idle period of this length, an API server event is applied at once,
/// because it is atomic and usually comes alone. Directory events are always debounced, because files are written one
/// by one.
const DEBOUNCE_MAX: Duration = Duration::from_millis(50);
/// How often policies are checked for different decisions while an Istio ztunnel is connected, and unknown remote
/// clusters for having been read or unlinked.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The check of policy rules is a full scan. It starts again after this many times its duration at the earliest.
const RULE_CHECK_PAUSE: u32 = 100;

struct RuleCheck {
    /// The time of the last batch of objects, and the generation of the resources.
    inputs: (Instant, u64),
    next_after: Instant,
}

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
    /// None while Linkerd support is off.
    pub(crate) linkerd: Option<crate::linkerd::Support>,
    pub(crate) status_queue: Arc<StatusQueue>,
    pub(crate) modules: Arc<Modules>,
    pub(crate) held_bytes: Arc<HeldBytes>,
    pub(crate) unknown_inputs: Arc<UnknownInputs>,
    pub(crate) dropped_inputs: Arc<RwLock<DroppedInputs>>,
    /// Why inputs are not stored.
    pub(crate) storage_problems: Arc<RwLock<Vec<String>>>,
    /// Counts the changes to the exports of remote clusters.
    pub(crate) remotes_version: Arc<AtomicU64>,
    pub(crate) offers: Offers,
    pub(crate) copies: Arc<CopyExchange>,
}

impl SharedState {
    /// Without remote clusters and Linkerd support.
    pub(crate) fn new(
        config: &Config,
        index: Index,
        unknown_inputs: Arc<UnknownInputs>,
        offers: Offers,
        copies: Arc<CopyExchange>,
    ) -> Self {
        let xds_cache = Arc::new(XdsCache::default());
        let held_bytes = Arc::new(HeldBytes::new(config.installation.consent.total_budget));
        let modules = Modules::new(
            Arc::clone(&xds_cache),
            Arc::clone(&unknown_inputs),
            config.modules.namespace_bytes,
            Arc::clone(&held_bytes),
        );
        Self {
            index: Arc::new(RwLock::new(index)),
            xds_cache,
            source_problems: Arc::default(),
            connections: Arc::default(),
            gateways_changed: Arc::default(),
            own_cluster: Arc::new(remote::OwnCluster::new(config)),
            remotes: None,
            linkerd: None,
            status_queue: Arc::default(),
            modules: Arc::new(modules),
            held_bytes,
            unknown_inputs,
            dropped_inputs: Arc::default(),
            storage_problems: Arc::default(),
            remotes_version: Arc::default(),
            offers,
            copies,
        }
    }
}

impl SharedState {
    /// Whether an input is unknown, and a replica has dropped it after its value here was read.
    fn has_dropped_value(&self, input: &Input) -> bool {
        let since = self.unknown_inputs.since(input);
        since.is_some_and(|since| self.dropped_inputs.read().was_dropped_since(input, since))
    }
}

/// Applies cluster events to the index until shutdown.
#[derive(Debug)]
pub struct Indexer {
    source: Source,
    remotes: Option<RemoteClusters>,
    /// How long startup waits for the remote clusters.
    remote_timeout: Duration,
    state: SharedState,
    reported: BTreeSet<String>,
    fetched: FetchedInputs,
    offers: mpsc::Receiver<Offer>,
    serving_istiod: Option<IstiodDetector>,
}

/// Where the indexer's objects come from.
pub(crate) struct Sources {
    pub(crate) own: Source,
    pub(crate) remotes: Option<RemoteClusters>,
    pub(crate) restored: Restored,
    pub(crate) offers: mpsc::Receiver<Offer>,
    /// Set while Kubernetes' Ingresses are left to Istio's control plane.
    pub(crate) serving_istiod: Option<IstiodDetector>,
}

impl Indexer {
    /// Spawns the indexer's loop, the fetchers of JWKS and referenced objects, and the status writer. The result
    /// gets the reason if the replica must not go on.
    pub(crate) fn start(
        sources: Sources,
        state: SharedState,
        (sink, fetcher): (StatusSink, JwksFetcher),
        client: Option<Client>,
        config: &Config,
        ready: ReadyHandle,
        drain: DrainSignal,
    ) -> oneshot::Receiver<OutdatedStartup> {
        let pace = client
            .as_ref()
            .map_or(Pace::DIRECTORY, |_| Pace::API_SERVER);
        let indexer = Self {
            source: sources.own,
            remotes: sources.remotes,
            offers: sources.offers,
            serving_istiod: sources.serving_istiod,
            remote_timeout: config.remote_cluster_timeout,
            state: state.clone(),
            reported: BTreeSet::new(),
            fetched: FetchedInputs::start(
                &state,
                sources.restored,
                fetcher,
                client,
                config,
                &drain,
            ),
        };
        let synced = Arc::new(Notify::new());
        let running = Box::pin(indexer.run(ready, Arc::clone(&synced), drain.clone()));
        let (fail, failed) = oneshot::channel();
        task::spawn("controller", async move {
            if let Err(error) = running.await {
                _ = fail.send(error);
            }
        });
        task::spawn("status writer", async move {
            synced.notified().await;
            sink.run(state.index, state.status_queue, pace, drain).await;
        });
        failed
    }

    async fn run(
        mut self,
        ready: ReadyHandle,
        synced: Arc<Notify>,
        drain: DrainSignal,
    ) -> Result<(), OutdatedStartup> {
        let Some(batch) = self.initial_batch(&drain).await else {
            return Ok(());
        };
        let ages = host_ages::decode(self.fetched.restored().inputs());
        self.state.index.write().restore_host_ages(ages);
        let (changes, mut problems) = (self.apply(batch.events), batch.problems);
        let restored = self.fetched.restored().inputs();
        let exports = restored.filter_map(|stored| remote::adopt(&self.state, stored));
        let changes = exports.fold(changes, Changes::merge);
        let Some(changes) = self.with_remotes(changes, &mut problems, &drain).await else {
            return Ok(());
        };
        let changes = changes.merge(remote::remove_unlinked(&self.state).unwrap_or_default());
        let changes = self.fetched.with_initial(changes).await;
        // On a flat network, a proxy that loses a remote pod would send plaintext to its address.
        let unknown = remote::unknown_clusters(&self.state);
        self.state.xds_cache.set_unknown_clusters(unknown);
        self.publish(changes, problems);
        self.fetched.drop_restored();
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
        if let Some(linkerd) = &self.state.linkerd {
            linkerd.discovery.set_synced();
        }
        ready.ready();

        // The status writer would otherwise remove the conditions of this check at each start, and then add them again.
        let published = Instant::now();
        let mut rule_check = None;
        self.check_rules(&mut rule_check, published);
        synced.notify_one();
        self.follow(published, rule_check, drain).await
    }

    /// Publishes each change after the initial sync.
    async fn follow(
        &mut self,
        mut published: Instant,
        mut rule_check: Option<RuleCheck>,
        drain: DrainSignal,
    ) -> Result<(), OutdatedStartup> {
        let mut periodic = tokio::time::interval(CHECK_INTERVAL);
        periodic.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut mixed_checked = None;
        loop {
            let batch = tokio::select! {
                batch = self.source.next() => batch,
                remote_changes = remote::next(&mut self.remotes) => {
                    let changes = remote::apply(&self.state, remote_changes);
                    self.publish_changes(changes);
                    continue;
                }
                Some(update) = self.fetched.next() => {
                    let changes = self.fetched.apply(update).await;
                    self.publish_changes(changes);
                    continue;
                }
                rejections = self.state.connections.changed_rejections() => {
                    let changes = self.state.index.write().set_rejections(&rejections);
                    self.publish_changes(changes);
                    continue;
                }
                reports = self.state.connections.plugins.changed() => {
                    let changes = self.state.index.write().set_load_reports(reports);
                    self.publish_changes(changes);
                    continue;
                }
                missing = self.state.connections.missing_keys.changed() => {
                    let changes = self.state.index.write().set_missing_keys(missing);
                    self.publish_changes(changes);
                    continue;
                }
                Some(offer) = self.offers.recv() => {
                    _ = offer.adopted.send(self.adopt(&offer.values).await?);
                    continue;
                }
                _ = periodic.tick() => {
                    if let Some(changes) = remote::remove_unlinked(&self.state) {
                        self.publish_changes(changes);
                    }
                    if self.serving_istiod.take_if(|istiod| !istiod.presence().is_live()).is_some() {
                        let changes = self.state.index.write().serve_ingresses();
                        let changes = self.fetched.with_new(changes).await;
                        self.publish_changes(changes);
                    }
                    if let Some(changes) = self.state.linkerd.as_ref().and_then(|linkerd| linkerd.update(&self.state.index)) {
                        self.publish_changes(changes);
                    }
                    let changes = self.state.index.write().set_held_bytes(self.state.held_bytes.sum());
                    if let Some(changes) = changes {
                        self.publish_changes(changes);
                    }
                    self.check_mixed_ztunnels(&mut mixed_checked);
                    self.check_rules(&mut rule_check, published);
                    let unknown = remote::unknown_clusters(&self.state);
                    self.state.xds_cache.retain_unknown_clusters(&unknown);
                    continue;
                }
                () = drain.requested() => return Ok(()),
            };
            let skip_debounce =
                self.source.has_atomic_changes() && published.elapsed() >= DEBOUNCE_MAX;
            let batch = match skip_debounce {
                true => batch,
                false => self.debounce(batch).await,
            };
            let changes = self.apply(batch.events);
            let changes = self.fetched.with_new(changes).await;
            self.publish(changes, batch.problems);
            published = Instant::now();
        }
    }

    /// Publishes the offered values that were confirmed later than this replica's, and returns their inputs.
    async fn adopt(&mut self, offered: &Offered) -> Result<BTreeSet<Input>, OutdatedStartup> {
        let mut adopted = BTreeSet::new();
        let mut changes = Changes::default();

        for other in offered.values() {
            self.state.dropped_inputs.write().adopt(other);
        }

        // The mesh configuration comes first, because it decides which other inputs are needed.
        if let Some(other) = offered.get(&Input::mesh_config())
            && self.state.unknown_inputs.is_older_than(other)
            && let Ok(text) = str::from_utf8(&other.value)
        {
            changes = {
                let mut index = self.state.index.write();
                let changes = index.adopt_mesh_config(text)?;
                self.state.unknown_inputs.restore(other);
                changes
            };
            changes = changes.merge(self.apply(Events::default()));
            changes = self.fetched.with_new(changes).await;
            adopted.insert(other.input.clone());
        }

        for other in offered.values() {
            if let Some(exports) = remote::adopt(&self.state, other) {
                changes = changes.merge(exports);
                adopted.insert(other.input.clone());
            }
        }
        changes = changes.merge(self.fetched.adopt_jwks(offered, &mut adopted));
        changes = changes.merge(self.fetched.adopt_authorities(offered, &mut adopted));
        self.fetched.pass_over_unused(offered);
        changes = changes.merge(self.fetched.forget_dropped());
        changes = changes.merge(remote::remove_unlinked(&self.state).unwrap_or_default());

        for input in &adopted {
            tracing::debug!(%input, "using the value that another replica has read later");
        }
        self.publish_changes(changes);
        Ok(adopted)
    }

    /// Applies local events, which may change which services are global.
    fn apply(&self, events: Events) -> Changes {
        let mut index = self.state.index.write();
        let changes = match &self.state.linkerd {
            None => index.apply(events),
            Some(linkerd) => {
                let mut changed = linkerd_api::Changed::default();
                let changes = index.apply(events.into_iter().inspect(|event| changed.add(event)));
                linkerd.discovery.notify(changed);
                changes
            }
        };
        let changes = changes.merge(index.record_host_ages());
        if let Some(remotes) = &self.remotes {
            remotes.set_interest(&index.interest());
        }
        match index.mesh_config_error() {
            Some(error) => self.state.unknown_inputs.fail(Input::mesh_config(), &error),
            None => self.state.unknown_inputs.clear(&Input::mesh_config()),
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

    /// Marks the policies whose rules cannot work, if objects or resources have changed since the `last` check.
    fn check_rules(&mut self, last: &mut Option<RuleCheck>, published: Instant) {
        let inputs = (published, self.state.xds_cache.read().generation());
        let start = Instant::now();
        if last
            .as_ref()
            .is_some_and(|last| last.inputs == inputs || start < last.next_after)
        {
            return;
        }

        let findings = self.state.index.read().rule_findings();
        let conditions = self.state.index.write().set_rule_findings(findings);
        *last = Some(RuleCheck {
            inputs,
            next_after: start + start.elapsed() * RULE_CHECK_PAUSE,
        });
        if !conditions.is_empty() {
            self.publish_changes(Changes {
                conditions,
                ..Changes::default()
            });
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
        self.publish_changes(changes);
    }

    /// Extends `batch` with the events that arrive within the debounce window. A route from an API server ends the
    /// window: it goes to few proxies, so merging it with others saves little.
    async fn debounce(&mut self, mut batch: Batch) -> Batch {
        let max_deadline = Instant::now() + DEBOUNCE_MAX;
        let is_atomic = self.source.has_atomic_changes();
        let is_route = |event| matches!(event, Event::Applied(object) if object.kind().is_route());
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

    /// Publishes changes that do not come from the event source.
    fn publish_changes(&mut self, changes: Changes) {
        let problems = self.state.source_problems.read().clone();
        self.publish(changes, problems);
    }

    fn publish(&mut self, changes: Changes, source_problems: Vec<cluster::Diagnostic>) {
        tracing::debug!(
            resources = changes.resources.len(),
            "applied cluster changes"
        );
        let modules = &self.state.modules;
        modules.publish(changes.resources, self.fetched.restored().inputs());
        let problems = {
            let index = self.state.index.read();
            let problems = index
                .problems()
                .map(|(object, problem)| format!("{object}: {problem}"));
            problems
                .chain(index.unsettled())
                .collect::<BTreeSet<String>>()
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
