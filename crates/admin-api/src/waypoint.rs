// SPDX-License-Identifier: Apache-2.0
//! A waypoint's or gateway's own state in its `/config_dump`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::cause::Cause;

/// The keys of the config dump beside those of [`crate::mesh::Mesh`].
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct State {
    pub version: String,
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

/// What is known of a failure beyond its addresses. ztunnel's failures have it too.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FailureDetails {
    #[serde(skip_serializing_if = "Cause::is_absent")]
    pub cause: Cause,
    /// NAMESPACE/WORKLOAD of the client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub caller: Option<String>,
    /// The host name of the service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The port that the client asked this proxy for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// `udp`, or a request's scheme.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Without the query, which may hold credentials.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}

/// A request or a connection that was denied or failed.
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
    #[serde(flatten)]
    pub details: FailureDetails,
    /// The response flag.
    pub flag: Cow<'static, str>,
    pub reason: String,
}
