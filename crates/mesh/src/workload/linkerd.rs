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
    /// The inclusive port ranges that the sidecar does not intercept.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped_ports: Vec<(u16, u16)>,
    /// The URI that its certificate has instead of the server name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uri_identity: Option<String>,
}

fn default_inbound_port() -> u16 {
    Linkerd::DEFAULT_INBOUND_PORT
}

impl Linkerd {
    /// The inbound port of Linkerd's proxy, unless it is configured.
    pub const DEFAULT_INBOUND_PORT: u16 = 4143;

    /// Whether a sidecar intercepts connections to `port`.
    pub fn intercepts(&self, port: u16) -> bool {
        let is_skipped = |(first, last): &(u16, u16)| (*first..=*last).contains(&port);
        self.sidecar && !self.skipped_ports.iter().any(is_skipped)
    }
}
