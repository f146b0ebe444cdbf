// SPDX-License-Identifier: Apache-2.0
//! How a workload accepts Linkerd's mutual TLS.

use serde::{Deserialize, Serialize};

/// The Linkerd settings of a pod with a sidecar, a captured pod or a waypoint.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Linkerd {
    /// The TLS server name, which is a DNS name in its certificate.
    pub server_name: String,
    /// The port that takes the transport header.
    #[serde(default = "default_inbound_port")]
    pub inbound_port: u16,
    /// Whether Linkerd's proxy runs in it, so that clients must use Linkerd's mutual TLS.
    #[serde(default)]
    pub sidecar: bool,
    /// The inclusive port ranges that neither a sidecar nor ztunnel intercepts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped_ports: Vec<(u16, u16)>,
    /// The inclusive port ranges that the sidecar does not parse as HTTP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub opaque_ports: Vec<(u16, u16)>,
    /// The URI that its certificate has instead of the server name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uri_identity: Option<String>,
    /// The sidecar's own ports. It terminates TLS on each itself, and takes no transport header there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub admin_ports: Vec<u16>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub relays: Vec<Relay>,
}

/// A waypoint whose requests a sidecar relays without parsing them, so that `l5d-client-id` names the original caller.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Relay {
    pub namespace: String,
    pub name: String,
    /// Inclusive ranges.
    pub ports: Vec<(u16, u16)>,
}

fn default_inbound_port() -> u16 {
    Linkerd::DEFAULT_INBOUND_PORT
}

impl Linkerd {
    /// The inbound port of Linkerd's proxy, unless it is configured.
    pub const DEFAULT_INBOUND_PORT: u16 = 4143;

    /// Whether connections to `port` reach the application without a proxy.
    pub fn skips(&self, port: u16) -> bool {
        contains(&self.skipped_ports, port) && !self.admin_ports.contains(&port)
    }

    /// Where a client starts TLS for a connection to `port`.
    pub fn tls_port(&self, port: u16) -> u16 {
        if self.admin_ports.contains(&port) {
            port
        } else {
            self.inbound_port
        }
    }

    /// Whether the sidecar leaves the requests to `port` to this waypoint.
    pub fn relays_for(&self, namespace: &str, waypoint: &str, port: u16) -> bool {
        let mut relays = self.relays.iter();
        relays.any(|relay| {
            relay.namespace == namespace && relay.name == waypoint && contains(&relay.ports, port)
        })
    }

    /// Whether the sidecar relays `port` without parsing it.
    pub fn is_opaque(&self, port: u16) -> bool {
        contains(&self.opaque_ports, port)
    }
}

pub(super) fn contains(ranges: &[(u16, u16)], port: u16) -> bool {
    ranges
        .iter()
        .any(|(first, last)| (*first..=*last).contains(&port))
}
