// SPDX-License-Identifier: Apache-2.0
//! Which routes a node needs. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipam_core::Family;
use ipam_core::resource::CiliumNode;
use ipnet::IpNet;

use super::routes::Route;
use super::{Local, Options};

/// The other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Peers {
    ranges: Vec<PeerRange>,
    /// The nodes' own addresses.
    pub addresses: Vec<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct PeerRange {
    node: String,
    cidr: IpNet,
    /// The node's address of the same family.
    next_hop: Option<IpAddr>,
}

impl Peers {
    pub(super) fn new<'a>(nodes: impl Iterator<Item = &'a CiliumNode>) -> Self {
        let mut peers = Self::default();
        for node in nodes {
            let of_kind = |kind: &'static str| {
                let addresses = node
                    .spec
                    .addresses
                    .iter()
                    .filter(move |address| address.kind == kind);
                addresses.filter_map(|address| address.ip.parse::<IpAddr>().ok())
            };
            let addresses: Vec<_> = of_kind("InternalIP").chain(of_kind("ExternalIP")).collect();
            let ipam = &node.spec.ipam;
            let singles = ipam.pool.keys().chain(ipam.ipv6_pool.keys());
            let singles = IpNet::aggregate(&singles.map(|ip| IpNet::from(*ip)).collect());
            let blocks = ipam.pools.allocated.iter().flat_map(|pool| &pool.cidrs);
            let cidrs: BTreeSet<_> = blocks
                .chain(&ipam.pod_cidrs)
                .chain(&singles)
                .map(IpNet::trunc)
                .collect();
            peers.ranges.extend(cidrs.into_iter().map(|cidr| {
                PeerRange {
                    node: node.metadata.name.clone(),
                    cidr,
                    next_hop: addresses
                        .iter()
                        .copied()
                        .find(|ip| ip.is_ipv4() == cidr.addr().is_ipv4()),
                }
            }));
            peers.addresses.extend(addresses);
        }
        peers
    }

    /// The nodes that installed routes lead to.
    pub(super) fn from_routes(routes: &BTreeSet<Route>) -> Self {
        let range = |route: &Route| {
            Some(PeerRange {
                node: route.gateway?.to_string(),
                cidr: route.destination,
                next_hop: route.gateway,
            })
        };
        Self {
            ranges: routes.iter().filter_map(range).collect(),
            addresses: routes.iter().filter_map(|route| route.gateway).collect(),
        }
    }
}

/// Returns the routes, and why ranges of other nodes get none.
///
/// Each local block is unreachable, except for its pods' own routes. Otherwise a packet for an unused address would
/// follow the default route, and return from a router that knows the block.
pub(super) fn routes(
    options: &Options,
    local: &Local,
    peers: &Peers,
) -> (BTreeSet<Route>, Vec<String>) {
    let blocks: Vec<_> = local
        .blocks
        .iter()
        .map(|block| block.cidr.trunc())
        .collect();
    let mut gateways = BTreeMap::new();
    let mut errors = Vec::new();
    let own = IpNet::aggregate(&blocks);
    let nodes = IpNet::aggregate(&peers.addresses.iter().map(|ip| IpNet::from(*ip)).collect());
    let is_enabled = |range: &&PeerRange| {
        let has_family = |router: &IpAddr| router.is_ipv4() == range.cidr.addr().is_ipv4();
        options.direct_routes && local.routers.iter().any(has_family)
    };
    for PeerRange {
        node,
        cidr,
        next_hop,
    } in peers.ranges.iter().filter(is_enabled)
    {
        let reason = match next_hop {
            _ if overlaps(&own, *cidr) => "it overlaps a block of this node".to_owned(),
            _ if overlaps(&nodes, *cidr) => "it contains the address of a node".to_owned(),
            None => format!("spec.addresses has no {} address", Family::of(cidr.addr())),
            Some(next_hop) => match gateways.entry(*cidr).or_insert((*next_hop, node)) {
                (_, owner) if *owner == node => continue,
                (_, owner) => format!("CiliumNode {owner} has it too"),
            },
        };
        errors.push(format!("CiliumNode {node}: no route to {cidr}: {reason}"));
    }
    let direct = gateways.into_iter().map(|(destination, (node, _))| Route {
        destination,
        gateway: Some(node),
    });
    let unreachable = blocks.into_iter().map(|destination| Route {
        destination,
        gateway: None,
    });
    (direct.chain(unreachable).collect(), errors)
}

