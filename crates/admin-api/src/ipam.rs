// SPDX-License-Identifier: Apache-2.0
//! The IPAM agent's `/healthz`: the part of Cilium's `StatusResponse` that concerns addresses.
//!
//! `P` is `ipam_core::node::PoolUsage`, which the agent and `ambient` both have.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The state of an agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(deserialize = "P: Deserialize<'de>"))]
pub struct Health<P> {
    /// The agent itself.
    #[serde(default)]
    pub cilium: ComponentStatus,
    /// The exchange with the API server.
    #[serde(default)]
    pub kubernetes: ComponentStatus,
    #[serde(default)]
    pub ipam: IpamStatus<P>,
    /// Not in Cilium's API.
    #[serde(default)]
    pub connectivity: Connectivity,
    /// Not in Cilium's API.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bgp: Vec<BgpSession>,
    /// Set if the agent enforces NetworkPolicies. Not in Cilium's API.
    #[serde(
        default,
        rename = "network-policy",
        skip_serializing_if = "Option::is_none"
    )]
    pub network_policy: Option<NetworkPolicyStatus>,
    /// The parts of `cilium`'s message that mean that a feature is off for the whole node. Not in Cilium's API.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct NetworkPolicyStatus {
    /// How many addresses of the node's pods a policy selects.
    pub isolated_addresses: usize,
    /// Whether it enforces CiliumNetworkPolicies too.
    pub enforces_cilium_policy: bool,
    /// Of each of those, the first part that does not translate.
    pub untranslated: Vec<String>,
    /// The latest distinct ones, the newest first.
    pub denied: Vec<DeniedPacket>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeniedPacket {
    /// The isolated pod, as `namespace/name`.
    pub pod: String,
    pub source: IpAddr,
    pub destination: IpAddr,
    /// For example `UDP/53`, or `ICMP`.
    pub port: String,
    pub reason: String,
}

/// A node's session with a BGP peer.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct BgpSession {
    pub local_asn: u32,
    /// Its address and port.
    pub peer: String,
    /// 0 accepts any.
    pub peer_asn: u32,
    pub established: bool,
    /// Why the last connection failed, or why routes are not sent.
    pub error: String,
    pub advertised_ipv4: usize,
    pub advertised_ipv6: usize,
}

/// The results of an agent's probes of the other nodes' health addresses.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Connectivity {
    /// How many addresses replied to their last probe.
    pub reachable: usize,
    pub unreachable: BTreeSet<Unreachable>,
}

/// A health address that has not replied for a whole interval.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Unreachable {
    pub node: String,
    pub address: IpAddr,
    pub path: Path,
}

/// How packets reach the pods of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Path {
    /// By a route via that node.
    Direct,
    Tunnel,
    /// The agent has no route, and leaves them to the network.
    Network,
}

/// Cilium's `Status`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ComponentStatus {
    /// `Ok` or `Warning`.
    pub state: String,
    /// The reason for a warning.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub msg: String,
}

/// Cilium's `IPAMStatus`. An address outside the pool `default` is written `<pool>/<address>`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, bound(deserialize = "P: Deserialize<'de>"))]
pub struct IpamStatus<P> {
    /// For example `IPv4: 3/256 allocated from 10.0.1.0/24, `.
    pub status: String,
    /// The IPv4 addresses in use.
    pub ipv4: Vec<String>,
    /// The IPv6 addresses in use.
    pub ipv6: Vec<String>,
    /// The owner of each address.
    pub allocations: BTreeMap<String, String>,
    /// The value of `--ipam`. Not in Cilium's API.
    pub mode: String,
    /// The capacity and use of each pool on this node. Not in Cilium's API.
    pub pools: Vec<P>,
}

// The derived implementation would require a default for `P`.
impl<P> Default for IpamStatus<P> {
    fn default() -> Self {
        Self {
            status: String::new(),
            ipv4: Vec::new(),
            ipv6: Vec::new(),
            allocations: BTreeMap::new(),
            mode: String::new(),
            pools: Vec::new(),
        }
    }
}
