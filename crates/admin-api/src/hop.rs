// SPDX-License-Identifier: Apache-2.0
//! One hop of an explained call.

use serde::{Deserialize, Serialize};

use crate::cause::{Cause, ObjectRef};
use crate::open::open_enums;

/// The client or server workload of a hop.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WorkloadSummary {
    /// NAMESPACE/NAME.
    pub workload: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    pub identity: String,
    pub in_mesh: bool,
    /// Whether it runs on the ztunnel's node, whose view of it is then authoritative.
    #[serde(rename = "here")]
    pub local: bool,
}

/// One hop of the path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Hop {
    pub transport: Transport,
    /// The authenticated identity of this hop's client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_identity: Option<String>,
    /// The original client, if this hop's client is trusted to act for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_behalf_of: Option<String>,
    pub to: HopTarget,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server: Option<WorkloadSummary>,
    /// IP:PORT, or HOST:PORT if the proxy resolves the host when it connects.
    pub address: String,
    /// The CONNECT authority.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authority: Option<String>,
    /// The accepted server identities.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub expected: Vec<String>,
    /// The TLS cipher.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cipher: Option<String>,
    /// The server's authorization decision.
    pub verdict: PolicyVerdict,
}

/// How a hop carries the connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transport {
    #[serde(rename = "hbone")]
    Hbone,
    #[serde(rename = "linkerd")]
    Linkerd,
    #[serde(rename = "plain")]
    Plain,
    /// Between two pods of one ztunnel, without a tunnel.
    #[serde(rename = "same-node")]
    SameNode,
    /// TLS that an ingress gateway terminates, or that a proxy originates.
    #[serde(rename = "tls")]
    Tls,
    #[serde(untagged)]
    Other(String),
}

/// Where a hop ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HopTarget {
    #[serde(rename = "endpoint")]
    Endpoint,
    #[serde(rename = "waypoint")]
    Waypoint,
    /// An east-west gateway.
    #[serde(rename = "gateway")]
    Gateway,
    #[serde(rename = "ingress")]
    Ingress,
    /// A destination unknown to the mesh.
    #[serde(rename = "outside")]
    Outside,
    #[serde(untagged)]
    Other(String),
}

/// The authorization decision for one hop.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyVerdict {
    pub allowed: bool,
    /// The deciding rule, or why no rule applies.
    #[serde(rename = "why")]
    pub reason: String,
    #[serde(skip_serializing_if = "Cause::is_absent")]
    pub cause: Cause,
    /// The evaluated policies, including those in dry-run mode.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<String>,
    /// The objects behind [`Self::policies`].
    #[serde(rename = "policyObjects", skip_serializing_if = "Vec::is_empty")]
    pub policy_objects: Vec<ObjectRef>,
}

open_enums!(Transport, HopTarget);
