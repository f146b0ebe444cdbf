// SPDX-License-Identifier: Apache-2.0
//! `/debug/ca`: the signer and its expiry, the distributed roots, and which clients have each root. Times are RFC 3339.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The CA's state at one replica.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CaReport {
    /// Where the CA was loaded from.
    #[serde(rename = "place")]
    pub location: String,
    /// Whether the CA is within its validity period.
    #[serde(rename = "signs")]
    pub can_sign: bool,
    /// Why it is not, or why the desired CA is not active.
    pub problem: Option<String>,
    /// The blocked rotation steps, and what blocks them.
    #[serde(rename = "waits")]
    pub blocked_steps: Vec<String>,
    pub signer: SignerReport,
    pub roots: Vec<RootReport>,
    /// How many certificates are in use.
    pub certificates: usize,
    /// For each other replica, how many of its certificates may be in use. `None` if unknown.
    pub replicas: Option<BTreeMap<String, usize>>,
    pub revocation: RevocationReport,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub linkerd: Option<LinkerdReport>,
    /// Whether `location` is an external signer. `can_sign` and `signer` are then about the control plane's own certificate.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub external: bool,
}

/// The revocation lists that are enforced and distributed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RevocationReport {
    /// The issuer of each list.
    pub issuers: Vec<String>,
    /// How many certificates they revoke.
    pub certificates: usize,
    /// Why the stored lists are not the ones in use.
    pub problem: Option<String>,
}

/// Linkerd's issuer and trust anchors.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LinkerdReport {
    pub issuer: Option<CertificateReport>,
    pub anchors: Vec<CertificateReport>,
    /// How many sidecars were injected with other trust anchors than the configured ones.
    pub sidecars_with_other_roots: usize,
    /// A sample of their pods.
    pub pods_to_restart: Vec<String>,
}

/// One X.509 certificate.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CertificateReport {
    pub subject: String,
    pub not_before: String,
    pub not_after: String,
    /// For example `ECDSA P-256` or `RSA 2048`.
    pub key: String,
}

/// The certificate that signs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SignerReport {
    pub subject: String,
    /// The earliest expiry in the signer's chain.
    pub not_after: String,
    pub root_serial: String,
}

/// A root of the distributed bundle.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RootReport {
    pub subject: String,
    pub serial: String,
    pub not_after: String,
    /// Certificates in use that chain to it.
    pub signed_under: usize,
    /// Certificates in use that were delivered with it.
    pub trusted_by: usize,
    /// A sample of the clients that do not have it.
    pub not_trusted_by: Vec<String>,
}
