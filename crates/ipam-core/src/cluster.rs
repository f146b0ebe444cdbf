// SPDX-License-Identifier: Apache-2.0
//! The operator of the modes `cluster-pool` and `multi-pool`: assigns blocks of addresses to nodes.
//!
//! Its inputs are the watched CiliumNodes, Nodes and pools, and its outputs are patches of CiliumNodes. These rules keep
//! a block from having two nodes:
//! - Each patch has the node's resource version as its precondition, and a node has one patch at a time.
//! - A block in a patch stays held until the watch shows a later version of the node. The patch has then either taken
//!   effect or never will. Responses are not used, so it does not matter if one is lost.
//! - A patch of an earlier operator may still be in flight. So a new operator first changes every node that could be its
//!   target, and assigns nothing until it has seen those changes.
//! - The blocks of a deleted CiliumNode stay held until it is created again or its Node is gone, because pods may still
//!   use them.

mod cidr_set;
mod claims;
mod config;
mod decision;
mod observed;
mod pools;
#[cfg(test)]
mod properties;
mod refusal;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use serde_json::{Value, json};

pub use self::config::{Config, Source, parse_pools};
use self::decision::{History, decide, may_get_blocks, pod_cidr};
pub use self::observed::{ObservedNode, ObservedPool};
pub use self::pools::PoolBlocks;
use self::pools::{HeldBlock, Pools};
pub use self::refusal::{Reason, Refusal, Report, Subject};
use crate::resource::{DRAINING_ANNOTATION, Node};
use crate::{Family, Mode};

/// On a CiliumNode: the last operator that changed it in order to invalidate an earlier operator's patches.
const INSTANCE_ANNOTATION: &str = "culvert.io/ipam-operator";
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(15);
/// How many errors a node's status shows.
const MAX_STATUS_ERRORS: usize = 16;

/// A JSON merge patch of a CiliumNode.
#[derive(Clone, Debug, PartialEq)]
pub struct Write {
    /// The CiliumNode's name.
    pub node: String,
    /// What it changes.
    pub target: Target,
    /// The patch, with `metadata.resourceVersion`.
    pub patch: Value,
}

/// The part of a CiliumNode that a [`Write`] changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// An annotation.
    Metadata,
    /// The blocks.
    Spec,
    /// The error, through the status subresource.
    Status,
}

/// How a [`Write`] failed. A conflict or a missing node is no failure: the watch will show the newer state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The server refused it.
    Rejected,
    /// It may or may not have taken effect.
    Unknown,
}

/// Numbers for metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// CiliumNodes that are not ignored.
    pub nodes: usize,
    /// Those that wait for a block.
    pub nodes_in_deficit: usize,
    /// The current refusals of nodes and pools.
    pub refusals: BTreeMap<Reason, usize>,
    /// The use of each pool.
    pub pools: Vec<PoolBlocks>,
}

#[derive(Debug, Default)]
struct NodeState {
    /// `None` after its deletion.
    object: Option<ObservedNode>,
    history: History,
    held: BTreeSet<HeldBlock>,
    /// The write for this version of the object. It is `None` if it can be decided again.
    write: Option<Write>,
    /// Whether that write is in flight, done, or waiting for its retry.
    is_waiting: bool,
    failures: u32,
    errors: Vec<Reason>,
}

/// Nodes to decide on, in order and without duplicates.
#[derive(Debug, Default)]
struct Queue {
    order: VecDeque<String>,
    members: BTreeSet<String>,
}

impl Queue {
    fn push(&mut self, name: &str) {
        if self.members.insert(name.to_owned()) {
            self.order.push_back(name.to_owned());
        }
    }

    fn pop(&mut self) -> Option<String> {
        self.order
            .pop_front()
            .inspect(|name| _ = self.members.remove(name))
    }
}

