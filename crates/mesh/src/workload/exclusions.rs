// SPDX-License-Identifier: Apache-2.0
//! The TCP connections of a pod that its annotations exempt from capture.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use serde::Serialize;

use super::linkerd::contains;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Exclusions {
    /// Inclusive ranges.
    pub inbound_ports: Vec<(u16, u16)>,
    pub outbound_ports: Vec<(u16, u16)>,
    pub sources: Vec<IpNet>,
    pub destinations: Vec<IpNet>,
    /// Only the pod's routes tell which connections these carry.
    pub interfaces: Vec<String>,
}

impl Exclusions {
    pub fn has_inbound_port(&self, port: u16) -> bool {
        contains(&self.inbound_ports, port)
    }

    /// Whether plaintext from `client` to `port` reaches the application directly.
    pub fn exempts_plaintext(&self, client: IpAddr, port: u16) -> bool {
        self.has_inbound_port(port) || self.sources.iter().any(|range| range.contains(&client))
    }

    /// Whether the pod's connections to `destination` bypass its ztunnel.
    pub fn exempts_outbound(&self, destination: SocketAddr) -> bool {
        contains(&self.outbound_ports, destination.port())
            || self
                .destinations
                .iter()
                .any(|range| range.contains(&destination.ip()))
    }
}
