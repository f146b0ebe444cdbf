// SPDX-License-Identifier: Apache-2.0
//! The lab's topology: its nodes, their names and their addresses. No I/O.
//!
//! ```text
//!   node a  10.77.1.1 (pods 10.77.1.0/24)          node b  10.77.2.1 (pods 10.77.2.0/24)
//!     └ eth0 10.77.0.1 ──────────┐        ┌────────── eth0 10.77.0.2 ┘
//!                                link bridge
//!                                     ├── istiod-lite 10.77.0.10
//!                                     ├── resolver 10.77.0.53
//!                                     ├── external 10.77.0.100, with the load balancer for 10.77.3.0/24
//!                                     └── kube-apiserver 10.77.0.20, if there is one
//! ```
//! Every IPv4 address has an IPv6 counterpart: 10.77.x.y is fd77:x::y.

mod clusters;
mod ip_family;
mod ipam;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use cluster::{Kind, ObjectKey};
use serde::{Deserialize, Serialize};

pub use self::clusters::{Cluster, Layout};
pub use self::ip_family::IpFamily;
pub use self::ipam::{IpamMode, PrimaryCni};

/// The trust domain, cluster ID and system namespace of the lab's cluster.
pub(crate) const TRUST_DOMAIN: &str = "cluster.local";
pub(crate) const CLUSTER_ID: &str = "Kubernetes";
pub const SYSTEM_NAMESPACE: &str = "istio-system";
/// The control plane's DNS name, in the lab's hosts file and in the serving certificate.
pub const CONTROL_PLANE_NAME: &str = "istiod.istio-system.svc";
pub const CONTROL_PLANE_PORT: u16 = 15012;

/// One node of the lab.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Node {
    A,
    B,
}

impl Node {
    pub const ALL: [Self; 2] = [Self::A, Self::B];

    fn number(self) -> u8 {
        match self {
            Self::A => 1,
            Self::B => 2,
        }
    }

    /// The node's name, as in `spec.nodeName`.
    pub fn name(self) -> &'static str {
        match self {
            Self::A => "node-a",
            Self::B => "node-b",
        }
    }

    /// The name by which the lab's commands know the node's ztunnel.
    pub(crate) fn ztunnel(self) -> &'static str {
        match self {
            Self::A => "ztunnel-a",
            Self::B => "ztunnel-b",
        }
    }

    /// The node that has this address, or whose pod has it.
    pub(crate) fn from_address(address: IpAddr) -> Option<Self> {
        Self::ALL.into_iter().find(|node| {
            let pods = node.pod_network();
            node.uplink().both().contains(&address)
                || match address {
                    IpAddr::V4(address) => address.octets()[..3] == pods.v4.octets()[..3],
                    IpAddr::V6(address) => address.octets()[..8] == pods.v6.octets()[..8],
                }
        })
    }

    pub fn other(self) -> Self {
        match self {
            Self::A => Self::B,
            Self::B => Self::A,
        }
    }

    /// The node's address on the link between the nodes.
    pub fn uplink(self) -> IpPair {
        IpPair::new(0, self.number())
    }

    /// The address of the node's pod bridge, which is its pods' default gateway.
    pub fn gateway(self) -> IpPair {
        IpPair::new(self.number(), 1)
    }

    /// The node's pod network, with the prefix lengths [`POD_PREFIX`].
    pub fn pod_network(self) -> IpPair {
        IpPair::new(self.number(), 0)
    }

    /// The pod address with this host number.
    pub fn pod(self, host: u8) -> IpPair {
        IpPair::new(self.number(), host)
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Node {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "a" | "A" | "node-a" => Ok(Self::A),
            "b" | "B" | "node-b" => Ok(Self::B),
            other => Err(format!(
                "there is no node `{other}`; the lab has node-a and node-b"
            )),
        }
    }
}

/// Prefix lengths of every network of the lab.
pub(crate) const POD_PREFIX: PrefixPair = PrefixPair { v4: 24, v6: 64 };

#[derive(Debug, Clone, Copy)]
pub struct PrefixPair {
    pub v4: u8,
    pub v6: u8,
}

impl PrefixPair {
    /// The length for the family of `address`.
    pub(crate) fn of(self, address: IpAddr) -> u8 {
        match address {
            IpAddr::V4(_) => self.v4,
            IpAddr::V6(_) => self.v6,
        }
    }
}

/// An IPv4 address and its IPv6 counterpart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct IpPair {
    pub v4: Ipv4Addr,
    pub v6: Ipv6Addr,
}

impl IpPair {
    fn new(network: u8, host: u8) -> Self {
        Self {
            v4: Ipv4Addr::new(10, 77, network, host),
            v6: Ipv6Addr::new(
                0xfd77,
                u16::from(network),
                0,
                0,
                0,
                0,
                0,
                decimal_as_hex(host),
            ),
        }
    }