/// The state of the operator. Each watch must deliver the versions of its objects in order, but may lag and skip some.
#[derive(Debug)]
pub struct Operator {
    config: Config,
    pools: Pools,
    nodes: BTreeMap<String, NodeState>,
    /// The addresses of each Node.
    addresses: BTreeMap<String, Vec<IpAddr>>,
    queue: Queue,
    /// Nodes whose version a patch of an earlier operator may still match.
    unfenced: BTreeSet<String>,
    retries: BTreeSet<(Duration, String)>,
    /// Whether a block was released or a pool's CIDR was resumed, so that errors may be outdated.
    has_capacity_changed: bool,
    reports: Vec<Report>,
}

impl Operator {
    /// Adopts the blocks of all CiliumNodes; where two overlap, the older node keeps its block. Pass all Nodes and pools
    /// before the first [`Operator::next_write`].
    pub fn new<'a>(config: Config, nodes: impl IntoIterator<Item = &'a ObservedNode>) -> Self {
        let mut operator = Self {
            config,
            pools: Pools::default(),
            nodes: BTreeMap::new(),
            addresses: BTreeMap::new(),
            queue: Queue::default(),
            unfenced: BTreeSet::new(),
            retries: BTreeSet::new(),
            has_capacity_changed: false,
            reports: Vec::new(),
        };
        if let Source::ClusterPool(spec) = &operator.config.source {
            let mut pool = ObservedPool::default();
            pool.spec.value = (**spec).clone();
            operator
                .pools
                .set(operator.config.source.default_pool(), Some(&pool));
        }
        let mut nodes: Vec<&ObservedNode> = nodes.into_iter().collect();
        nodes.sort_by_key(|node| &node.metadata.creation_timestamp);
        for node in nodes {
            operator.set_cilium_node(&node.metadata.name, Some(node));
            if may_get_blocks(&operator.config, &operator.pools, node) {
                operator.unfenced.insert(node.metadata.name.clone());
            }
        }
        operator
    }

    /// Applies the current state of a CiliumPodIPPool.
    pub fn set_pool(&mut self, name: &str, pool: Option<&ObservedPool>) {
        self.pools.set(name, pool);
        self.nodes.keys().for_each(|name| self.queue.push(name));
    }

    /// Applies the ranges of cluster IPs, which no new block overlaps.
    pub fn set_service_ranges(&mut self, ranges: Vec<IpNet>) {
        self.pools.set_service_ranges(ranges);
        self.nodes.keys().for_each(|name| self.queue.push(name));
    }

    /// Applies the current state of a Node.
    pub fn set_node(&mut self, name: &str, node: Option<&Node>) {
        let after: Vec<IpAddr> = node.into_iter().flat_map(Node::addresses).collect();
        let before = self.addresses.remove(name).unwrap_or_default();
        if before != after {
            self.pools.set_node_addresses(name, &before, &after);
        }
        if node.is_some() {
            self.addresses.insert(name.to_owned(), after);
        }
        self.forget_if_gone(name);
    }

    /// Applies the current state of a CiliumNode.
    pub fn set_cilium_node(&mut self, name: &str, node: Option<&ObservedNode>) {
        let state = self.nodes.entry(name.to_owned()).or_default();
        let version = |node: &ObservedNode| node.metadata.resource_version.clone();
        if node.is_some() && state.object.as_ref().map(version) == node.map(version) {
            return;
        }
        self.unfenced.remove(name);
        let before = std::mem::replace(&mut state.object, node.cloned());
        let write = state.write.take();
        (state.is_waiting, state.failures) = (false, 0);
        let Some(node) = node else {
            state.errors.clear();
            return self.forget_if_gone(name);
        };
        let pool = self.config.source.default_pool();
        let owned = |(cidr, pool): (_, &str)| (cidr, pool.to_owned());
        let mut held: BTreeSet<HeldBlock> = node.blocks(pool).map(owned).collect();
        match before.filter(|before| before.metadata.uid == node.metadata.uid && !node.is_ignored())
        {
            None => state.history = History::default(),
            Some(_) if node.invalid.is_some() => held.extend(state.held.iter().cloned()),
            Some(before) if write.is_some_and(|write| write.target == Target::Spec) => {
                let gone = before
                    .blocks(pool)
                    .map(owned)
                    .filter(|block| !held.contains(block));
                let foreign =
                    gone.filter(|block| self.pools.claims().conflict(block.0, name).is_some());
                state.history.removed.extend(foreign.map(|block| block.0));
            }
            Some(_) => {}
        }
        let assigned = &mut state.history.assigned;
        held.extend(
            assigned
                .ipv4
                .into_iter()
                .chain(assigned.ipv6)
                .map(|cidr| owned((cidr, pool))),
        );
        self.has_capacity_changed |= self.pools.set_held(name, &mut state.held, held);
        if self.config.source.mode() == Mode::ClusterPool && !node.is_ignored() {
            for family in Family::ALL {
                let listed = pod_cidr(node, family)
                    .filter(|&cidr| self.pools.claims().conflict(cidr, name).is_none());
                assigned[family] = assigned[family].or(listed);
            }
        }
        self.queue.push(name);
    }

    fn forget_if_gone(&mut self, name: &str) {
        let is_deleted = self
            .nodes
            .get(name)
            .is_some_and(|state| state.object.is_none());
        if is_deleted
            && !self.addresses.contains_key(name)
            && let Some(mut state) = self.nodes.remove(name)
        {
            self.has_capacity_changed |=
                self.pools.set_held(name, &mut state.held, BTreeSet::new());
        }
    }

    /// The next patch to send, or `None` until an input changes or [`Operator::next_retry`] is reached.
    pub fn next_write(&mut self, now: Duration) -> Option<Write> {
        while self.next_retry().is_some_and(|at| at <= now) {
            let (_, name) = self.retries.pop_first()?;
            if let Some(state) = self.nodes.get_mut(&name).filter(|state| state.failures > 0) {
                state.is_waiting = false;
                self.queue.push(&name);
            }
        }
        if self.pools.check(&mut self.reports) | std::mem::take(&mut self.has_capacity_changed) {
            let failing = self
                .nodes
                .iter()
                .filter(|(_, state)| !state.errors.is_empty());
            failing.for_each(|(name, _)| self.queue.push(name));
        }
        if !self.unfenced.is_empty() {
            return self.next_fence();
        }
        loop {
            let name = self.queue.pop()?;
            if let Some(write) = self.reconcile(&name) {
                return Some(write);
            }
        }
    }

    fn next_fence(&mut self) -> Option<Write> {
        let name = self
            .unfenced
            .iter()
            .find(|name| !self.nodes[*name].is_waiting)?;
        let state = self.nodes.get_mut(name)?;
        state.is_waiting = true;
        let patch =
            json!({"metadata": {"annotations": {INSTANCE_ANNOTATION: self.config.instance}}});
        Some(write(state.object.as_ref()?, Target::Metadata, patch))
    }

    fn reconcile(&mut self, name: &str) -> Option<Write> {
        let state = self.nodes.get_mut(name).filter(|state| !state.is_waiting)?;
        let node = state.object.as_ref()?;
        if node.is_ignored() {
            state.errors.clear();
            return None;
        }
        if state.write.is_none() {
            let decision = decide(&self.config, &mut self.pools, node, &mut state.history);
            let blocks = decision.node.blocks(self.config.source.default_pool());
            let mut held = state.held.clone();
            held.extend(blocks.map(|(cidr, pool)| (cidr, pool.to_owned())));
            self.pools.set_held(name, &mut state.held, held);
            state.errors = decision.errors.iter().map(|error| error.reason).collect();
            state.write = spec_write(node, &decision.node)
                .or_else(|| draining_write(node, decision.draining.as_deref()?))
                .or_else(|| status_write(node, &decision.errors));
            let subject = || Subject::Node {
                name: name.to_owned(),
                uid: node.metadata.uid.clone(),
            };
            let corrected = decision.corrected.into_iter().take(MAX_STATUS_ERRORS);
            self.reports.extend(corrected.map(|refusal| Report {
                subject: subject(),
                refusal,
            }));
        }
        state.is_waiting = state.write.is_some();
        state.write.clone()
    }

    /// Schedules the retry of a write.
    pub fn write_failed(&mut self, write: &Write, failure: Failure, now: Duration) {
        let version = &write.patch["metadata"]["resourceVersion"];
        let Some(state) = self.nodes.get_mut(&write.node) else {
            return;
        };
        if state
            .object
            .as_ref()
            .is_none_or(|node| *version != node.metadata.resource_version)
        {
            return;
        }
        // A write with blocks is repeated unchanged, so that the node holds no further blocks.
        state.write.take_if(|write| write.target != Target::Spec);
        if (write.target, failure) == (Target::Metadata, Failure::Rejected) {
            // The server would reject an earlier operator's patch too, and one node must not block all others.
            self.unfenced.remove(&write.node);
        }
        let delay = MIN_RETRY_DELAY.saturating_mul(2_u32.saturating_pow(state.failures));
        state.failures = state.failures.saturating_add(1);
        self.retries
            .insert((now + delay.min(MAX_RETRY_DELAY), write.node.clone()));
    }

    /// When [`Operator::next_write`] has a retry.
    pub fn next_retry(&self) -> Option<Duration> {
        self.retries.first().map(|(at, _)| *at)
    }

    /// The reports since the last call.
    pub fn take_reports(&mut self) -> Vec<Report> {
        std::mem::take(&mut self.reports)
    }

    /// Counts nodes, blocks and refusals. It visits all of them.
    pub fn statistics(&self) -> Statistics {
        let mut statistics = Statistics {
            pools: self.pools.blocks(),
            ..Statistics::default()
        };
        for node in self
            .nodes
            .values()
            .filter_map(|state| state.object.as_ref())
            .filter(|node| !node.is_ignored())
        {
            statistics.nodes += 1;
            statistics.nodes_in_deficit +=
                usize::from(may_get_blocks(&self.config, &self.pools, node));
        }
        let of_nodes = self
            .nodes
            .values()
            .flat_map(|state| state.errors.iter().copied());
        for reason in of_nodes.chain(self.pools.refusals()) {
            *statistics.refusals.entry(reason).or_default() += 1;
        }
        statistics
    }
}

