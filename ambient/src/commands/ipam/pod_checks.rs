// SPDX-License-Identifier: Apache-2.0
//! Checks the components, and the nodes and pools of pod addresses. Each message ends with the fix. No I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipam_core::node::PoolUsage;
use ipam_core::resource::{CiliumNode, CiliumPodIPPool, DEFAULT_POOL, IGNORE_ANNOTATION, Metadata};
use ipam_core::selection::Pools;
use ipam_core::{Family, Mode, overlap};
use ipnet::IpNet;

use super::inventory::{
    AGENT, CLUSTER_POOL, Component, Inventory, OPERATOR, POD_POOLS, PodPool, blocks, full_name,
    mode,
};
use crate::commands::check::Level::{self, Failure, Warning};
use crate::kubernetes;

/// A node or pool with less than this share free gets a warning.
const LOW_PERCENT: u128 = 10;

pub(super) type Problems = Vec<(Level, String)>;

/// Appends a fix, unless the message has one. The operator puts its own after a semicolon.
pub(super) fn with_fix(message: &str, fix: &str) -> String {
    if message.contains("; ") {
        message.to_owned()
    } else {
        format!("{message}; {fix}")
    }
}

pub(super) fn components(inventory: &Inventory) -> Problems {
    let mut problems = Vec::new();
    if !inventory.components.iter().any(|pod| pod.is(OPERATOR)) {
        problems.push((Failure, format!("no {OPERATOR} pod exists, so no new block or Service address is assigned: check its Deployment")));
    }
    for pod in &inventory.components {
        let kubernetes::Metadata {
            namespace, name, ..
        } = &pod.0.metadata;
        if !pod.0.is_ready() {
            let fix = refused_mode(inventory, pod)
                .unwrap_or_else(|| format!("see kubectl logs --namespace {namespace} {name}"));
            problems.push((Failure, format!("pod {name} is not ready: {fix}")));
        }
    }
    for (node, health) in &inventory.agents {
        match health {
            Err(error) => problems.push((
                Warning,
                format!("the agent on node {node} can't be queried: {error}"),
            )),
            Ok(health) => {
                // The operator's error is reported with the node.
                let object = inventory
                    .nodes
                    .iter()
                    .find(|object| object.metadata.name == *node);
                let error = object.map_or("", |object| &object.status.ipam.operator_status.error);
                let repeated = format!("the CiliumNode's status says: {error}").replace('\n', "; ");
                problems.extend(health.failures.iter().map(|failure| {
                    (Failure, format!("the agent on node {node} reports: {failure}; correct that on the node, and the agent retries"))
                }));
                for part in [&health.cilium, &health.kubernetes] {
                    let mut message = part.msg.replace(&repeated, "");
                    for failure in &health.failures {
                        message = message.replace(failure, "");
                    }
                    let message = message.trim_matches([';', ' ']);
                    if part.state == "Warning" && !message.is_empty() {
                        let fix = match message.contains("failed to configure the node") {
                            true => "; correct that on the node, and the agent retries",
                            false => "",
                        };
                        problems.push((
                            Warning,
                            format!("the agent on node {node} reports: {message}{fix}"),
                        ));
                    }
                }
            }
        }
    }
    problems.extend(
        inventory
            .unlisted
            .iter()
            .map(|(kind, error)| (Warning, format!("{kind} are not checked: {error}"))),
    );
    problems.extend(
        inventory
            .invalid
            .iter()
            .map(|error| (Failure, format!("{error}; correct the object"))),
    );
    problems
}

/// Explains an agent whose mode differs from the one in which its node was last served.
fn refused_mode(inventory: &Inventory, pod: &Component) -> Option<String> {
    let node = pod.is(AGENT).then(|| pod.node())?;
    let old = mode(
        inventory
            .nodes
            .iter()
            .find(|object| object.metadata.name == node)?,
    )?;
    let new: Mode = pod.setting("ipam").last()?.parse().ok()?;
    let fix = match (old, new) {
        _ if old == new => return None,
        (Mode::ClusterPool, Mode::MultiPool) => {
            "run the operator with --enable-cluster-pool-to-multi-pool-migration"
        }
        _ => "drain the node first",
    };
    Some(format!(
        "node {node} cannot switch from the mode {old} to {new} while it has pods: restore --ipam={old}, or {fix}"
    ))
}

