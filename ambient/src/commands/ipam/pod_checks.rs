// SPDX-License-Identifier: Apache-2.0
//! Checks the components, and the nodes and pools of pod addresses. Each message ends with the fix. No I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipam_core::node::PoolUsage;
use ipam_core::resource::{CiliumNode, IGNORE_ANNOTATION};
use ipam_core::{Family, Mode, overlap};
use ipnet::IpNet;

use super::inventory::{
    AGENT, CLUSTER_POOL, Component, Inventory, OPERATOR, POD_POOLS, PodPool, blocks, mode,
};
use crate::commands::check::Level::{self, Failure, Warning};
use crate::json::{items, text};

/// A node or pool with less than this share free gets a warning.
const LOW_PERCENT: u128 = 10;

pub(super) type Problems = Vec<(Level, String)>;

pub(super) fn components(inventory: &Inventory) -> Problems {
    let mut problems = Vec::new();
    if !inventory.components.iter().any(|pod| pod.is(OPERATOR)) {
        problems.push((Failure, format!("no {OPERATOR} pod exists, so no new block or Service address is assigned: check its Deployment")));
    }
    for pod in &inventory.components {
        let [namespace, name] = ["namespace", "name"].map(|field| text(&pod.0["metadata"][field]));
        let conditions = items(&pod.0["status"], "conditions");
        if !conditions
            .iter()
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
        {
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
                let warnings = ["cilium", "kubernetes"]
                    .iter()
                    .map(|part| &health[part])
                    .filter(|part| part["state"] == "Warning")
                    // The operator's error is reported with the node.
                    .filter(|part| !text(&part["msg"]).starts_with("the CiliumNode's status says"));
                problems.extend(warnings.map(|part| {
                    (
                        Warning,
                        format!("the agent on node {node} reports: {}", text(&part["msg"])),
                    )
                }));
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
    for node in inventory
        .nodes
        .iter()
        .filter(|node| node.metadata.annotation(IGNORE_ANNOTATION) != Some("true"))
    {
        let (name, error) = (&node.metadata.name, &node.status.ipam.operator_status.error);
        for error in error.lines() {
            // The operator puts the fix after a semicolon, if it knows one.
            let fix = if error.contains("; ") {
                ""
            } else {
                "; see the operator's log"
            };
            problems.push((Failure, format!("node {name}: {error}{fix}")));
        }
        problems.extend(
            inventory
                .usage(name)
                .iter()
                .filter_map(|usage| exhaustion(node, usage)),
        );
        if matches!(mode(node), Some(Mode::ClusterPool | Mode::MultiPool)) {
            problems.extend(
                blocks(node)
                    .into_iter()
                    .filter_map(|(pool, block)| orphan(inventory, name, pool, block)),
            );
        }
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
        Mode::MultiPool | Mode::Eni => {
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
            (
                format!("now has the mask size {}", ranges.mask_size),
                "restore the mask size",
            )
        }
        Some(_) => (
            "no longer contains it".to_owned(),
            "add the removed CIDR again",
        ),
    };
    Some((
        Warning,
        format!(
            "node {node} has block {block}, but pool {pool:?} {cause}: {fix}, or drain the node"
        ),
    ))
}

pub(super) fn pools(inventory: &Inventory) -> Problems {
    let mut problems = Vec::new();
    // CiliumPodIPPools and the cluster pool are not used at the same time: a migration gives both the same CIDRs.
    let is_cluster_pool = |pool: &PodPool| pool.object.metadata.name == CLUSTER_POOL;
    let has_cluster_pool = inventory.pod_pools.iter().any(is_cluster_pool);
    let pools: Vec<_> = inventory
        .pod_pools
        .iter()
        .filter(|pool| is_cluster_pool(pool) == has_cluster_pool)
        .collect();
    let addresses = inventory
        .nodes
        .iter()
        .flat_map(|node| &node.spec.addresses)
        .filter(|address| address.kind != "CiliumInternalIP");
    let addresses: BTreeSet<IpAddr> = addresses
        .filter_map(|address| address.ip.parse().ok())
        .collect();
    for (
        index,
        PodPool {
            object,
            unknown_fields,
        },
    ) in pools.iter().enumerate()
    {
        let (name, spec) = (&object.metadata.name, &object.spec);
        let mut report =
            |level, message: String| problems.push((level, format!("pool {name:?}: {message}")));
        if let Err(error) = object.validate() {
            report(Failure, format!("{error}; correct that field"));
            continue;
        }
        for field in unknown_fields {
            report(
                Failure,
                format!("{field} is not a known field: correct its spelling, or remove it"),
            );
        }
        for (field, selector) in [
            ("podSelector", &spec.pod_selector),
            ("namespaceSelector", &spec.namespace_selector),
        ] {
            if let Some(Err(error)) = selector.as_ref().map(|selector| selector.validate()) {
                report(
                    Failure,
                    format!("spec.{field} selects nothing: {error}; correct that field"),
                );
            }
        }
        for cidr in spec.cidrs() {
            for other in pools[..index].iter().map(|pool| &pool.object) {
                if let Some(shared) = other.spec.cidrs().find(|&shared| overlap(shared, cidr)) {
                    let other = &other.metadata.name;
                    report(
                        Failure,
                        format!(
                            "{cidr} overlaps {shared} of pool {other:?}: give the newer pool another CIDR"
                        ),
                    );
                }
            }
            if let Some(address) = addresses.range(cidr.network()..=cidr.broadcast()).next() {
                report(
                    Failure,
                    format!(
                        "{cidr} contains the node address {address}: use a CIDR outside the nodes' network"
                    ),
                );
            }
        }
        for family in Family::ALL {
            let Some(ranges) = spec.family(family) else {
                continue;
            };
            let (used, total) = (inventory.used_blocks(name, ranges), ranges.block_count());
            if is_low(total.saturating_sub(used), total) {
                report(
                    Warning,
                    format!("{used} of its {total} {family} blocks are assigned: append a CIDR"),
                );
            }
        }
    }
    problems
}
