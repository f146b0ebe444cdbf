// SPDX-License-Identifier: Apache-2.0
//! The report of `ambient ipam status`. The tables and the JSON are made from the same rows. No I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipam_core::load_balancer::{
    CiliumLoadBalancerIPPool, INVALID_POOL, NODE_OVERLAP, POOL_CONFLICT, PoolBlock,
};
use ipam_core::node::PoolUsage;
use ipam_core::resource::DEFAULT_POOL;
use ipam_core::service::{Condition, Service};
use ipam_core::{Family, Mode};
use ipnet::IpNet;
use serde::Serialize;
use serde_json::{Number, Value, json};

use super::inventory::{Inventory, blocks, full_name, mode};
use super::pod_checks::pool_state;
use crate::json::text;
use crate::table;

/// A longer list is cut in a table.
const MAX_LISTED: usize = 4;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Status<'a> {
    pod_pools: Vec<PodPoolRow<'a>>,
    load_balancer_pools: Vec<LoadBalancerPoolRow<'a>>,
    nodes: Vec<NodeRow<'a>>,
    addresses: Vec<AddressRow<'a>>,
    service_addresses: BTreeSet<ServiceAddressRow>,
    pub(super) errors: Vec<String>,
}

/// One address family of a pool.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PodPoolRow<'a> {
    name: &'a str,
    cidrs: &'a [IpNet],
    mask_size: u8,
    blocks: u64,
    assigned_blocks: u64,
    state: &'static str,
}

#[derive(Serialize)]
struct LoadBalancerPoolRow<'a> {
    name: &'a str,
    ranges: Vec<String>,
    used: Option<usize>,
    /// The count of an IPv6 range can exceed 64 bits.
    available: Option<Number>,
    state: &'static str,
}

#[derive(Serialize)]
struct NodeRow<'a> {
    name: &'a str,
    mode: Option<Mode>,
    blocks: Vec<IpNet>,
    used: Option<u64>,
    /// Of the family with fewer free addresses.
    available: Option<u64>,
    pools: Vec<PoolUsage>,
    error: Option<&'a str>,
}

#[derive(Serialize)]
struct AddressRow<'a> {
    address: &'a str,
    node: &'a str,
    pool: &'a str,
    owner: &'a str,
    restored: bool,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct ServiceAddressRow {
    address: IpAddr,
    service: String,
}

impl<'a> Status<'a> {
    /// `node` limits the nodes, and omits the addresses of Services.
    pub(super) fn new(inventory: &'a Inventory, node: Option<&str>) -> Self {
        let names = inventory.nodes.iter().map(|node| &node.metadata.name);
        let names: BTreeSet<_> = names
            .chain(inventory.agents.keys())
            .filter(|name| node.is_none_or(|node| node == *name))
            .collect();

        let services = inventory.services.iter();
        let services = services.filter(|service| node.is_none() && service.is_load_balancer());
        let service_addresses = services.flat_map(|service| {
            service.ingress_ips().map(|address| ServiceAddressRow {
                address,
                service: full_name(&service.metadata),
            })
        });

        let pools = inventory.load_balancer_pools.iter();
        Self {
            pod_pools: pod_pools(inventory),
            load_balancer_pools: pools
                .map(|pool| load_balancer_pool(inventory, pool))
                .collect(),
            nodes: names.iter().map(|name| node_row(inventory, name)).collect(),
            addresses: addresses(inventory),
            service_addresses: service_addresses.collect(),
            errors: inventory.errors(node),
        }
    }

    /// One table for each list that has entries.
    pub(super) fn table(&self) -> String {
        let pod_pools = self.pod_pools.iter().map(|row| {
            json!([
                row.name,
                row.cidrs,
                row.mask_size,
                row.blocks,
                row.assigned_blocks,
                row.state
            ])
        });
        let pools = self.load_balancer_pools.iter();
        let pools =
            pools.map(|row| json!([row.name, row.ranges, row.used, row.available, row.state]));
        let nodes = self.nodes.iter().map(|row| {
            json!([
                row.name,
                row.mode,
                row.blocks,
                row.used,
                row.available,
                row.error
            ])
        });
        let addresses = self
            .addresses
            .iter()
            .map(|row| json!([row.address, row.node, row.pool, row.owner]));
        let services = self
            .service_addresses
            .iter()
            .map(|row| json!([row.address, row.service]));

        let tables = [
            render(
                &["POD POOL", "CIDRS", "MASK", "BLOCKS", "ASSIGNED", "STATE"],
                pod_pools,
            ),
            render(
                &["LOAD BALANCER POOL", "RANGES", "USED", "AVAILABLE", "STATE"],
                pools,
            ),
            render(
                &["NODE", "MODE", "BLOCKS", "USED", "AVAILABLE", "ERROR"],
                nodes,
            ),
            render(&["ADDRESS", "NODE", "POOL", "OWNER"], addresses),
            render(&["ADDRESS", "SERVICE"], services),
        ];
        Vec::from_iter(tables.into_iter().flatten()).join("\n")
    }
}