pub(super) fn nodes(inventory: &Inventory) -> Problems {
    let mut problems = Vec::new();
    let pools = inventory.selectable_pools();
    for node in inventory
        .nodes
        .iter()
        .filter(|node| node.metadata.annotation(IGNORE_ANNOTATION) != Some("true"))
    {
        let (name, error) = (&node.metadata.name, &node.status.ipam.operator_status.error);
        let usage = inventory.usage(name);
        let errors = error
            .lines()
            .map(|error| match error.contains(" is invalid: ") {
                true => with_fix(error, "correct that field"),
                false => with_fix(error, "see the operator's log"),
            });
        let mut found: Problems = errors
            .map(|error| (Failure, format!("node {name}: {error}")))
            .collect();
        found.extend(usage.iter().filter_map(|usage| exhaustion(node, usage)));
        if matches!(mode(node), Some(Mode::ClusterPool | Mode::MultiPool)) {
            let unreported = blocks(node)
                .into_iter()
                .filter(|(_, block)| !error.contains(&format!(" {block} ")));
            found.extend(
                unreported.filter_map(|(pool, block)| orphan(inventory, name, pool, block)),
            );
        }
        for pool in abandoned_pools(inventory, &pools, node, &usage) {
            // The first pool that a message names is its subject.
            let quoted = format!("{pool}\"");
            let before = found.len();
            found.retain(|(_, message)| {
                !message
                    .split_once("pool \"")
                    .is_some_and(|(_, rest)| rest.starts_with(&quoted))
            });
            if found.len() < before {
                found.push((Warning, format!("node {name} still requests or holds pool {pool:?}, which none of its pods needs: wait up to 5 minutes")));
            }
        }
        problems.extend(found);
    }
    // CIDRs nest, so in this order a block overlaps an earlier one only if the one that reaches furthest contains it.
    let mut assigned: Vec<_> = inventory
        .nodes
        .iter()
        .flat_map(|node| {
            blocks(node)
                .into_iter()
                .map(|(_, block)| (block.trunc(), &node.metadata.name))
        })
        .collect();
    assigned.sort();
    let mut outer: Option<(IpNet, &String)> = None;
    for (block, node) in assigned {
        match outer.filter(|(other, _)| overlap(*other, block)) {
            Some((other, owner)) if owner != node => problems.push((
                Failure,
                format!("block {block} of node {node} overlaps {other} of node {owner}: drain one of them, then delete its CiliumNode and restart its agent"),
            )),
            Some(_) => {}
            None => outer = Some((block, node)),
        }
    }
    problems
}

/// The pools that no pod of a node uses or waits for. The agent counts a failed allocation for 5 minutes, also if its pod
/// is deleted.
fn abandoned_pools<'a>(
    inventory: &Inventory,
    pools: &Pools,
    node: &CiliumNode,
    usage: &'a [PoolUsage],
) -> BTreeSet<&'a str> {
    if mode(node) != Some(Mode::MultiPool) || !inventory.is_listed("pods") {
        return BTreeSet::new();
    }
    let mut names: BTreeSet<_> = usage.iter().map(|usage| usage.pool.as_str()).collect();
    for usage in usage {
        let is_pre_allocated = usage.needed > 0 && usage.pending == 0;
        if usage.used > 0 || is_pre_allocated {
            names.remove(usage.pool.as_str());
        }
    }
    for pod in inventory
        .waiting_pods()
        .filter(|pod| pod.spec.node_name == node.metadata.name)
    {
        let (owner, namespace) = (full_name(&pod.metadata), inventory.namespace_of(pod));
        for family in Family::ALL {
            match pools.select(&owner, family, Some(pod), namespace, DEFAULT_POOL) {
                Ok(choice) if choice.name != DEFAULT_POOL => _ = names.remove(choice.name.as_str()),
                // The node's default pool is not known.
                _ => names.clear(),
            }
        }
    }
    names
}

