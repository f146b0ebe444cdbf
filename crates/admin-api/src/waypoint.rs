// SPDX-License-Identifier: Apache-2.0
//! A waypoint's or gateway's own state in its `/config_dump`, and its `/debug/explain`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The keys of the config dump beside those of [`crate::mesh::Mesh`].
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct State {
    /// The settings, by their variables' names.
    pub config: BTreeMap<String, String>,
    /// The state of each identity's certificate, including any issuance or renewal error.
    pub certificates: BTreeMap<String, String>,
    /// The certificates that have been issued, by identity.
    pub certificate_details: BTreeMap<String, CertificateDetails>,
    /// The latest failures, oldest first.
    #[serde(rename = "refusals")]
    pub recent_failures: Vec<Failure>,
}

/// A leaf certificate. Times are in seconds since the Unix epoch.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CertificateDetails {
    pub serial: String,
    pub not_before: u64,
    pub not_after: u64,
}

/// A denied request, or a connection that failed.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Failure {
    pub unix_milliseconds: u128,
    pub source: SocketAddr,
    /// The client's identity, if it was authenticated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
    /// The CONNECT authority.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub destination: Option<String>,
    /// The response flag.
    pub flag: Cow<'static, str>,
    pub reason: String,
}

/// `/debug/explain`: how a request would be authorized and routed.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Explanation {
    pub allowed: bool,
    /// The reason for the decision.
    #[serde(rename = "why")]
    pub reason: String,
    /// The ext_authz providers that must allow the request first, each with the matching rule.
    #[serde(rename = "asks", skip_serializing_if = "Vec::is_empty")]
    pub authorizers: Vec<String>,
    /// The verdict if dry-run policies were enforced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dry_run: Option<String>,
    /// The matching route rule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    /// The destination. Of several weighted backends, a random one is shown.
    #[serde(rename = "leadsTo", skip_serializing_if = "Option::is_none")]
    pub destination: Option<String>,
    /// Caveats. The key is present even if there are none.
    pub notes: Vec<String>,
}
