// SPDX-License-Identifier: Apache-2.0
//! The IPAM agent's `/healthz`: the part of Cilium's `StatusResponse` that concerns addresses.
//!
//! `P` is `ipam_core::node::PoolUsage`, which the agent and `ambient` both have.

use std::collections::BTreeMap;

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