fn exhaustion(node: &CiliumNode, usage: &PoolUsage) -> Option<(Level, String)> {
    let PoolUsage {
        pool,
        family,
        used,
        available,
        capacity,
        pending,
        ..
    } = usage;
    let name = &node.metadata.name;
    let fix = match mode(node)? {
        Mode::MultiPool | Mode::Eni | Mode::Azure | Mode::AlibabaCloud => {
            let fix = "if this lasts, see the operator's log; to avoid it, raise the agent's pre-allocation";
            let message = format!(
                "node {name}: {pending} pod(s) wait for an {family} address of pool {pool:?}: {fix}"
            );
            let is_explained = !node.status.ipam.operator_status.error.is_empty();
            return (!is_explained && *pending > 0 && *available == 0)
                .then_some((Warning, message));
        }
        Mode::Crd => "add addresses to spec.ipam.pool or spec.ipam.ipv6-pool of its CiliumNode",
        Mode::ClusterPool => {
            "lower the kubelet's maxPods and add nodes, or migrate to the mode multi-pool"
        }
        _ => "lower the kubelet's maxPods and add nodes",
    };
    let level = if *available == 0 { Failure } else { Warning };
    is_low(*available, *capacity).then(|| {
        (
            level,
            format!("node {name} uses {used} of its {capacity} {family} addresses: {fix}"),
        )
    })
}

fn is_low(free: u64, total: u64) -> bool {
    u128::from(free) * 100 < u128::from(total) * LOW_PERCENT
}

/// Reports a block that its pool would no longer assign.
fn orphan(inventory: &Inventory, node: &str, pool: &str, block: IpNet) -> Option<(Level, String)> {
    let (cause, fix) = match inventory
        .pod_pool(pool)
        .map(|pool| pool.spec.family(Family::of(block.addr())))
    {
        None if pool == CLUSTER_POOL || !inventory.is_listed(POD_POOLS) => return None,
        None => ("does not exist".to_owned(), "create the pool again"),
        Some(Some(ranges)) if ranges.cidrs.iter().any(|cidr| cidr.contains(&block)) => {
            if ranges.mask_size == block.prefix_len() {
                return None;
            }
            let fix = match pool {
                CLUSTER_POOL => "restore the operator's mask size",
                _ => "delete the pool and create it with the block's mask size",
            };
            (format!("now has the mask size {}", ranges.mask_size), fix)
        }
        Some(_) => (
            "no longer contains it".to_owned(),
            "add the removed CIDR again",
        ),
    };
    let release = match pool {
        CLUSTER_POOL => "drain the node and delete its CiliumNode",
        _ => "drain the node",
    };
    Some((
        Warning,
        format!("node {node} has block {block}, but pool {pool:?} {cause}: {fix}, or {release}"),
    ))
}

pub(super) fn pools(inventory: &Inventory) -> Problems {
    let mut problems = Vec::new();
    for pool in inventory
        .pod_pools
        .iter()
        .filter(|pool| is_active(inventory, &pool.object))
    {
        let (name, spec) = (&pool.object.metadata.name, &pool.object.spec);
        let (state, faults) = pool_state(inventory, pool);
        problems.extend(
            faults
                .iter()
                .map(|fault| (Failure, format!("pool {name:?}: {fault}"))),
        );
        for family in Family::ALL {
            let Some(ranges) = spec.family(family) else {
                continue;
            };
            let (used, total) = (inventory.used_blocks(name, ranges), ranges.block_count());
            if state == "ready" && is_low(total.saturating_sub(used), total) {
                problems.push((Warning, format!("pool {name:?}: {used} of its {total} {family} blocks are assigned: append a CIDR")));
            }
        }
    }
    problems
}

/// CiliumPodIPPools and the cluster pool are not used at the same time: a migration gives both the same CIDRs.
fn is_active(inventory: &Inventory, pool: &CiliumPodIPPool) -> bool {
    pool.metadata.name == CLUSTER_POOL || inventory.pod_pool(CLUSTER_POOL).is_none()
}

