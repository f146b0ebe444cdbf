// SPDX-License-Identifier: Apache-2.0
//! The addresses of nodes and of their pods, which no Service may get.

use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;

use crate::resource::{CiliumNode, Node};
use crate::{Family, from_number, to_number};

/// An address or a pod block of a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeRange {
    cidr: IpNet,
    is_block: bool,
    node: String,
}

impl fmt::Display for NodeRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cidr, node, .. } = self;
        if self.is_block {
            write!(f, "the pod block {cidr} of node {node:?}")
        } else {
            write!(f, "the address {} of node {node:?}", cidr.addr())
        }
    }
}

/// The addresses and pod blocks of all nodes, disjoint and in ascending order.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct NodeRanges(Vec<NodeRange>);

impl NodeRanges {
    pub fn new<'a>(
        nodes: impl IntoIterator<Item = &'a Node>,
        cilium_nodes: impl IntoIterator<Item = &'a CiliumNode>,
    ) -> Self {
        let mut ranges = Vec::new();
        let mut add = |node: &str, cidr: IpNet, is_block| {
            ranges.push(NodeRange {
                cidr: cidr.trunc(),
                is_block,
                node: node.to_owned(),
            });
        };
        for node in nodes {
            let name = &node.metadata.name;
            node.addresses().for_each(|ip| add(name, ip.into(), false));
            let blocks = node.spec.pod_cidrs.iter().chain(&node.spec.pod_cidr);
            blocks.for_each(|cidr| add(name, *cidr, true));
        }
        for node in cilium_nodes {
            let ipam = &node.spec.ipam;
            let pooled = ipam.pools.allocated.iter().flat_map(|entry| &entry.cidrs);
            let single = ipam.pool.keys().chain(ipam.ipv6_pool.keys());
            let blocks = ipam.pod_cidrs.iter().chain(pooled).copied();
            for cidr in blocks.chain(single.copied().map(IpNet::from)) {
                add(&node.metadata.name, cidr, true);
            }
        }
        // A CIDR sorts before those that it contains.
        ranges.sort();
        ranges.dedup_by(|next, kept| kept.cidr.contains(&next.cidr));
        Self(ranges)
    }

    pub(super) fn overlapping(&self, range: &RangeInclusive<IpAddr>) -> &[NodeRange] {
        let start = self
            .0
            .partition_point(|it| it.cidr.broadcast() < *range.start());
        let end = self
            .0
            .partition_point(|it| it.cidr.network() <= *range.end());
        &self.0[start..end]
    }

    pub(super) fn containing(&self, address: IpAddr) -> Option<&NodeRange> {
        self.overlapping(&(address..=address)).first()
    }

    /// The parts of `range` that belong to no node.
    pub(super) fn subtract_from(
        &self,
        range: &RangeInclusive<IpAddr>,
    ) -> Vec<RangeInclusive<IpAddr>> {
        let address = |number| from_number(Family::of(*range.start()), number);
        let mut parts = Vec::new();
        let mut next = Some(to_number(*range.start()));
        for NodeRange { cidr, .. } in self.overlapping(range) {
            let first = to_number(cidr.network());
            let start = next.filter(|next| *next < first);
            parts.extend(start.map(|start| address(start)..=address(first - 1)));
            next = to_number(cidr.broadcast()).checked_add(1);
        }
        let start = next.filter(|next| *next <= to_number(*range.end()));
        parts.extend(start.map(|start| address(start)..=*range.end()));
        parts
    }
}
