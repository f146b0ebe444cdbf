// SPDX-License-Identifier: Apache-2.0
//! Who assigns the addresses of pods and LoadBalancer Services. No I/O.

use serde::{Deserialize, Serialize};

/// The mode of `ipam` in a lab that runs it. It then assigns and announces LoadBalancer addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum IpamMode {
    /// The operator gives each node one block of 10.244.0.0/16 and fd44::/112.
    ClusterPool,
    /// Nodes get blocks on demand; the pool `default` has the same ranges.
    MultiPool,
    /// Each node uses its `spec.podCIDRs`.
    Kubernetes,
    /// Each node uses the single addresses that its CiliumNode lists.
    Crd,
    /// Pods keep the lab's own network.
    None,
}

impl IpamMode {
    /// The command-line value.
    pub fn name(self) -> &'static str {
        match self {
            Self::ClusterPool => "cluster-pool",
            Self::MultiPool => "multi-pool",
            Self::Kubernetes => "kubernetes",
            Self::Crd => "crd",
            Self::None => "none",
        }
    }
}

/// The primary CNI plugin of the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrimaryCni {
    /// The lab attaches pods to a bridge on each node, and installs the routes between the nodes.
    Simulated,
    /// `ipam-cni` and its agent do that.
    Ipam,
}

impl From<Option<IpamMode>> for PrimaryCni {
    fn from(mode: Option<IpamMode>) -> Self {
        match mode {
            None | Some(IpamMode::None) => Self::Simulated,
            Some(_) => Self::Ipam,
        }
    }
}
