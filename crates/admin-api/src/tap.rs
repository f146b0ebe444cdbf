// SPDX-License-Identifier: Apache-2.0
//! The lines of a tap: ztunnel's `/debug/connections` and a waypoint's `/debug/requests`.
//!
//! `S` is the type of strings. A proxy borrows them from its connection, and a reader owns them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::open::open_enums;

/// The first line of a stream with `follow=true`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Established {
    pub established: bool,
}

/// The events since the last status line that were not sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The reader was too slow.
    pub missed: u64,
    /// Above `max_rps`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub skipped: u64,
}

/// A change of a connection, or a completed request. Credentials are already hidden.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Event<S: AsRef<str> + Default + Ord = String> {
    /// Only a connection has this key and `direction`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub event: Option<ConnectionChange>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub direction: Option<Direction>,
    pub unix_milliseconds: u64,
    #[serde(flatten)]
    pub peers: Peers<S>,
    /// The host name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<S>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authority: Option<S>,
    /// Of a request: that of the client's connection.
    pub tls: Tls,
    /// From the client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_received: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_sent: Option<u64>,
    /// The duration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub milliseconds: Option<f64>,
    /// The response flags, or `-`.
    pub flags: S,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<S>,
    /// The denying policy or, for a request, the decision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<S>,
    /// `waypoint` or `gateway`. Only a request has this key and the following ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<S>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<S>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<S>,
    /// 0 if the client left before the response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grpc_status: Option<u8>,
    /// NAMESPACE/WORKLOAD of the client; unknown parts are empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<S>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity: Option<S>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upstream_mutual_tls: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<S>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempts: Option<u32>,
    /// Until the response head.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latency_milliseconds: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_id: Option<S>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_headers: Option<BTreeMap<S, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response_headers: Option<BTreeMap<S, String>>,
}

/// The two ends of a connection or request, which taps filter on.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Peers<S: AsRef<str> + Default = String> {
    pub client: Peer<S>,
    pub server: Peer<S>,
    #[serde(skip_serializing_if = "is_empty")]
    pub service_namespace: S,
    #[serde(skip_serializing_if = "is_empty")]
    pub service_name: S,
    /// The server is a waypoint, which forwards the traffic.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub via_waypoint: bool,
}

/// A client or a server. What is unknown is empty.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Peer<S: AsRef<str> + Default = String> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<SocketAddr>,
    #[serde(skip_serializing_if = "is_empty")]
    pub namespace: S,
    #[serde(skip_serializing_if = "is_empty")]
    pub workload: S,
    #[serde(skip_serializing_if = "is_empty")]
    pub pod: S,
    /// Only an authenticated identity.
    #[serde(skip_serializing_if = "is_empty")]
    pub identity: S,
}

/// What happened to a connection. An inbound one is opened before it is authorized.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConnectionChange {
    Opened,
    Closed,
    Denied,
    Failed,
    #[serde(untagged)]
    Other(String),
}

/// The direction of a connection, from the pod's view.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    Inbound,
    Outbound,
    #[serde(untagged)]
    Other(String),
}

/// How a connection is protected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Tls {
    Mutual,
    /// Both identities are authenticated, and the bytes do not leave their common ztunnel.
    SameNode,
    /// TLS ends at a gateway.
    Terminated,
    None,
    #[serde(untagged)]
    Other(String),
}

open_enums!(ConnectionChange, Direction, Tls);

fn is_empty(text: &impl AsRef<str>) -> bool {
    text.as_ref().is_empty()
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}
