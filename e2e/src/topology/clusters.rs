// SPDX-License-Identifier: Apache-2.0
//! Cluster layouts: both nodes in one cluster, or one cluster per node. No I/O.
//!
//! ```text
//!   one-cluster, flat-network            two-networks
//!   node-a ═══ node-b                    node-a ─── link ─── node-b
//!    pods reach each other                network-1           network-2: both have the pod range 10.77.1.0/24, and pods
//!                                                              reach only the other cluster's load balancers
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
    /// Two linked clusters on separate networks, with the same pod range and an east-west gateway each.
    TwoNetworks,
    /// Two linked clusters whose pods reach each other directly.
    FlatNetwork,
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
            Self::TwoNetworks | Self::FlatNetwork => &[Cluster::First, Cluster::Second],
        }
    }

    /// The nodes of a cluster.
    pub fn nodes(self, cluster: Cluster) -> &'static [Node] {
        match (self, cluster) {
            (Self::OneCluster, Cluster::First) => &Node::ALL,
            (Self::OneCluster, Cluster::Second) => &[],
            (_, Cluster::First) => &[Node::A],
            (_, Cluster::Second) => &[Node::B],
        }
    }

    /// The node whose pod range and bridge address `node` uses. On separate networks the ranges overlap.
    pub(crate) fn pod_range(self, node: Node) -> Node {
        match self {
            Self::TwoNetworks => Node::A,
            Self::OneCluster | Self::FlatNetwork => node,
        }
    }

    /// The name of a cluster's network.
    pub fn network(self, cluster: Cluster) -> &'static str {
        match (self, cluster) {
            (Self::OneCluster, _) => "",
            (Self::TwoNetworks, Cluster::First) | (Self::FlatNetwork, _) => "network-1",
            (Self::TwoNetworks, Cluster::Second) => "network-2",
        }
    }

    /// The command-line value.
    pub fn name(self) -> &'static str {
        match self {
            Self::OneCluster => "one-cluster",
            Self::TwoNetworks => "two-networks",
            Self::FlatNetwork => "flat-network",
        }
    }
}

impl Cluster {
    pub const ALL: [Self; 2] = [Self::First, Self::Second];

    pub fn other(self) -> Self {
        match self {
            Self::First => Self::Second,
            Self::Second => Self::First,
        }
    }

    /// Its first node.
    pub fn node(self) -> Node {
        match self {
            Self::First => Node::A,
            Self::Second => Node::B,
        }
    }

    /// Its context for `e2e kubectl`.
    pub fn context(self) -> String {
        format!("cluster-{}", self.number())
    }

    /// The address of its API server, if it has one: on the link between the nodes.
    pub fn api_server(self) -> IpPair {
        IpPair::new(0, 19 + self.number())
    }

    /// The address with this host number in its load balancer's pool.
    pub fn load_balancer(self, host: u8) -> IpPair {
        IpPair::new(2 + self.number(), host)
    }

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
                "there is no cluster `{other}`; a lab has 1 and, with two clusters, 2"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_is_in_one_cluster() {
        for layout in [Layout::OneCluster, Layout::TwoNetworks, Layout::FlatNetwork] {
            let clusters = layout.clusters().iter();
            let mut nodes: Vec<Node> = clusters.flat_map(|c| layout.nodes(*c)).copied().collect();
            nodes.sort();
            assert_eq!(nodes, Node::ALL, "{layout:?}");
        }
    }
}
