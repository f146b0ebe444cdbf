// SPDX-License-Identifier: Apache-2.0
//! CiliumLoadBalancerIPPool: its ranges, conflicts between pools, and its conditions.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use kinds::LabelSelector;
use kinds::labels::{Selector, SelectorError};
use serde::{Deserialize, Serialize};

use super::node_ranges::NodeRanges;
use crate::resource::Metadata;
use crate::service::{Condition, ConditionStatus, parse_address};
use crate::{Checked, Family, from_number, to_number};

/// The type of the condition that is true while a pool overlaps itself or an older pool.
pub const POOL_CONFLICT: &str = "cilium.io/PoolConflict";
/// The type of the condition that a pool has while its spec is invalid.
pub const INVALID_POOL: &str = "culvert.io/InvalidPool";
/// The type of the condition that a pool has while it contains addresses of nodes or of their pods.
pub const NODE_OVERLAP: &str = "culvert.io/NodeOverlap";

/// A pool of addresses for LoadBalancer Services.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct CiliumLoadBalancerIPPool {
    pub metadata: Metadata,
    pub spec: Checked<PoolSpec>,
    pub status: ConditionStatus,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PoolSpec {
    pub blocks: Vec<PoolBlock>,
    pub service_selector: Option<LabelSelector>,
    #[serde(rename = "allowFirstLastIPs")]
    pub allow_first_last_ips: String,
    pub disabled: bool,
}

/// A CIDR, or a range from `start` to `stop`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolBlock {
    pub cidr: String,
    pub start: String,
    pub stop: String,
}

/// The addresses of a block.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Range {
    pub(super) all: RangeInclusive<IpAddr>,
    /// Without the first and last address, if these are reserved.
    pub(super) usable: RangeInclusive<IpAddr>,
    /// The parts of `usable` that belong to no node.
    pub(super) assignable: Vec<RangeInclusive<IpAddr>>,
}

impl Range {
    fn parse(block: &PoolBlock, spec: &PoolSpec, nodes: &NodeRanges) -> Result<Self, String> {
        let address = |field, text: &str| {
            parse_address(text).ok_or_else(|| format!("{field} {text:?} is not an IP address"))
        };
        let (first, last) = match (&*block.cidr, &*block.start, &*block.stop) {
            ("", "", _) => return Err("needs cidr or start".into()),
            ("", start, "") => (address("start", start)?, address("start", start)?),
            ("", start, stop) => (address("start", start)?, address("stop", stop)?),
            (text, "", "") => {
                let not_cidr = |_| format!("cidr {text:?} is not a CIDR");
                let cidr: IpNet = text.parse().map_err(not_cidr)?;
                (cidr.network(), cidr.broadcast())
            }
            _ => return Err("has both cidr and start or stop".into()),
        };
        let family = Family::of(first);
        if family != Family::of(last) || first > last {
            return Err(format!("{first} to {last} is not an ascending range"));
        }
        if first != first.to_canonical() {
            return Err("is IPv4-mapped; write it as IPv4".into());
        }
        let (low, high) = (to_number(first), to_number(last));
        let has_reserved =
            spec.allow_first_last_ips == "No" && !block.cidr.is_empty() && high - low > 1;
        let margin = u128::from(has_reserved);
        let usable = from_number(family, low + margin)..=from_number(family, high - margin);
        Ok(Self {
            all: first..=last,
            assignable: nodes.subtract_from(&usable),
            usable,
        })
    }

    pub(super) fn family(&self) -> Family {
        Family::of(*self.all.start())
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.all.start() <= other.all.end() && other.all.start() <= self.all.end()
    }

    /// The lowest address of the smallest gap between the addresses in `taken`, which keeps large gaps whole.
    pub(super) fn next_free<T>(&self, taken: &BTreeMap<IpAddr, T>) -> Option<IpAddr> {
        let mut gaps = Vec::new();
        for part in &self.assignable {
            let mut next = Some(to_number(*part.start()));
            for (address, _) in taken.range(part.clone()) {
                let number = to_number(*address);
                let gap = next.filter(|next| *next < number);
                gaps.extend(gap.map(|first| (number - 1 - first, first)));
                next = number.checked_add(1);
            }
            let last = to_number(*part.end());
            let gap = next.filter(|next| *next <= last);
            gaps.extend(gap.map(|first| (last - first, first)));
        }
        let (_, first) = gaps.into_iter().min()?;
        Some(from_number(self.family(), first))
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} - {}", self.all.start(), self.all.end())
    }
}

fn size(range: &RangeInclusive<IpAddr>) -> u128 {
    (to_number(*range.end()) - to_number(*range.start())).saturating_add(1)
}

/// A parsed pool.
#[derive(Debug)]
pub(super) struct Pool<'a> {
    object: &'a CiliumLoadBalancerIPPool,
    selector: Result<Selector, SelectorError>,
    /// The valid blocks.
    pub(super) ranges: Vec<Range>,
    errors: Vec<String>,
    conflict: Option<String>,
    /// Why some of its addresses are skipped.
    pub(super) node_overlap: Option<String>,
}

/// What a pool holds, and the status that it should have.
#[derive(Debug)]
pub struct PoolReport<'a> {
    pub pool: &'a CiliumLoadBalancerIPPool,
    pub status: ConditionStatus,
    pub is_conflicting: bool,
    pub available: u128,
    /// Reserved and skipped addresses included.
    pub used: u128,
}