fn spec_write(node: &ObservedNode, desired: &ObservedNode) -> Option<Write> {
    let mut ipam = Value::Null;
    if desired.pod_cidrs != node.pod_cidrs {
        ipam["podCIDRs"] = json!(Some(&desired.pod_cidrs).filter(|cidrs| !cidrs.is_empty()));
    }
    if desired.pools.allocated != node.pools.allocated {
        ipam["pools"]["allocated"] = json!(desired.pools.allocated);
    }
    (!ipam.is_null()).then(|| write(node, Target::Spec, json!({"spec": {"ipam": ipam}})))
}

fn draining_write(node: &ObservedNode, blocks: &[IpNet]) -> Option<Write> {
    let list = Vec::from_iter(blocks.iter().map(IpNet::to_string)).join(",");
    let value = Some(&*list).filter(|list| !list.is_empty());
    (value != node.metadata.annotation(DRAINING_ANNOTATION)).then(|| {
        let patch = json!({"metadata": {"annotations": {DRAINING_ANNOTATION: value}}});
        write(node, Target::Metadata, patch)
    })
}

fn status_write(node: &ObservedNode, errors: &[Refusal]) -> Option<Write> {
    let mut messages: Vec<&str> = errors.iter().map(|error| &*error.message).collect();
    messages.dedup();
    messages.truncate(MAX_STATUS_ERRORS);
    let error = messages.join("\n");
    if error == node.error {
        return None;
    }
    let error = Some(error).filter(|error| !error.is_empty());
    Some(write(
        node,
        Target::Status,
        json!({"status": {"ipam": {"operator-status": {"error": error}}}}),
    ))
}

fn write(node: &ObservedNode, target: Target, mut patch: Value) -> Write {
    patch["metadata"]["resourceVersion"] = node.metadata.resource_version.clone().into();
    Write {
        node: node.metadata.name.clone(),
        target,
        patch,
    }
}
