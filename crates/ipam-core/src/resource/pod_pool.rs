// SPDX-License-Identifier: Apache-2.0
//! CiliumPodIPPool, in the versions `v2alpha1` and `v2`.

use std::net::IpAddr;

use ipnet::IpNet;
use kinds::LabelSelector;
use serde::{Deserialize, Serialize};

use super::{Metadata, is_default};
use crate::{Family, overlap};

/// A named pool of pod addresses, from which nodes get blocks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CiliumPodIPPool {
    /// Its metadata.
    #[serde(skip_serializing_if = "is_default")]
    pub metadata: Metadata,
    /// Its `spec`.
    #[serde(skip_serializing_if = "is_default")]
    pub spec: PodPoolSpec,
}

/// A CiliumPodIPPool's `spec`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodPoolSpec {
    /// The IPv4 ranges.
    #[serde(skip_serializing_if = "is_default")]
    pub ipv4: Option<PoolFamily>,
    /// The IPv6 ranges.
    #[serde(skip_serializing_if = "is_default")]
    pub ipv6: Option<PoolFamily>,
    /// Whether the first address of each block is usable.
    #[serde(rename = "allowFirstIP", skip_serializing_if = "is_default")]
    pub allow_first_ip: bool,
    /// Whether the last address of each block is usable.
    #[serde(rename = "allowLastIP", skip_serializing_if = "is_default")]
    pub allow_last_ip: bool,
    /// The pods that get this pool without an annotation.
    #[serde(skip_serializing_if = "is_default")]
    pub pod_selector: Option<LabelSelector>,
    /// The namespaces whose pods get this pool without an annotation.
    #[serde(skip_serializing_if = "is_default")]
    pub namespace_selector: Option<LabelSelector>,
}

impl PodPoolSpec {
    /// The ranges of one family.
    pub fn family(&self, family: Family) -> Option<&PoolFamily> {
        match family {
            Family::Ipv4 => self.ipv4.as_ref(),
            Family::Ipv6 => self.ipv6.as_ref(),
        }
    }

    /// The CIDRs of both families.
    pub fn cidrs(&self) -> impl Iterator<Item = IpNet> {
        self.ipv4
            .iter()
            .chain(&self.ipv6)
            .flat_map(|ranges| ranges.cidrs.iter().copied())
    }
}

/// A pool's ranges of one family.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PoolFamily {
    /// The ranges, in the order in which they are used.
    #[serde(skip_serializing_if = "is_default")]
    pub cidrs: Vec<IpNet>,
    /// The prefix length of a node's block.
    #[serde(skip_serializing_if = "is_default")]
    pub mask_size: u8,
    /// Settings for single entries of `cidrs`.
    #[serde(skip_serializing_if = "is_default")]
    pub pool: Vec<PoolCidr>,
}

/// Settings for one CIDR of a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PoolCidr {
    /// An entry of `cidrs`.
    pub cidr: IpNet,
    /// Ranges from which no new block is assigned.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reserved_ranges: Vec<ReservedRange>,
}

/// An inclusive range of addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservedRange {
    /// The first address.
    pub start: IpAddr,
    /// The last address.
    pub end: IpAddr,
}

/// Why a pool cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct PoolError {
    /// The path of the field.
    pub field: String,
    /// What is wrong with it.
    pub problem: String,
}

impl CiliumPodIPPool {
    /// Checks the ranges. Selectors are checked separately, because a pool with a bad one can still be named.
    pub fn validate(&self) -> Result<(), PoolError> {
        if self.spec.ipv4.is_none() && self.spec.ipv6.is_none() {
            return Err(PoolError {
                field: "spec".into(),
                problem: "neither ipv4 nor ipv6 is set".into(),
            });
        }
        Family::ALL.into_iter().try_for_each(|family| {
            self.spec
                .family(family)
                .map_or(Ok(()), |ranges| ranges.validate(family))
        })
    }
}

impl PoolFamily {
    /// The number of blocks in the CIDRs, including reserved ranges. It saturates.
    pub fn block_count(&self) -> u64 {
        let bits = self
            .cidrs
            .iter()
            .filter_map(|cidr| self.mask_size.checked_sub(cidr.prefix_len()));
        bits.fold(0, |total, bits| {
            total.saturating_add(2u64.saturating_pow(bits.into()))
        })
    }