/// Parses the pools and marks conflicts. The result is in the order of allocation: oldest first.
pub(super) fn parse_all<'a>(
    objects: impl Iterator<Item = &'a CiliumLoadBalancerIPPool>,
    nodes: &NodeRanges,
) -> Vec<Pool<'a>> {
    let mut objects: Vec<_> = objects.collect();
    // Creation times are in whole seconds. Within one second, a pool that is already in use stays in use.
    objects.sort_by_key(|pool| {
        let conflict = Condition::find(&pool.status.conditions, POOL_CONFLICT);
        let is_accepted = conflict.is_some_and(|condition| condition.status == "False");
        let metadata = &pool.metadata;
        (&metadata.creation_timestamp, !is_accepted, &metadata.name)
    });
    let mut pools: Vec<Pool<'a>> = Vec::new();
    for object in objects {
        let mut pool = Pool::parse(object, nodes);
        pool.conflict = pool.find_conflict(&pools);
        pools.push(pool);
    }
    pools
}

impl<'a> Pool<'a> {
    fn parse(object: &'a CiliumLoadBalancerIPPool, nodes: &NodeRanges) -> Self {
        let spec = &object.spec.value;
        let (mut ranges, mut errors) = (Vec::new(), object.spec.errors.clone());
        for (index, block) in spec.blocks.iter().enumerate() {
            match Range::parse(block, spec, nodes) {
                Ok(range) => ranges.push(range),
                Err(error) => errors.push(format!("spec.blocks[{index}]: {error}")),
            }
        }
        let selector = spec.service_selector.as_ref();
        let selector = selector.map_or(Ok(Selector::default()), Selector::parse);
        if let Err(error) = &selector {
            errors.push(format!("spec.serviceSelector: {error}"));
        }
        if !matches!(&*spec.allow_first_last_ips, "" | "Yes" | "No") {
            errors.push("spec.allowFirstLastIPs: must be Yes or No".into());
        }
        let node_overlap = ranges.iter().find_map(|range| {
            let other = nodes.overlapping(&range.usable).first()?;
            Some(format!(
                "range '{range}' overlaps {other}; addresses of nodes and pods are skipped, so use a range without them"
            ))
        });
        Self {
            object,
            selector,
            node_overlap,
            ranges,
            errors,
            conflict: None,
        }
    }

    fn find_conflict(&self, older: &[Self]) -> Option<String> {
        self.ranges.iter().enumerate().find_map(|(index, range)| {
            let accepted = older.iter().filter(|pool| pool.conflict.is_none());
            let others = accepted.map(|pool| (pool, &pool.ranges[..]));
            let mut candidates = others.chain([(self, &self.ranges[index + 1..])]);
            candidates.find_map(|(pool, ranges)| {
                let other = ranges.iter().find(|other| range.overlaps(other))?;
                let name = &pool.object.metadata.name;
                Some(format!(
                    "Pool conflicts since range '{range}' overlaps range '{other}' from IP Pool '{name}'"
                ))
            })
        })
    }

    pub(super) fn is_valid(&self) -> bool {
        self.errors.is_empty()
    }

    /// Whether the pool allocates new addresses.
    pub(super) fn is_enabled(&self) -> bool {
        self.is_valid() && self.conflict.is_none() && !self.object.spec.value.disabled
    }

    pub(super) fn selects(&self, labels: &BTreeMap<String, String>) -> bool {
        let selector = self.selector.as_ref();
        selector.is_ok_and(|selector| selector.matches(labels))
    }

    pub(super) fn range_of(&self, address: IpAddr) -> Option<&Range> {
        let mut ranges = self.ranges.iter();
        ranges.find(|range| range.all.contains(&address))
    }

    pub(super) fn report<T>(&self, taken: &BTreeMap<IpAddr, T>, now: &str) -> PoolReport<'a> {
        let (mut total, mut available) = (0_u128, 0_u128);
        for range in &self.ranges {
            total = total.saturating_add(size(&range.all));
            for part in &range.assignable {
                let in_use = taken.range(part.clone()).count() as u128;
                available = available.saturating_add(size(part) - in_use);
            }
        }
        let used = total - available;
        let count =
            |kind, count: u128| Condition::new(kind, "Unknown", "noreason", &count.to_string());
        let mut wanted = vec![
            match &self.conflict {
                Some(message) => Condition::new(POOL_CONFLICT, "True", "cidr_overlap", message),
                None => Condition::new(POOL_CONFLICT, "False", "resolved", ""),
            },
            count("cilium.io/IPsTotal", total),
            count("cilium.io/IPsAvailable", available),
            count("cilium.io/IPsUsed", used),
        ];
        let mut status = self.object.status.clone();
        if self.is_valid() {
            status.conditions.retain(|old| old.kind != INVALID_POOL);
        } else {
            let message = self.errors.join("; ");
            wanted.push(Condition::new(INVALID_POOL, "True", "invalid", &message));
        }
        match &self.node_overlap {
            Some(message) => wanted.push(Condition::new(
                NODE_OVERLAP,
                "True",
                "node_address",
                message,
            )),
            None => status.conditions.retain(|old| old.kind != NODE_OVERLAP),
        }
        for condition in wanted {
            condition.set(&mut status.conditions, &self.object.metadata, now);
        }
        PoolReport {
            pool: self.object,
            status,
            is_conflicting: self.conflict.is_some(),
            available,
            used,
        }
    }
}
