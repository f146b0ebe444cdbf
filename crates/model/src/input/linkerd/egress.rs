// SPDX-License-Identifier: Apache-2.0
//! EgressNetwork: address ranges outside the cluster, and whether traffic to them that matches no route is allowed.
//!
//! Errors fail closed: an object with an invalid field denies its ranges, or all external addresses if a range is
//! invalid.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use kinds::Loss;
use kinds::linkerd::annotations::Annotations;

use super::address_set::AddressSet;
use crate::input::kubernetes::service::ServiceWaypoint;
use crate::object::{NamespacedName, Problem, created};

/// The maximum number of ranges and exceptions of one object.
const MAX_RANGES: usize = 256;

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct EgressNetwork {
    pub created: Option<i64>,
    pub policy: TrafficPolicy,
    pub blocks: Vec<Block>,
    /// Why it is not accepted as written.
    pub refusal: Option<Refusal>,
    pub waypoint: ServiceWaypoint,
    pub annotations: Annotations,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TrafficPolicy {
    Allow,
    Deny,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// It overlaps the cluster's networks, and applies only outside them.
    Overlap,
    /// It denies what matches no route, whatever its policy.
    Invalid,
}

/// One entry of `spec.networks`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Block {
    pub range: IpNet,
    /// Its exceptions, and the cluster's networks that it overlaps.
    except: Vec<IpNet>,
    /// The number of addresses. Of two blocks that contain an address, the smaller applies.
    pub size: u128,
}

impl Block {
    fn new(range: IpNet, except: &[IpNet]) -> Self {
        let mut block = Self {
            range,
            except: except.to_vec(),
            size: 0,
        };
        let size = |range: &IpNet| {
            2_u128.saturating_pow((range.max_prefix_len() - range.prefix_len()).into())
        };
        block.size = block
            .ranges()
            .iter()
            .map(size)
            .fold(0, u128::saturating_add);
        block
    }

    /// The range without its exceptions. They are not stored, because one exception can become 128 ranges.
    pub(crate) fn ranges(&self) -> Vec<IpNet> {
        AddressSet::from_iter(self.except.iter().copied()).gaps(self.range)
    }

    /// An upper bound for the ranges that it becomes, and that it splits other blocks into.
    pub(crate) fn max_ranges(&self) -> usize {
        let all = self.except.iter().chain([&self.range]);
        all.map(|range| usize::from(range.prefix_len()) + 1).sum()
    }
}

pub(crate) const HOST_SUFFIX: &str = ".egress.linkerd.invalid";

/// The host name of the service that stands for an EgressNetwork.
pub(crate) fn hostname(name: &NamespacedName) -> String {
    format!("{}.{}{HOST_SUFFIX}", name.name, name.namespace)
}

pub(crate) fn parse(
    object: &kinds::EgressNetwork,
    cluster: &[IpNet],
    problems: &mut Vec<Problem>,
) -> EgressNetwork {
    let (spec, mut refusal) = (&object.spec, None);
    let mut policy = match spec.traffic_policy.as_str() {
        "Allow" => TrafficPolicy::Allow,
        "Deny" => TrafficPolicy::Deny,
        other => {
            let reason = format!("{other:?} is neither Allow nor Deny");
            problems.push(Problem::new("spec.trafficPolicy", reason));
            refusal = Some(Refusal::Invalid);
            TrafficPolicy::Deny
        }
    };
    let external = || {
        let families = [
            IpAddr::from(Ipv4Addr::UNSPECIFIED),
            Ipv6Addr::UNSPECIFIED.into(),
        ];
        Vec::from(families.map(|ip| Block::new(IpNet::new_assert(ip, 0), cluster)))
    };
    let mut blocks = match spec.networks.as_deref().map(blocks) {
        None => external(),
        Some(Ok(blocks)) => blocks,
        Some(Err(problem)) => {
            let reason = format!(
                "{}: the object applies to all external addresses",
                problem.reason
            );
            problems.push(Problem::new(problem.field, reason));
            refusal = Some(Refusal::Invalid);
            external()
        }
    };
    if object
        .defects
        .iter()
        .any(|defect| defect.loss != Loss::Nothing)
    {
        refusal = Some(Refusal::Invalid);
    }
    if refusal.is_some() {
        policy = TrafficPolicy::Deny;
    }
    for block in &mut blocks {
        let ranges = block.ranges();
        let is_overlapped = |network: &&IpNet| ranges.iter().any(|range| overlaps(range, network));
        let overlapped = Vec::from_iter(cluster.iter().filter(is_overlapped));
        if !overlapped.is_empty() {
            block.except.extend(overlapped);
            refusal.get_or_insert(Refusal::Overlap);
        }
    }
    EgressNetwork {
        created: created(&object.metadata),
        policy,
        blocks,
        refusal,
        waypoint: ServiceWaypoint::parse(&object.metadata),
        annotations: Annotations::of(&object.metadata),
    }
}

fn blocks(specs: &[kinds::linkerd::Network]) -> Result<Vec<Block>, Problem> {
    let count: usize = specs.iter().map(|spec| 1 + spec.except.len()).sum();
    if !(1..=MAX_RANGES).contains(&count) {
        let reason = format!("has {count} ranges and exceptions, not from 1 to {MAX_RANGES}");
        return Err(Problem::new("spec.networks", reason));
    }
    let block = |(position, spec): (usize, &kinds::linkerd::Network)| {
        let range = |text: &String, field: &str| {
            let range = text
                .parse::<IpAddr>()
                .map(IpNet::from)
                .or_else(|_| text.parse());
            range.map(|range| range.trunc()).map_err(|_| {
                let reason = format!("{text:?} is neither an IP address nor a range");
                Problem::new(format!("spec.networks[{position}].{field}"), reason)
            })
        };
        let except: Result<Vec<_>, _> = spec
            .except
            .iter()
            .map(|text| range(text, "except"))
            .collect();
        Ok(Block::new(range(&spec.cidr, "cidr")?, &except?))
    };
    specs.iter().enumerate().map(block).collect()
}

fn overlaps(a: &IpNet, b: &IpNet) -> bool {
    a.contains(b) || b.contains(a)
}
