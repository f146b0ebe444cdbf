// SPDX-License-Identifier: Apache-2.0
//! ztunnel's own state in its `/config_dump`, and its `/debug/explain`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::UnknownFields;
pub use crate::hop::{Hop, HopTarget, PolicyVerdict, Transport, WorkloadSummary};
use crate::mesh::list_or_map;
use crate::open::open_enums;

/// The response of `/debug/cluster_paths`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterPaths {
    /// By linked cluster: a TCP connection to each address of its gateways, or to a few of its pods on this network.
    pub clusters: BTreeMap<String, Vec<PathAttempt>>,
}

/// The result of one connection.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PathAttempt {
    pub address: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// An entry of `/debug/external`: the connections of a workload to a destination outside the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ExternalHost {
    pub namespace: String,
    pub workload: String,
    /// The name by which the client knows it, or else the address.
    pub host: String,
    pub port: u16,
    /// `udp`, or absent for TCP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    /// NAMESPACE/NAME of a ServiceEntry or Service that lists it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listed_by: Option<String>,
    pub connections: u64,
    /// Those that could not be opened, including the denied ones.
    pub failed: u64,
    /// By the egress mode `deny`.
    pub denied: u64,
    /// Whether the last connection was one of those.
    pub is_denied: bool,
    /// Reported by the egress mode `audit`.
    pub would_deny: u64,
    /// The time since the last connection was opened.
    pub idle_seconds: u64,
}

/// The keys of the config dump beside those of [`crate::mesh::Mesh`].
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct State {
    pub version: Version,
    /// The settings, by their variables' names in camel case. Culvert's values are all strings.
    pub config: BTreeMap<String, Value>,
    #[serde(deserialize_with = "list_or_map")]
    pub certificates: Vec<Certificate>,
    /// The pods on its node, by UID.
    pub workload_state: BTreeMap<String, Pod>,
    /// The latest failed connections, oldest first.
    #[serde(rename = "refusals")]
    pub recent_failures: Vec<Failure>,
    pub ejected_endpoints: Vec<EjectedEndpoint>,
    /// Absent from a ztunnel that cannot enforce NetworkPolicies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enforces_network_policy: Option<bool>,
    /// False for a ztunnel that ignores egress modes.
    pub supports_egress_modes: bool,
}

impl State {
    /// Whether it subscribes only to what its pods use, and so knows only part of the mesh.
    pub fn is_on_demand(&self) -> bool {
        let setting = self.config.get("xdsOnDemand");
        setting.is_some_and(|value| *value == true || value == "true")
    }
}

/// The build of a ztunnel.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Version {
    pub version: String,
    pub git_revision: String,
    pub rust_version: String,
    pub build_profile: String,
    /// Whether the working tree matched the revision.
    pub build_status: String,
    pub istio_version: String,
    pub crypto_provider: String,
}

/// The certificate of one identity.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Certificate {
    pub identity: String,
    /// `Initializing`, `Available` or `Unavailable`, followed by any error.
    pub state: String,
    /// The leaf comes first.
    pub cert_chain: Vec<CertificateDetails>,
    pub root_certs: Vec<CertificateDetails>,
}

/// One X.509 certificate. Times are RFC 3339 in UTC, with whole seconds.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CertificateDetails {
    /// Base64 of the PEM text.
    pub pem: String,
    /// Decimal.
    pub serial_number: String,
    pub valid_from: String,
    pub expiration_time: String,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

/// A pod on the ztunnel's node.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Pod {
    pub state: PodState,
    pub info: PodInfo,
    /// Why its connections are rejected, if the pod does not match the workload of its name.
    #[serde(rename = "unbound", skip_serializing_if = "Option::is_none")]
    pub binding_error: Option<String>,
    /// `None` while the pod is pending.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<Connections>,
    /// Set if the node agent has asked for its SYNs to be held.
    #[serde(rename = "holdSyn", skip_serializing_if = "Option::is_none")]
    pub hold_syn: Option<HoldSyn>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HoldSyn {
    /// Why they are not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Whether a pod is served.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PodState {
    Pending,
    Up,
    /// The pod is leaving the mesh; open connections continue.
    Draining,
    #[serde(untagged)]
    Other(String),
}

/// What the node agent says about a pod.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PodInfo {
    pub name: String,
    pub namespace: String,
    pub service_account: String,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

/// A pod's open connections.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Connections {
    pub inbound: Vec<Connection>,
    pub outbound: Vec<Connection>,
}

/// The [`Connection::protocol`] of a connection from before its server joined the mesh.
pub const UNCAPTURED: &str = "UNCAPTURED";

/// An open connection.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Connection {
    pub src: SocketAddr,
    /// The address or host name that the client requested.
    pub original_dst: Option<String>,
    pub actual_dst: SocketAddr,
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub protocol: Cow<'static, str>,
    /// The latest authorization decision, as text. Policies are enforced only on inbound.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verdict: Option<Arc<str>>,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

/// A connection that failed or was denied.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Failure {
    pub unix_milliseconds: u128,
    #[serde(default)]
    pub direction: Cow<'static, str>,
    pub src: SocketAddr,
    /// The source identity, if it is authenticated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub src_identity: Option<String>,
    pub dst: SocketAddr,
    #[serde(flatten)]
    pub details: crate::waypoint::FailureDetails,
    /// The response flag.
    #[serde(default)]
    pub flag: Cow<'static, str>,
    pub reason: String,
}

/// An endpoint that is avoided after connect failures.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct EjectedEndpoint {
    pub workload_uid: Arc<str>,
    pub port: u16,
    /// Consecutive connect failures.
    pub failures: u32,
    pub milliseconds_left: u128,
}

/// `/debug/explain`: how a connection would be routed and authorized.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Explanation {
    pub source: WorkloadSummary,
    /// The address that the client connects from.
    pub source_ip: Option<IpAddr>,
    /// NAMESPACE/HOSTNAME of the addressed service, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The IP:PORT that the client connects to.
    pub destination: String,
    /// `udp`, or absent for TCP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    pub hops: Vec<Hop>,
    pub allowed: bool,
    /// The deciding policy verdict or routing error.
    #[serde(rename = "why")]
    pub reason: String,
    /// Caveats, and current problems that are independent of policy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// What the client's side decides, for a reader that asks each later proxy itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub departure: Option<crate::explain::Report>,
}

impl Explanation {
    /// The hop that ends at a waypoint, if the path has one.
    pub fn hop_to_waypoint(&self) -> Option<&Hop> {
        self.hops.iter().find(|hop| hop.to == HopTarget::Waypoint)
    }
}

open_enums!(PodState);