    /// Checks that the CIDRs are disjoint and can be divided into blocks.
    pub fn validate(&self, family: Family) -> Result<(), PoolError> {
        let fail = |field: &str, problem: String| {
            Err(PoolError {
                field: format!("spec.{}.{field}", family.as_str()),
                problem,
            })
        };
        let mask = self.mask_size;
        if !(1..=family.bits()).contains(&mask) {
            return fail(
                "maskSize",
                format!("{mask} is not between 1 and {}", family.bits()),
            );
        }
        if self.cidrs.is_empty() {
            return fail("cidrs", "at least one CIDR is required".into());
        }
        for (index, &cidr) in self.cidrs.iter().enumerate() {
            if Family::of(cidr.addr()) != family {
                return fail("cidrs", format!("{cidr} is not an {family} CIDR"));
            }
            if cidr.prefix_len() > mask {
                return fail(
                    "maskSize",
                    format!("a /{mask} block does not fit into {cidr}"),
                );
            }
            if family == Family::Ipv6 && mask - cidr.prefix_len() > MAX_IPV6_BLOCK_BITS {
                let limit = cidr.prefix_len() + MAX_IPV6_BLOCK_BITS;
                return fail(
                    "maskSize",
                    format!(
                        "the node CIDR size is too big: {cidr} allows a mask size of at most {limit}"
                    ),
                );
            }
            if let Some(other) = self.cidrs[..index]
                .iter()
                .find(|&&other| overlap(other, cidr))
            {
                return fail("cidrs", format!("{cidr} overlaps {other}"));
            }
        }
        for PoolCidr {
            cidr,
            reserved_ranges,
        } in &self.pool
        {
            if !self.cidrs.contains(cidr) {
                return fail("pool", format!("{cidr} is not listed in cidrs"));
            }
            for ReservedRange { start, end } in reserved_ranges {
                if start > end || !cidr.contains(start) || !cidr.contains(end) {
                    return fail(
                        "pool",
                        format!("the reserved range {start}-{end} is not a range within {cidr}"),
                    );
                }
            }
        }
        Ok(())
    }
}

/// An IPv6 CIDR is divided into at most 2^16 blocks.
pub const MAX_IPV6_BLOCK_BITS: u8 = 16;

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_bad_pool_is_refused_with_field_and_cause() {
        let v4 = |cidrs: &[&str], mask: u8| json!({"ipv4": {"cidrs": cidrs, "maskSize": mask}});
        let v6 = |mask: u8| json!({"ipv6": {"cidrs": ["fd00::/104"], "maskSize": mask}});
        let reserved = |cidr: &str, end: &str| {
            let pool =
                json!([{"cidr": cidr, "reservedRanges": [{"start": "10.0.1.0", "end": end}]}]);
            json!({"ipv4": {"cidrs": ["10.0.0.0/16"], "maskSize": 24, "pool": pool}})
        };
        for (spec, expected) in [
            (v4(&["10.0.0.0/8"], 32), ""),
            (v6(120), ""),
            (reserved("10.0.0.0/16", "10.0.2.255"), ""),
            (json!({}), "spec: neither ipv4 nor ipv6 is set"),
            (
                v4(&[], 24),
                "spec.ipv4.cidrs: at least one CIDR is required",
            ),
            (
                v4(&["10.0.0.0/8"], 33),
                "spec.ipv4.maskSize: 33 is not between 1 and 32",
            ),
            (
                v4(&["10.0.0.0/25"], 24),
                "spec.ipv4.maskSize: a /24 block does not fit into 10.0.0.0/25",
            ),
            (
                v4(&["fd00::/8"], 24),
                "spec.ipv4.cidrs: fd00::/8 is not an IPv4 CIDR",
            ),
            (
                v4(&["10.1.0.0/16", "10.0.0.0/8"], 24),
                "spec.ipv4.cidrs: 10.0.0.0/8 overlaps 10.1.0.0/16",
            ),
            (
                v6(121),
                "spec.ipv6.maskSize: the node CIDR size is too big: fd00::/104 allows a mask size of at most 120",
            ),
            (
                reserved("10.1.0.0/16", "10.0.2.0"),
                "spec.ipv4.pool: 10.1.0.0/16 is not listed in cidrs",
            ),
            (
                reserved("10.0.0.0/16", "10.0.0.9"),
                "spec.ipv4.pool: the reserved range 10.0.1.0-10.0.0.9 is not a range within 10.0.0.0/16",
            ),
        ] {
            let pool: CiliumPodIPPool = serde_json::from_value(json!({"spec": spec})).unwrap();
            assert_eq!(
                pool.validate()
                    .err()
                    .map(|error| error.to_string())
                    .unwrap_or_default(),
                expected
            );
        }
    }
}
