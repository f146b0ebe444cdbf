// SPDX-License-Identifier: Apache-2.0
//! The operator of the mode `eni`: keeps each node's interfaces at its watermarks, and collects detached interfaces.
//!
//! The caller feeds it CiliumNodes and calls [`Operator::run_once`] after each change and at each deadline. A run lists
//! EC2 if that is due, and then gives every node with work one step. Runs do not overlap, so no list is older than a
//! change that this operator has made.

mod allocate;
mod garbage;
mod worker;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use ipam_core::resource::CiliumNode;
use parking_lot::Mutex;
use serde_json::Value;

use self::garbage::GarbageCollector;
use self::worker::NodeWorker;
use crate::client::{Ec2, Error};
use crate::inventory::{Interface, Limits, Networks, Tags, has_tags};
use crate::{backoff, metric};

/// The operator's settings.
#[derive(Debug, Clone)]
pub struct Config {
    pub prefix_delegation: bool,
    pub release_excess: bool,
    pub release_delay: Duration,
    /// Of new interfaces, in addition to `garbage_tags`.
    pub interface_tags: Tags,
    /// Detached interfaces with all of these are deleted.
    pub garbage_tags: Tags,
    /// Zero disables the collection.
    pub garbage_interval: Duration,
    pub resync_interval: Duration,
    /// If not empty, addresses are taken only from these subnets.
    pub subnet_ids: Vec<String>,
    /// Addresses are taken only from subnets with all of these.
    pub subnet_tags: Tags,
    /// How many nodes are served at a time.
    pub workers: usize,
}

/// Where CiliumNodes are stored.
pub trait NodeStore {
    /// Whether this operator is still the leader.
    fn is_leader(&self) -> bool;

    /// Sends a merge patch to the status subresource, and returns the new object. Returns `None` if the object is gone
    /// or does not have the patch's resourceVersion.
    fn patch_status(
        &self,
        name: &str,
        patch: &Value,
    ) -> impl Future<Output = Result<Option<CiliumNode>, String>>;
}

/// What the workers of all nodes use.
struct Shared {
    ec2: Ec2,
    config: Config,
    networks: Mutex<Networks>,
    /// Locked during a lookup, so that the nodes of one type share it.
    limits: tokio::sync::Mutex<BTreeMap<String, Limits>>,
}

/// The state of the mode `eni`.
pub struct Operator {
    shared: Shared,
    nodes: BTreeMap<String, NodeWorker>,
    garbage: GarbageCollector,
    next_resync: Instant,
    resync_failures: u32,
    /// Why the last list failed. Until one succeeds, nothing is changed in EC2.
    resync_error: Option<String>,
}

impl Operator {
    pub fn new(ec2: Ec2, config: Config, now: Instant) -> Self {
        Self {
            shared: Shared {
                ec2,
                config,
                networks: Mutex::default(),
                limits: tokio::sync::Mutex::default(),
            },
            nodes: BTreeMap::new(),
            garbage: GarbageCollector::new(now),
            next_resync: now,
            resync_failures: 0,
            resync_error: None,
        }
    }

    /// Records a new or changed CiliumNode, and the paths of its fields that are not supported.
    pub fn update(&mut self, node: CiliumNode, unsupported: Vec<String>, now: Instant) {
        let worker = self.nodes.entry(node.metadata.name.clone()).or_default();
        worker.update(node, unsupported, now);
    }

    /// Forgets a node. Its interfaces stay attached.
    pub fn remove(&mut self, name: &str) {
        if let Some(worker) = self.nodes.remove(name) {
            worker.clear_metrics();
        }
    }

    /// Does what is due at `now`, and returns when to call it next. `pending_pods` counts the pods of each node that
    /// have no address yet.
    pub async fn run_once(
        &mut self,
        store: &impl NodeStore,
        pending_pods: &BTreeMap<String, u64>,
        now: Instant,
    ) -> Instant {
        if self.next_resync <= now {
            self.resync(now).await;
        }
        if store.is_leader() {
            self.garbage.run_if_due(&self.shared, now).await;
        }
        self.find_obstacles(now);
        let mut due: Vec<_> = self
            .nodes
            .iter_mut()
            .filter(|(_, it)| it.is_due(now))
            .collect();
        due.sort_by_key(|(_, worker)| Reverse(worker.usage().needed));
        let shared = &self.shared;
        let steps = futures_util::stream::iter(due).for_each_concurrent(
            shared.config.workers,
            |(name, worker)| {
                let pending_pods = pending_pods.get(name).copied().unwrap_or(0);
                Box::pin(worker.step(shared, store, pending_pods, now))
            },
        );
        steps.await;
        self.record_totals();
        let deadlines = self.nodes.values().filter_map(NodeWorker::deadline);
        let deadlines = deadlines.chain(self.garbage.deadline(&shared.config));
        deadlines.fold(self.next_resync, Instant::min)
    }