/// A pool's state as `ambient ipam status` shows it, and the causes.
pub(super) fn pool_state(inventory: &Inventory, pool: &PodPool) -> (&'static str, Vec<String>) {
    let faults = invalid_fields(pool);
    if !faults.is_empty() {
        return ("invalid", faults);
    }
    if !is_active(inventory, &pool.object) {
        return ("inactive", faults);
    }
    let faults = overlaps(inventory, &pool.object);
    (
        if faults.is_empty() {
            "ready"
        } else {
            "conflicting"
        },
        faults,
    )
}

fn invalid_fields(
    PodPool {
        object,
        unknown_fields,
    }: &PodPool,
) -> Vec<String> {
    let unknown = unknown_fields
        .iter()
        .map(|field| format!("{field} is not a known field: correct its spelling, or remove it"));
    let mut faults: Vec<_> = unknown.collect();
    if let Err(error) = object.validate() {
        let is_immutable =
            error.field.ends_with("maskSize") && object.metadata.name != CLUSTER_POOL;
        let fix = match is_immutable {
            true => "change the CIDR, or delete the pool and create it with another mask size",
            false => "correct that field",
        };
        faults.push(format!("{error}; {fix}"));
    }
    for (field, selector) in [
        ("podSelector", &object.spec.pod_selector),
        ("namespaceSelector", &object.spec.namespace_selector),
    ] {
        if let Some(Err(error)) = selector.as_ref().map(kinds::labels::Selector::parse) {
            faults.push(format!(
                "spec.{field} selects nothing: {error}; correct that field"
            ));
        }
    }
    faults
}

fn overlaps(inventory: &Inventory, pool: &CiliumPodIPPool) -> Vec<String> {
    let mut faults = Vec::new();
    let addresses = inventory
        .nodes
        .iter()
        .flat_map(|node| &node.spec.addresses)
        .filter(|address| address.kind != "CiliumInternalIP");
    let nodes: BTreeSet<IpAddr> = addresses
        .filter_map(|address| address.ip.parse().ok())
        .collect();
    let settings = pool
        .spec
        .ipv4
        .iter()
        .chain(&pool.spec.ipv6)
        .flat_map(|ranges| &ranges.pool);
    let reserved: Vec<_> = settings.flat_map(|entry| &entry.reserved_ranges).collect();
    let is_assignable = |ip: &&IpAddr| {
        !reserved
            .iter()
            .any(|range| (range.start..=range.end).contains(*ip))
    };
    for cidr in pool.spec.cidrs() {
        // As in the operator, a CIDR in use goes first, and then that of the older pool.
        let rank = |pool: &CiliumPodIPPool, cidr: IpNet| {
            let Metadata {
                name,
                creation_timestamp,
                ..
            } = pool.metadata.clone();
            let is_used = inventory
                .nodes
                .iter()
                .flat_map(blocks)
                .any(|(owner, block)| owner == name && cidr.contains(&block));
            (!is_used, creation_timestamp, name)
        };
        for other in inventory
            .pod_pools
            .iter()
            .map(|other| &other.object)
            .filter(|other| is_active(inventory, other))
        {
            let name = &other.metadata.name;
            let wins = |shared: &IpNet| {
                *name != pool.metadata.name
                    && overlap(*shared, cidr)
                    && rank(other, *shared) < rank(pool, cidr)
            };
            if let Some(shared) = other.spec.cidrs().find(wins) {
                faults.push(format!(
                    "{cidr} overlaps {shared} of pool {name:?}: replace it with a free CIDR"
                ));
            }
        }
        let first = |addresses: &BTreeSet<IpAddr>| {
            addresses
                .range(cidr.network()..=cidr.broadcast())
                .find(is_assignable)
                .copied()
        };
        if let Some(address) = first(&nodes) {
            faults.push(format!(
                "{cidr} contains the node address {address}: use a CIDR outside the nodes' network"
            ));
        }
        // The operator skips the Service ranges that it knows, so a larger CIDR is usable.
        let conflict = match &inventory.service_ranges[..] {
            [] => first(&inventory.cluster_ips)
                .map(|address| format!("contains the Service address {address}")),
            ranges => ranges
                .iter()
                .find(|range| range.contains(&cidr))
                .map(|range| format!("is within the Service range {range}")),
        };
        faults.extend(conflict.map(|conflict| {
            format!("{cidr} {conflict}: use a CIDR outside the Services' network")
        }));
    }
    faults
}
