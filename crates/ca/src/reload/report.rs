// SPDX-License-Identifier: Apache-2.0
//! The CA's state for `/debug/ca`: the signer and its expiry, the distributed roots, and which clients have each root.

use std::time::{Instant, SystemTime};

use admin_api::istiod::ca::{
    CaReport, CertificateReport, LinkerdReport, RevocationReport, RootReport, SignerReport,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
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

fn describe(der: &[u8]) -> Option<CertificateReport> {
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
    Some(CertificateReport {
        subject: certificate.subject().to_string(),
        not_before: rfc3339(certificate.validity().not_before.to_datetime()),
        not_after: rfc3339(certificate.validity().not_after.to_datetime()),
        key,
    })
}

/// The report without the state of a rotation, of revocation and of Linkerd.
pub(super) fn of_ca(
    ca: &Ca,
    certs: &[IssuedCert],
    peers: &PeerReplicas,
    now: SystemTime,
) -> CaReport {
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
    CaReport {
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
        revocation: RevocationReport::default(),
        linkerd: None,
        external: false,
    }
}

pub(super) fn of_linkerd(ca: &Ca, sidecars: &SidecarRoots) -> LinkerdReport {
    let anchors = CertificateDer::pem_slice_iter(ca.root_bundle_pem().as_bytes()).flatten();
    let pods = sidecars.behind().take(MAX_LISTED_CLIENTS);
    LinkerdReport {
        issuer: describe(&ca.signing.chain.signer),
        anchors: anchors.filter_map(|der| describe(&der)).collect(),
        sidecars_with_other_roots: sidecars.behind().len(),
        pods_to_restart: pods.map(str::to_owned).collect(),
    }
}

fn rfc3339(at: OffsetDateTime) -> String {
    // Every year that a certificate can contain is valid in RFC 3339.
    at.format(&Rfc3339).unwrap_or_default()
}
