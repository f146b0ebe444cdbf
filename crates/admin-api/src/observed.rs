// SPDX-License-Identifier: Apache-2.0
//! `/debug/traffic?namespace=` of both proxies: the calls of the last minutes, from which `ambient` generates policies.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ztunnel::ExternalHost;

/// A response has all calls of at least this time, and those whose connections are still open.
pub const PERIOD: Duration = Duration::from_secs(9 * 60);

/// What one proxy has seen of a namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Traffic {
    /// How long the proxy has run.
    pub uptime_seconds: u64,
    pub servers: Vec<Server>,
    /// The TCP destinations outside the cluster that the namespace's pods have called.
    pub external_hosts: Vec<ExternalHost>,
    /// Whether the table of those hosts has been too small.
    pub has_lost_hosts: bool,
    /// Whether the mesh has an egress mode for which the namespace's ServiceEntries do not count.
    pub ignores_own_entries: bool,
}

/// An object of the namespace for which the proxy enforces policies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Server {
    pub kind: ServerKind,
    pub name: String,
    /// NAMESPACE/NAME of the enforced ALLOW policies.
    pub allow_policies: Vec<String>,
    /// Whether the calls to a pod's own address pass a waypoint.
    pub has_waypoint: bool,
    /// Those that the current policies may allow.
    pub calls: BTreeSet<Call>,
    /// How many calls the history had no room for.
    pub lost: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerKind {
    Pod,
    /// The pod of an ingress gateway, which keeps no history.
    GatewayPod,
    Service,
    ServiceEntry,
    #[default]
    #[serde(other)]
    Other,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Call {
    /// The client's SPIFFE ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
    /// NAMESPACE/WORKLOAD or the address of a client without an identity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plaintext_client: Option<String>,
    pub port: u16,
    /// Absent for a connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}