    async fn resync(&mut self, now: Instant) {
        let start = Instant::now();
        let result = self.list(now).await;
        metrics::counter!(metric::RESYNCS).increment(1);
        metrics::histogram!(metric::SYNC_DURATION, "status" => metric::status(&result))
            .record(start.elapsed());
        let mut delay = self.shared.config.resync_interval;
        self.resync_error = result
            .err()
            .map(|error| format!("failed to list EC2: {error}"));
        if let Some(error) = &self.resync_error {
            self.resync_failures = self.resync_failures.saturating_add(1);
            delay = backoff::delay(Duration::from_secs(1), delay, self.resync_failures);
            tracing::warn!(
                error,
                ?delay,
                "no node gets addresses until a retry succeeds"
            );
        } else {
            self.resync_failures = 0;
        }
        // Counted from the end, so that a slow list leaves time for the nodes.
        self.next_resync = now + start.elapsed() + delay;
    }

    async fn list(&mut self, now: Instant) -> Result<(), Error> {
        let Shared { ec2, config, .. } = &self.shared;
        // In this order, the subnet of every interface is known.
        let interfaces = ec2.interfaces(&[]).await?;
        let mut networks = ec2.networks().await?;
        for subnet in networks.subnets.values_mut() {
            let is_listed = config.subnet_ids.is_empty() || config.subnet_ids.contains(&subnet.id);
            subnet.is_filtered_out = !is_listed || !has_tags(&subnet.tags, &config.subnet_tags);
            let (id, zone) = (subnet.id.clone(), subnet.availability_zone.clone());
            metrics::gauge!(metric::SUBNET_IPS, "subnet_id" => id, "availability_zone" => zone)
                .set(subnet.free as f64);
        }
        *self.shared.networks.lock() = networks;
        let mut by_instance: BTreeMap<String, Vec<Interface>> = BTreeMap::new();
        for interface in interfaces {
            if let Some(attachment) = &interface.attachment {
                let attached = by_instance.entry(attachment.instance_id.clone());
                attached.or_default().push(interface);
            }
        }
        for worker in self.nodes.values_mut() {
            let interfaces = by_instance.get(worker.instance_id()).cloned();
            worker.listed(interfaces.unwrap_or_default(), now);
        }
        Ok(())
    }

    /// Stops the nodes that must not be served. Two CiliumNodes of one instance would be offered the same addresses,
    /// and each would have the other's released.
    fn find_obstacles(&mut self, now: Instant) {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for worker in self.nodes.values() {
            *counts.entry(worker.instance_id().to_owned()).or_default() += 1;
        }
        for worker in self.nodes.values_mut() {
            let obstacle = match worker.instance_id() {
                "" => Some("spec.instance-id is empty: run the agent with --ipam=eni".to_owned()),
                id if counts[id] > 1 => Some(format!(
                    "another CiliumNode also has spec.instance-id {id}: delete the stale one"
                )),
                _ => self.resync_error.clone(),
            };
            worker.set_obstacle(obstacle, now);
        }
    }

    fn record_totals(&self) {
        let sum = |count: fn(crate::plan::Usage) -> u64| {
            self.nodes.values().map(|it| count(it.usage())).sum::<u64>() as f64
        };
        metrics::gauge!(metric::CANDIDATES).set(sum(|it| it.candidates));
        metrics::gauge!(metric::EMPTY_SLOTS).set(sum(|it| it.empty_slots));
        for (category, count) in [
            ("total", sum(|_| 1)),
            ("in-deficit", sum(|it| (it.needed > 0).into())),
            ("at-capacity", sum(|it| it.is_at_capacity.into())),
        ] {
            metrics::gauge!(metric::NODES, "category" => category).set(count);
        }
    }
}
