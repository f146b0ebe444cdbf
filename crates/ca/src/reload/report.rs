// SPDX-License-Identifier: Apache-2.0
//! The CA's state for `/debug/ca`: the signer and its expiry, the distributed roots, and which clients have each root.

use std::collections::BTreeMap;
use std::time::{Instant, SystemTime};

use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::rotation::IssuedCert;
use crate::rotation::replicas::{PeerReplica, PeerReplicas};
use crate::signing::Ca;

/// How many clients that lack a root are listed by name.
const MAX_LISTED_CLIENTS: usize = 100;

/// What `/debug/ca` shows.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CaReport {
    /// Where the CA was loaded from.
    #[serde(rename = "place")]
    location: String,
    /// Whether the CA is within its validity period.
    #[serde(rename = "signs")]
    can_sign: bool,
    /// Why it is not, or why the desired CA is not active.
    problem: Option<String>,
    /// The blocked rotation steps, and what blocks them.
    #[serde(rename = "waits")]
    blocked_steps: Vec<String>,
    signer: SignerReport,
    roots: Vec<RootReport>,
    /// How many certificates are in use.
    certificates: usize,
    /// For each other replica, how many of its certificates may be in use. `None` if unknown.
    replicas: Option<BTreeMap<String, usize>>,
}

#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct SignerReport {
    subject: String,
    /// The earliest expiry in the signer's chain.
    not_after: String,
    root_serial: String,
}

/// A root of the distributed bundle.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct RootReport {
    subject: String,
    serial: String,
    not_after: String,
    /// Certificates in use that chain to it.
    signed_under: usize,
    /// Certificates in use that were delivered with it.
    trusted_by: usize,
    /// A sample of the clients that do not have it.
    not_trusted_by: Vec<String>,
}

impl CaReport {
    pub(crate) fn new(
        ca: &Ca,
        certs: &[IssuedCert],
        peers: &PeerReplicas,
        now: SystemTime,
    ) -> Self {
        let chain = &ca.signing.chain;
        let instant = Instant::now();
        let roots = ca.bundle.roots.iter().map(|root| {
            let lacks_root = |cert: &&IssuedCert| !cert.trusts(&root.anchor, instant);
            let lacking = certs.iter().filter(lacks_root);
            RootReport {
                subject: root.subject.clone(),
                serial: root.serial.clone(),
                not_after: rfc3339(root.not_after),
                signed_under: certs
                    .iter()
                    .filter(|cert| cert.signing_root == root.anchor)
                    .count(),
                trusted_by: certs.len() - lacking.clone().count(),
                not_trusted_by: lacking
                    .take(MAX_LISTED_CLIENTS)
                    .map(IssuedCert::label)
                    .collect(),
            }
        });
        let root = ca.signing_root();
        let count = |peer: &PeerReplica| (peer.name.clone(), peer.certificates());
        Self {
            location: chain.location.to_string(),
            can_sign: ca.check_validity(now).is_ok(),
            problem: None,
            blocked_steps: Vec::new(),
            signer: SignerReport {
                subject: chain.subject.clone(),
                not_after: rfc3339(chain.not_after()),
                root_serial: root.map(|root| root.serial.clone()).unwrap_or_default(),
            },
            roots: roots.collect(),
            certificates: certs.len(),
            replicas: match peers {
                PeerReplicas::Known(peers) => Some(peers.iter().map(count).collect()),
                PeerReplicas::Unknown => None,
            },
        }
    }

    pub(crate) fn with_rotation(self, problem: Option<String>, blocked_steps: Vec<String>) -> Self {
        Self {
            problem,
            blocked_steps,
            ..self
        }
    }
}

fn rfc3339(at: OffsetDateTime) -> String {
    // Every year that a certificate can contain is valid in RFC 3339.
    at.format(&Rfc3339).unwrap_or_default()
}