    pub fn both(self) -> [IpAddr; 2] {
        [self.v4.into(), self.v6.into()]
    }
}

/// A number whose hex digits are the decimal digits of `host`, so that 10.77.1.12 pairs with fd77:1::12.
fn decimal_as_hex(host: u8) -> u16 {
    let host = u16::from(host);
    ((host / 100) << 8) | ((host / 10 % 10) << 4) | (host % 10)
}

/// Where the lab's DNS server listens.
pub fn resolver() -> IpPair {
    IpPair::new(0, 53)
}

/// The address of the host outside the cluster, from which LoadBalancer Services are reachable.
pub fn external() -> IpPair {
    IpPair::new(0, 100)
}

/// The address with this host number in the first cluster's load balancer pool.
pub fn load_balancer(host: u8) -> IpPair {
    Cluster::First.load_balancer(host)
}

/// The port of the API server.
pub(crate) const API_SERVER_PORT: u16 = 6443;
/// The address of the Service `default/kubernetes`: the first of the Service range.
pub(crate) const API_SERVICE: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 96, 0, 1)), 443);

/// A named part of the lab with its own network namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    Node(Node),
    ControlPlane(Cluster),
    Resolver,
    /// A host outside the cluster.
    External,
    Pod(PodName),
}

impl FromStr for Location {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "resolver" => return Ok(Self::Resolver),
            "external" => return Ok(Self::External),
            _ => {}
        }
        for cluster in [Cluster::First, Cluster::Second] {
            if text == cluster.daemon() {
                return Ok(Self::ControlPlane(cluster));
            }
        }
        if let Ok(node) = text.strip_prefix("node:").unwrap_or(text).parse() {
            return Ok(Self::Node(node));
        }
        text.parse().map(Self::Pod)
    }
}

/// A pod's namespace and name, written `namespace/name`. The namespace defaults to `default`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct PodName {
    pub namespace: String,
    pub name: String,
}

impl PodName {
    pub fn new(namespace: &str, name: &str) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    /// The pod's object key.
    pub fn key(&self) -> ObjectKey {
        ObjectKey::namespaced(Kind::Pod, &self.namespace, &self.name)
    }

    /// A name that is safe for files and network device aliases.
    pub(crate) fn slug(&self) -> String {
        format!("{}_{}", self.namespace, self.name)
    }
}

impl fmt::Display for PodName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

impl FromStr for PodName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (namespace, name) = text.split_once('/').unwrap_or(("default", text));
        let is_valid = |part: &str| {
            !part.is_empty()
                && !part.starts_with('.')
                && part
                    .bytes()
                    .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || b == b'.')
        };
        if is_valid(namespace) && is_valid(name) {
            Ok(Self::new(namespace, name))
        } else {
            Err(format!(
                "invalid pod name `{text}`; expected NAMESPACE/NAME, as `e2e status` shows it"
            ))
        }
    }
}

impl From<PodName> for String {
    fn from(pod: PodName) -> Self {
        pod.to_string()
    }
}

impl TryFrom<String> for PodName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_ipv4_address_has_an_ipv6_counterpart() {
        assert_eq!(Node::B.pod(7).v4.to_string(), "10.77.2.7");
        assert_eq!(Node::B.pod(7).v6.to_string(), "fd77:2::7");
        assert_eq!(Node::B.pod(249).v6.to_string(), "fd77:2::249");
        assert_eq!(Node::A.uplink().v4.to_string(), "10.77.0.1");
    }

    #[test]
    fn locations_are_parsed_from_their_names() {
        assert_eq!("node-a".parse(), Ok(Location::Node(Node::A)));
        assert_eq!("node:b".parse(), Ok(Location::Node(Node::B)));
        assert_eq!("resolver".parse(), Ok(Location::Resolver));
        assert_eq!("external".parse(), Ok(Location::External));
        assert_eq!(
            "istiod-lite".parse(),
            Ok(Location::ControlPlane(Cluster::First))
        );
        assert_eq!(
            "istiod-lite-2".parse(),
            Ok(Location::ControlPlane(Cluster::Second))
        );
        assert_eq!(
            "shop/cart".parse(),
            Ok(Location::Pod(PodName::new("shop", "cart")))
        );
        assert_eq!(
            "cart".parse(),
            Ok(Location::Pod(PodName::new("default", "cart")))
        );
    }

    #[test]
    fn names_that_could_escape_the_state_directory_are_rejected() {
        for text in ["../x", "a/b/c", "a/", "", "A/b"] {
            assert!(text.parse::<PodName>().is_err(), "{text:?} was accepted");
        }
    }
}
