// SPDX-License-Identifier: Apache-2.0
//! The operator's view of CiliumNodes and pools. Every object can be read, so that an invalid node keeps its blocks and
//! an invalid pool can be reported.

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::Value;

use crate::checked::Checked;
use crate::resource::{IGNORE_ANNOTATION, IpamPools, Metadata, PodPoolSpec, PoolAllocation};

/// A CiliumPodIPPool.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ObservedPool {
    pub(super) metadata: Metadata,
    pub(super) spec: Checked<PodPoolSpec>,
}

/// A CiliumNode.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Value")]
pub struct ObservedNode {
    pub(super) metadata: Metadata,
    pub(super) pod_cidrs: Vec<IpNet>,
    pub(super) pools: IpamPools,
    /// `status.ipam.operator-status.error`.
    pub(super) error: String,
    /// Why the fields above are incomplete. They still have every CIDR that can be read.
    pub(super) invalid: Option<String>,
}

impl From<Value> for ObservedNode {
    fn from(object: Value) -> Self {
        let ipam = &object["spec"]["ipam"];
        let error = &object["status"]["ipam"]["operator-status"]["error"];
        let mut invalid = None;
        let pod_cidrs = Option::deserialize(&ipam["podCIDRs"]).unwrap_or_else(|error| {
            invalid = Some(format!("spec.ipam.podCIDRs is invalid: {error}"));
            Some(readable_cidrs(&ipam["podCIDRs"]))
        });
        let pools = Option::deserialize(&ipam["pools"]).unwrap_or_else(|error| {
            invalid = Some(format!("spec.ipam.pools is invalid: {error}"));
            let entries = ipam["pools"]["allocated"].as_array().into_iter().flatten();
            let allocated = entries.map(|entry| PoolAllocation {
                pool: entry["pool"].as_str().unwrap_or_default().to_owned(),
                cidrs: readable_cidrs(&entry["cidrs"]),
                ..PoolAllocation::default()
            });
            Some(IpamPools {
                requested: Vec::new(),
                allocated: allocated.collect(),
            })
        });
        Self {
            metadata: Metadata::deserialize(&object["metadata"]).unwrap_or_default(),
            pod_cidrs: pod_cidrs.unwrap_or_default(),
            pools: pools.unwrap_or_default(),
            error: error.as_str().unwrap_or_default().to_owned(),
            invalid,
        }
    }
}

fn readable_cidrs(list: &Value) -> Vec<IpNet> {
    let items = list.as_array().into_iter().flatten();
    items
        .filter_map(|item| item.as_str()?.parse().ok())
        .collect()
}

impl ObservedNode {
    pub(super) fn is_ignored(&self) -> bool {
        let value = self.metadata.annotation(IGNORE_ANNOTATION);
        value.is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    /// The listed blocks without host bits, each with its pool. Those of `podCIDRs` belong to `default_pool`.
    pub(super) fn blocks<'a>(
        &'a self,
        default_pool: &'a str,
    ) -> impl Iterator<Item = (IpNet, &'a str)> {
        let pooled = self.pools.allocated.iter();
        let pooled =
            pooled.flat_map(|entry| entry.cidrs.iter().map(|cidr| (cidr.trunc(), &*entry.pool)));
        self.pod_cidrs
            .iter()
            .map(move |cidr| (cidr.trunc(), default_pool))
            .chain(pooled)
    }
}
