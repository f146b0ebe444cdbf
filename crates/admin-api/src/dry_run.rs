// SPDX-License-Identifier: Apache-2.0
//! Policy dry runs. The control plane's `/debug/policy` translates a policy into a request for each kind of proxy, whose
//! `/debug/dry-run` reports how the policy would have affected its recent traffic.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The response of `/debug/policy`. A client that only forwards the requests reads them as plain JSON.
#[derive(Debug, Serialize, Deserialize)]
pub struct Translation<Z = ZtunnelRequest, W = WaypointRequest> {
    /// NAMESPACE/NAME.
    pub policy: String,
    /// `None` if no ztunnel enforces the policy.
    pub ztunnel: Option<Z>,
    /// `None` if no waypoint enforces the policy.
    pub waypoint: Option<W>,
    #[serde(default)]
    pub problems: Vec<String>,
}

/// A policy for a ztunnel to evaluate. An unknown key could change its meaning, so it is an error.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ZtunnelRequest {
    /// Base64 of an `istio.security.Authorization`.
    pub authorization: String,
    /// UIDs of the workloads that it selects, if it has a selector.
    #[serde(default)]
    pub workloads: Vec<String>,
}

/// A policy for a waypoint to evaluate. An unknown key could change its meaning, so it is an error.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WaypointRequest {
    /// Base64 of a `culvert.waypoint.Policy`.
    pub policy: String,
    /// Whether the policy applies to every service of the waypoint.
    #[serde(default)]
    pub all: bool,
    /// Otherwise the services that it applies to, as NAMESPACE/HOSTNAME.
    #[serde(default)]
    pub services: Vec<String>,
}

/// The response of `/debug/dry-run`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Report<R> {
    /// The length of the history.
    pub minutes: u64,
    /// By NAMESPACE/NAME.
    pub policies: BTreeMap<String, R>,
}

/// How a policy would change a decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Change {
    WouldDeny,
    /// The decision depends on headers or a JWT.
    MightDeny,
    WouldAllow,
    #[serde(other)]
    None,
}

/// A ztunnel's result for one policy.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ZtunnelResult {
    /// Pods that the policy applies to.
    pub pods: usize,
    /// Connections to those pods that were evaluated.
    pub connections: u64,
    pub would_deny: u64,
    pub would_allow: u64,
    /// Connections to those pods that were evicted from the history and could not be evaluated.
    #[serde(rename = "forgotten")]
    pub evicted: u64,
    /// The groups whose decision would change, most frequent first.
    pub changes: Vec<ChangedConnections>,
}

/// A group of connections with the same policy-relevant attributes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ChangedConnections {
    /// The peer identity; `None` for plaintext.
    pub source: Option<String>,
    /// The original client, as named by the pod's own waypoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caller: Option<String>,
    pub source_ip: IpAddr,
    /// NAMESPACE/NAME of the destination pod.
    pub pod: String,
    pub port: u16,
    pub count: u32,
    pub change: Change,
    /// The verdict with the policy enforced.
    #[serde(rename = "why")]
    pub reason: String,
}

/// A waypoint's result for one policy.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WaypointResult {
    /// Services that the policy applies to.
    pub services: usize,
    /// Requests and connections that were evaluated.
    pub accesses: u64,
    pub would_deny: u64,
    pub might_deny: u64,
    pub would_allow: u64,
    /// Accesses that were evicted from the history.
    #[serde(rename = "forgotten")]
    pub evicted: u64,
    /// Accesses that were never recorded, since startup.
    pub missed: u64,
    /// The accesses whose verdict would change, most frequent first.
    pub changes: Vec<ChangedAccess>,
    /// Why the policy was not evaluated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// A group of identical requests or connections at a waypoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ChangedAccess {
    pub source: String,
    pub source_ip: IpAddr,
    /// NAMESPACE/HOSTNAME.
    pub service: String,
    pub port: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authority: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_name: Option<String>,
    pub count: u32,
    pub change: Change,
    /// The verdict with the policy enforced.
    #[serde(rename = "why")]
    pub reason: String,
}