/// Each row is a JSON list of cells. None if there are no rows.
fn render(headings: &[&str], rows: impl Iterator<Item = Value>) -> Option<String> {
    let cell = |value: &Value| match value {
        Value::Array(list) if list.len() > MAX_LISTED => {
            format!("{} and {} more", text(&list[0]), list.len() - 1)
        }
        Value::Array(list) if !list.is_empty() => {
            list.iter().map(text).collect::<Vec<_>>().join(",")
        }
        Value::Array(_) | Value::Null => "-".to_owned(),
        value => text(value).replace('\n', " | "),
    };
    let cells = |row: Value| row.as_array().into_iter().flatten().map(cell).collect();
    let rows: Vec<_> = rows.map(cells).collect();
    (!rows.is_empty()).then(|| table::render(headings, &rows))
}

fn pod_pools(inventory: &Inventory) -> Vec<PodPoolRow<'_>> {
    let mut rows = Vec::new();
    for pool in &inventory.pod_pools {
        let (state, _) = pool_state(inventory, pool);
        let name = &pool.object.metadata.name;
        for ranges in Family::ALL
            .into_iter()
            .filter_map(|family| pool.object.spec.family(family))
        {
            rows.push(PodPoolRow {
                name,
                cidrs: &ranges.cidrs,
                mask_size: ranges.mask_size,
                blocks: ranges.block_count(),
                assigned_blocks: inventory.used_blocks(name, ranges),
                state,
            });
        }
    }
    rows
}

/// The pool's condition of this type, if its status is `True`.
pub(super) fn true_condition<'a>(
    pool: &'a CiliumLoadBalancerIPPool,
    kind: &str,
) -> Option<&'a Condition> {
    Condition::find(&pool.status.conditions, kind).filter(|found| found.status == "True")
}

/// The number that the operator reports.
pub(super) fn available_addresses(pool: &CiliumLoadBalancerIPPool) -> Option<&str> {
    Some(&Condition::find(&pool.status.conditions, "cilium.io/IPsAvailable")?.message)
}

fn load_balancer_pool<'a>(
    inventory: &Inventory,
    pool: &'a CiliumLoadBalancerIPPool,
) -> LoadBalancerPoolRow<'a> {
    let spec = &pool.spec.value;
    let range = |block: &PoolBlock| {
        let parts = [&*block.cidr, &block.start, &block.stop].into_iter();
        Vec::from_iter(parts.filter(|part| !part.is_empty())).join("-")
    };

    // The condition IPsUsed also counts reserved addresses, and those of nodes.
    let bounds: Vec<_> = spec.blocks.iter().filter_map(bounds).collect();
    let addresses = inventory.services.iter().flat_map(Service::ingress_ips);
    let used: BTreeSet<_> = addresses
        .filter(|address| bounds.iter().any(|range| range.contains(address)))
        .collect();

    let states = [
        ("invalid", true_condition(pool, INVALID_POOL).is_some()),
        ("conflicting", true_condition(pool, POOL_CONFLICT).is_some()),
        ("disabled", spec.disabled),
        (
            "overlaps nodes",
            true_condition(pool, NODE_OVERLAP).is_some(),
        ),
        (
            "pending",
            Condition::find(&pool.status.conditions, POOL_CONFLICT).is_none(),
        ),
    ];
    LoadBalancerPoolRow {
        name: &pool.metadata.name,
        ranges: spec.blocks.iter().map(range).collect(),
        used: inventory.is_listed("services").then_some(used.len()),
        available: available_addresses(pool).and_then(|count| count.parse().ok()),
        state: states
            .iter()
            .find(|(_, holds)| *holds)
            .map_or("ready", |(state, _)| state),
    }
}

fn bounds(block: &PoolBlock) -> Option<RangeInclusive<IpAddr>> {
    if let Ok(cidr) = block.cidr.parse::<IpNet>() {
        return Some(cidr.network()..=cidr.broadcast());
    }
    let start = block.start.parse().ok()?;
    Some(start..=block.stop.parse().unwrap_or(start))
}

fn node_row<'a>(inventory: &'a Inventory, name: &'a str) -> NodeRow<'a> {
    let node = inventory
        .nodes
        .iter()
        .find(|node| node.metadata.name == name);
    let usage = inventory.usage(name);
    let available = Family::ALL.into_iter().filter_map(|family| {
        usage
            .iter()
            .filter(|pool| pool.family == family)
            .map(|pool| pool.available)
            .reduce(u64::saturating_add)
    });

    let operator_error = node
        .map(|node| &*node.status.ipam.operator_status.error)
        .filter(|error| !error.is_empty());
    let agent_error = inventory
        .agents
        .get(name)
        .is_some_and(Result::is_err)
        .then_some("the agent can't be queried");

    NodeRow {
        name,
        mode: node.and_then(mode),
        blocks: node
            .into_iter()
            .flat_map(blocks)
            .map(|(_, block)| block)
            .collect(),
        used: usage
            .iter()
            .map(|pool| pool.used)
            .reduce(u64::saturating_add),
        available: available.min(),
        pools: usage,
        error: operator_error.or(agent_error),
    }
}

fn addresses(inventory: &Inventory) -> Vec<AddressRow<'_>> {
    let mut rows = Vec::new();
    for (node, health) in &inventory.agents {
        for (label, owner) in health.iter().flat_map(|health| &health.ipam.allocations) {
            let (pool, address) = label.split_once('/').unwrap_or((DEFAULT_POOL, label));
            let restored = owner.strip_suffix(" [restored]");
            rows.push(AddressRow {
                address,
                node,
                pool,
                owner: restored.unwrap_or(owner),
                restored: restored.is_some(),
            });
        }
    }
    rows.sort_by_key(|row| (row.node, row.address.parse::<IpAddr>().ok(), row.pool));
    rows
}