/// `sorted` is the result of [`IpNet::aggregate`].
fn overlaps(sorted: &[IpNet], cidr: IpNet) -> bool {
    let first = sorted.partition_point(|range| range.broadcast() < cidr.network());
    sorted
        .get(first)
        .is_some_and(|range| range.network() <= cidr.broadcast())
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use ipam_core::PerFamily;
    use serde_json::{Value, json};

    use super::*;
    use crate::datapath::Block;

    pub(in crate::datapath) fn options() -> Options {
        Options {
            masquerade: PerFamily {
                ipv4: true,
                ipv6: false,
            },
            only_masquerade_default_pool: false,
            procfs: "/proc".into(),
            native_cidrs: Vec::new(),
            direct_routes: true,
            resync_interval: Duration::MAX,
        }
    }

    pub(in crate::datapath) fn local(blocks: &[&str]) -> Local {
        let block = |cidr: &&str| Block {
            cidr: cidr.parse().unwrap(),
            default_pool: true,
            skip_masquerade: false,
        };
        Local {
            routers: ["10.0.0.1", "fd00::1"].map(|ip| ip.parse().unwrap()).into(),
            blocks: blocks.iter().map(block).collect(),
            native_cidrs: Vec::new(),
        }
    }

    /// Node `n<i>` has the address 192.168.0.`<i>`.
    pub(in crate::datapath) fn peers(ipams: &[Value]) -> Peers {
        let node = |(index, ipam): (usize, &Value)| {
            let addresses = json!([
                {"type": "CiliumInternalIP", "ip": "10.9.9.9"},
                {"type": "InternalIP", "ip": format!("192.168.0.{index}")},
            ]);
            let node = json!({"metadata": {"name": format!("n{index}")}, "spec": {"addresses": addresses, "ipam": ipam}});
            serde_json::from_value(node).unwrap()
        };
        Peers::new(
            (1..)
                .zip(ipams)
                .map(node)
                .collect::<Vec<CiliumNode>>()
                .iter(),
        )
    }

    fn printed(routes: &BTreeSet<Route>) -> Vec<String> {
        let print = |route: &Route| match route.gateway {
            Some(gateway) => format!("{} via {gateway}", route.destination),
            None => format!("unreachable {}", route.destination),
        };
        routes.iter().map(print).collect()
    }

    #[test]
    fn ranges_of_every_mode_are_routed_and_survive_a_restart_without_the_api_server() {
        let peers = peers(&[
            json!({"podCIDRs": ["10.0.1.0/24"]}),
            json!({"pools": {"allocated": [{"pool": "mars", "cidrs": ["10.2.0.0/27", "10.2.0.32/27"]}]}}),
            json!({"pool": {"10.3.0.2": {}, "10.3.0.3": {}}}),
        ]);
        let local = local(&["10.0.0.0/24"]);
        let (planned, errors) = routes(&options(), &local, &peers);
        let expected = [
            "unreachable 10.0.0.0/24",
            "10.0.1.0/24 via 192.168.0.1",
            "10.2.0.0/27 via 192.168.0.2",
            "10.2.0.32/27 via 192.168.0.2",
            "10.3.0.2/31 via 192.168.0.3",
        ];
        assert_eq!(
            (printed(&planned), errors),
            (expected.map(String::from).into(), vec![])
        );
        assert_eq!(
            routes(&options(), &local, &Peers::from_routes(&planned)).0,
            planned
        );
        let off = Options {
            direct_routes: false,
            ..options()
        };
        assert_eq!(printed(&routes(&off, &local, &peers).0), expected[..1]);
    }

    #[test]
    fn a_range_that_would_take_other_traffic_gets_no_route_and_blocks_no_other() {
        let peers = peers(&[
            json!({"podCIDRs": ["10.0.0.128/25", "10.0.1.0/24", "fd00:1::/120"]}),
            json!({"podCIDRs": ["10.0.1.0/24", "192.168.0.0/16"]}),
        ]);
        let (planned, errors) = routes(&options(), &local(&["10.0.0.0/24", "fd00::/120"]), &peers);
        let expected = [
            "unreachable 10.0.0.0/24",
            "10.0.1.0/24 via 192.168.0.1",
            "unreachable fd00::/120",
        ];
        assert_eq!(printed(&planned), expected);
        let expected = [
            "CiliumNode n1: no route to 10.0.0.128/25: it overlaps a block of this node",
            "CiliumNode n1: no route to fd00:1::/120: spec.addresses has no IPv6 address",
            "CiliumNode n2: no route to 10.0.1.0/24: CiliumNode n1 has it too",
            "CiliumNode n2: no route to 192.168.0.0/16: it contains the address of a node",
        ];
        assert_eq!(errors, expected);
    }
}
