// SPDX-License-Identifier: Apache-2.0
//! The CA's state for `/debug/ca`: the signer and its expiry, the distributed roots, and which clients have each root.

use std::collections::BTreeMap;
use std::time::{Instant, SystemTime};

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::{OID_EC_P256, OID_NIST_EC_P384};
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::PublicKey;

use crate::rotation::IssuedCert;
use crate::rotation::replicas::{PeerReplica, PeerReplicas};
use crate::rotation::sidecars::SidecarRoots;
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
    #[serde(skip_serializing_if = "Option::is_none")]
    linkerd: Option<LinkerdReport>,
}

#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct LinkerdReport {
    issuer: Option<CertificateReport>,
    anchors: Vec<CertificateReport>,
    /// How many sidecars were injected with other trust anchors than the configured ones.
    sidecars_with_other_roots: usize,
    /// A sample of their pods.
    pods_to_restart: Vec<String>,
}

#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct CertificateReport {
    subject: String,
    not_before: String,
    not_after: String,
    /// For example `ECDSA P-256` or `RSA 2048`.
    key: String,
}

impl CertificateReport {
    fn new(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let key = certificate.public_key();
        let curve = key.algorithm.parameters.as_ref();
        let key = match (key.parsed(), curve.and_then(|curve| curve.as_oid().ok())) {
            (Ok(PublicKey::RSA(rsa)), _) => format!("RSA {}", rsa.key_size()),
            (_, Some(curve)) if curve == OID_EC_P256 => "ECDSA P-256".to_owned(),
            (_, Some(curve)) if curve == OID_NIST_EC_P384 => "ECDSA P-384".to_owned(),
            (_, Some(curve)) => format!("OID {curve}"),
            (_, None) => format!("OID {}", key.algorithm.algorithm),
        };
        Some(Self {
            subject: certificate.subject().to_string(),
            not_before: rfc3339(certificate.validity().not_before.to_datetime()),
            not_after: rfc3339(certificate.validity().not_after.to_datetime()),
            key,
        })
    }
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
            linkerd: None,
        }
    }

    pub(crate) fn with_linkerd(self, ca: &Ca, sidecars: &SidecarRoots) -> Self {
        let anchors = CertificateDer::pem_slice_iter(ca.root_bundle_pem().as_bytes()).flatten();
        let pods = sidecars.behind().take(MAX_LISTED_CLIENTS);
        let linkerd = Some(LinkerdReport {
            issuer: CertificateReport::new(&ca.signing.chain.signer),
            anchors: anchors
                .filter_map(|der| CertificateReport::new(&der))
                .collect(),
            sidecars_with_other_roots: sidecars.behind().len(),
            pods_to_restart: pods.map(str::to_owned).collect(),
        });
        Self { linkerd, ..self }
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
