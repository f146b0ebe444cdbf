// SPDX-License-Identifier: Apache-2.0
//! Cluster layouts: both nodes in one cluster, or two clusters on separate networks. No I/O.
//!
//! ```text
//!   one-cluster                          two-networks
//!   node-a ═══ node-b                    node-a ─── link ─── node-b
//!    pods reach each other                network-1           network-2: pods cannot reach the other network's pods,
//!                                                              only its node address, where its gateway listens
//! ```

use serde::{Deserialize, Serialize};

use super::{CONTROL_PLANE_NAME, IpPair, Node};

/// The lab's cluster layout.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Layout {
    /// Both nodes in one cluster, on one network.
    #[default]
    OneCluster,
    /// One cluster per node, each with its own control plane and network. Both trust the same root.
    TwoNetworks,
}

/// A cluster of the lab.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Cluster {
    #[default]
    First,
    Second,
}

impl Layout {
    pub fn clusters(self) -> &'static [Cluster] {
        match self {
            Self::OneCluster => &[Cluster::First],
            Self::TwoNetworks => &[Cluster::First, Cluster::Second],
        }
    }

    /// The nodes of a cluster.
    pub fn nodes(self, cluster: Cluster) -> &'static [Node] {
        match (self, cluster) {
            (Self::OneCluster, Cluster::First) => &Node::ALL,
            (Self::OneCluster, Cluster::Second) => &[],
            (Self::TwoNetworks, Cluster::First) => &[Node::A],
            (Self::TwoNetworks, Cluster::Second) => &[Node::B],
        }
    }

    /// The name of a cluster's network.
    pub fn network(self, cluster: Cluster) -> &'static str {
        match (self, cluster) {
            (Self::OneCluster, _) => "",
            (Self::TwoNetworks, Cluster::First) => "network-1",
            (Self::TwoNetworks, Cluster::Second) => "network-2",
        }
    }

    /// The command-line value.
    pub fn name(self) -> &'static str {
        match self {
            Self::OneCluster => "one-cluster",
            Self::TwoNetworks => "two-networks",
        }
    }
}

impl Cluster {
    /// The value of `--cluster`.
    pub fn number(self) -> u8 {
        match self {
            Self::First => 1,
            Self::Second => 2,
        }
    }

    /// The cluster ID, which is part of every workload's uid.
    pub fn id(self) -> &'static str {
        match self {
            Self::First => super::CLUSTER_ID,
            Self::Second => "Kubernetes-2",
        }
    }

    /// Where its istiod-lite listens.
    pub fn control_plane(self) -> IpPair {
        match self {
            Self::First => IpPair::new(0, 10),
            Self::Second => IpPair::new(0, 11),
        }
    }

    /// The DNS name of its control plane.
    pub(crate) fn control_plane_name(self) -> &'static str {
        match self {
            Self::First => CONTROL_PLANE_NAME,
            Self::Second => "istiod-2.istio-system.svc",
        }
    }

    /// The name of its control plane, as a location and for its log.
    pub fn daemon(self) -> &'static str {
        match self {
            Self::First => "istiod-lite",
            Self::Second => "istiod-lite-2",
        }
    }

    /// The per-cluster name of a file: the second cluster appends `-2`.
    pub fn file(self, name: &str) -> String {
        match self {
            Self::First => name.to_owned(),
            Self::Second => format!("{name}-2"),
        }
    }
}

impl std::str::FromStr for Cluster {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "1" => Ok(Self::First),
            "2" => Ok(Self::Second),
            other => Err(format!(
                "there is no cluster `{other}`; a lab has 1 and, with two networks, 2"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_is_in_one_cluster() {
        for layout in [Layout::OneCluster, Layout::TwoNetworks] {
            let clusters = layout.clusters().iter();
            let mut nodes: Vec<Node> = clusters.flat_map(|c| layout.nodes(*c)).copied().collect();
            nodes.sort();
            assert_eq!(nodes, Node::ALL, "{layout:?}");
        }
    }
}
