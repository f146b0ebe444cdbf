// SPDX-License-Identifier: Apache-2.0
//! The report of `ambient ipam status`. The tables are made from the JSON, so both have the same facts. No I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipam_core::Family;
use ipam_core::load_balancer::{INVALID_POOL, NODE_OVERLAP, POOL_CONFLICT};
use ipam_core::resource::DEFAULT_POOL;
use ipam_core::service::Service;
use ipnet::IpNet;
use serde_json::{Value, json};

use super::inventory::{Inventory, blocks, condition, full_name, mode};
use super::pod_checks::pool_state;
use crate::json::{items, text};
use crate::table;

/// The key of each list, and the heading and key of each column.
#[rustfmt::skip]
const TABLES: [(&str, &[(&str, &str)]); 5] = [
    ("podPools", &[("POD POOL", "name"), ("CIDRS", "cidrs"), ("MASK", "maskSize"), ("BLOCKS", "blocks"), ("ASSIGNED", "assignedBlocks"), ("STATE", "state")]),
    ("loadBalancerPools", &[("LOAD BALANCER POOL", "name"), ("RANGES", "ranges"), ("USED", "used"), ("AVAILABLE", "available"), ("STATE", "state")]),
    ("nodes", &[("NODE", "name"), ("MODE", "mode"), ("BLOCKS", "blocks"), ("USED", "used"), ("AVAILABLE", "available"), ("ERROR", "error")]),
    ("addresses", &[("ADDRESS", "address"), ("NODE", "node"), ("POOL", "pool"), ("OWNER", "owner")]),
    ("serviceAddresses", &[("ADDRESS", "address"), ("SERVICE", "service")]),
];
/// A longer list is cut in a table.
const MAX_LISTED: usize = 4;

/// `node` limits the nodes, and omits the addresses of Services.
pub(super) fn json(inventory: &Inventory, node: Option<&str>) -> Value {
    let names = inventory
        .nodes
        .iter()
        .map(|node| &node.metadata.name)
        .chain(inventory.agents.keys());
    let names: BTreeSet<_> = names
        .filter(|name| node.is_none_or(|node| node == *name))
        .collect();
    let services = inventory
        .services
        .iter()
        .filter(|service| node.is_none() && service.is_load_balancer());
    let service_addresses = services.flat_map(|service| {
        service
            .ingress_ips()
            .map(|ip| (ip, full_name(&service.metadata)))
    });
    let service_addresses = service_addresses.collect::<BTreeSet<_>>().into_iter();
    json!({
        "podPools": pod_pools(inventory),
        "loadBalancerPools": inventory.load_balancer_pools.iter().map(|pool| load_balancer_pool(inventory, pool)).collect::<Value>(),
        "nodes": names.iter().map(|name| node_row(inventory, name)).collect::<Value>(),
        "addresses": addresses(inventory),
        "serviceAddresses": service_addresses.map(|(ip, service)| json!({"address": ip, "service": service})).collect::<Value>(),
        "errors": inventory.errors(node),
    })
}

fn pod_pools(inventory: &Inventory) -> Vec<Value> {
    let mut rows = Vec::new();
    for pool in &inventory.pod_pools {
        let (state, pool) = (pool_state(inventory, pool).0, &pool.object);
        for ranges in Family::ALL
            .into_iter()
            .filter_map(|family| pool.spec.family(family))
        {
            rows.push(json!({
                "name": pool.metadata.name, "cidrs": ranges.cidrs, "maskSize": ranges.mask_size,
                "blocks": ranges.block_count(), "assignedBlocks": inventory.used_blocks(&pool.metadata.name, ranges), "state": state,
            }));
        }
    }
    rows
}

fn load_balancer_pool(inventory: &Inventory, pool: &Value) -> Value {
    let range = |block: &Value| {
        ["cidr", "start", "stop"]
            .iter()
            .filter_map(|key| block[key].as_str())
            .collect::<Vec<_>>()
            .join("-")
    };
    // The count of an IPv6 range can exceed 64 bits.
    let available = text(&condition(pool, "cilium.io/IPsAvailable")["message"])
        .parse::<Value>()
        .unwrap_or_default();
    // The condition IPsUsed also counts reserved addresses, and those of nodes.
    let bounds = items(&pool["spec"], "blocks")
        .into_iter()
        .filter_map(|block| {
            let address = |key: &str| text(&block[key]).parse::<IpAddr>().ok();
            match text(&block["cidr"]).parse::<IpNet>() {
                Ok(cidr) => Some(cidr.network()..=cidr.broadcast()),
                Err(_) => Some(address("start")?..=address("stop").or(address("start"))?),
            }
        });
    let bounds: Vec<_> = bounds.collect();
    let addresses = inventory.services.iter().flat_map(Service::ingress_ips);
    let used: BTreeSet<_> = addresses
        .filter(|address| bounds.iter().any(|range| range.contains(address)))
        .collect();
    let states = [
        ("invalid", condition(pool, INVALID_POOL)["status"] == "True"),
        (
            "conflicting",
            condition(pool, POOL_CONFLICT)["status"] == "True",
        ),
        ("disabled", pool["spec"]["disabled"] == true),
        (
            "overlaps nodes",
            condition(pool, NODE_OVERLAP)["status"] == "True",
        ),
        ("pending", condition(pool, POOL_CONFLICT).is_null()),
    ];
    json!({
        "name": pool["metadata"]["name"],
        "ranges": items(&pool["spec"], "blocks").into_iter().map(range).collect::<Value>(),
        "used": inventory.is_listed("services").then_some(used.len()),
        "available": available,
        "state": states.iter().find(|(_, holds)| *holds).map_or("ready", |(state, _)| state),
    })
}

/// `available` is that of the family with fewer free addresses.
fn node_row(inventory: &Inventory, name: &str) -> Value {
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
    json!({
        "name": name,
        "mode": node.and_then(mode),
        "blocks": node.into_iter().flat_map(blocks).map(|(_, block)| block).collect::<Vec<_>>(),
        "used": usage.iter().map(|pool| pool.used).reduce(u64::saturating_add),
        "available": available.min(),
        "pools": usage,
        "error": operator_error.or(agent_error),
    })
}

fn addresses(inventory: &Inventory) -> Value {
    let mut rows = BTreeSet::new();
    for (node, health) in &inventory.agents {
        for (label, owner) in health
            .iter()
            .filter_map(|health| health["ipam"]["allocations"].as_object())
            .flatten()
        {
            let (pool, address) = label.split_once('/').unwrap_or((DEFAULT_POOL, label));
            rows.insert((
                node,
                address.parse::<IpAddr>().ok(),
                address,
                pool,
                text(owner),
            ));
        }
    }
    let row = |(node, _, address, pool, owner): (_, _, _, _, String)| {
        let restored = owner.strip_suffix(" [restored]");
        json!({"address": address, "node": node, "pool": pool, "owner": restored.unwrap_or(&owner), "restored": restored.is_some()})
    };
    rows.into_iter().map(row).collect()
}

/// One table for each list that has entries.
pub(super) fn table(status: &Value) -> String {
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
    let tables = TABLES.iter().filter_map(|(list, columns)| {
        let row = |entry: &Value| columns.iter().map(|(_, key)| cell(&entry[key])).collect();
        let rows: Vec<_> = items(status, list).into_iter().map(row).collect();
        let headings: Vec<_> = columns.iter().map(|(heading, _)| *heading).collect();
        (!rows.is_empty()).then(|| table::render(&headings, &rows))
    });
    tables.collect::<Vec<_>>().join("\n")
}
