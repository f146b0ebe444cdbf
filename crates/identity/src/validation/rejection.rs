// SPDX-License-Identifier: Apache-2.0
//! Verifies a mesh certificate without a handshake, and says what to change in a CA whose certificates proxies would reject.

use std::time::SystemTime;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, OtherError, RootCertStore};
use webpki::RawPublicKeyEntity;

use super::path::{self, PeerChain, VerifyOptions, parse};
use crate::crypto;
use crate::der::{self, CertificateParts};
use crate::revocation::PeerRole;

/// Why a proxy would reject a chain.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChainRejection {
    #[error(
        "a name constraint in the chain excludes its names, or is on URIs or directory names, which proxies do not support. \
         Ask your PKI team for a chain without name constraints, or with only DNS constraints that permit the control plane's \
         names, such as istio-system.svc"
    )]
    NameConstraint,
    #[error(
        "an extended key usage in the chain lacks clientAuth or serverAuth. Ask your PKI team for certificates with both, or \
         without this extension"
    )]
    ExtendedKeyUsage,
    #[error(
        "a certificate in the chain is signed with an algorithm or a key that proxies do not support, such as SHA-1. Ask your \
         PKI team to sign with SHA-256 or SHA-384, and with ECDSA or RSA of at least 2048 bits. RSA-PSS needs a salt as long as \
         the digest"
    )]
    SignatureAlgorithm,
    #[error(
        "the chain is longer than a path length constraint in it allows. Ask your PKI team to issue the mesh's CA from a CA \
         that may have further CAs below it"
    )]
    PathLength,
    #[error(
        "a certificate in the chain has a critical extension that proxies do not support, such as certificatePolicies, \
         policyConstraints or inhibitAnyPolicy. Ask your PKI team for a chain in which it is absent or not critical"
    )]
    CriticalExtension,
    #[error("the chain does not lead to a trusted root")]
    UnknownRoot,
    #[error("{0}")]
    Other(String),
}

impl From<rustls::Error> for ChainRejection {
    fn from(error: rustls::Error) -> Self {
        use rustls::Error::InvalidCertificate;

        let cause = match &error {
            InvalidCertificate(CertificateError::InvalidPurpose) => return Self::ExtendedKeyUsage,
            InvalidCertificate(CertificateError::UnknownIssuer) => return Self::UnknownRoot,
            InvalidCertificate(CertificateError::Other(OtherError(cause))) => cause.downcast_ref(),
            _ => None,
        };
        match cause {
            Some(webpki::Error::NameConstraintViolation) => Self::NameConstraint,
            Some(
                webpki::Error::UnsupportedSignatureAlgorithmContext(_)
                | webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_),
            ) => Self::SignatureAlgorithm,
            Some(webpki::Error::PathLenConstraintViolated) => Self::PathLength,
            Some(webpki::Error::UnsupportedCriticalExtension) => Self::CriticalExtension,
            _ => Self::Other(error.to_string()),
        }
    }
}

/// Verifies `chain`, leaf first, as a proxy that trusts `roots_pem` would at that time. No CRL is checked.
///
/// # Errors
/// What the handshake would fail with.
pub fn verify_chain(
    chain: &[CertificateDer<'_>],
    roots_pem: &str,
    role: PeerRole,
    at: SystemTime,
) -> Result<(), ChainRejection> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(roots_pem.as_bytes()).flatten());
    let options = VerifyOptions {
        roots: &roots,
        role,
        algorithms: crypto::provider().signature_verification_algorithms.all,
        crls: None,
    };
    let chain = PeerChain::new(chain).ok_or(rustls::Error::NoCertificatesPresented)?;
    let since_epoch = at
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    Ok(path::verify(
        chain,
        &options,
        UnixTime::since_unix_epoch(since_epoch),
    )?)
}

/// Whether `issuer` has the name and the key that `certificate` was issued with. This only puts a chain in order.
///
/// # Errors
/// The names match, and proxies do not support the signature's algorithm.
pub fn is_issued_by(
    certificate: &CertificateDer<'_>,
    issuer: &CertificateDer<'_>,
) -> Result<bool, ChainRejection> {
    let (Ok(parsed), Ok(issuer), Some(parts)) = (
        parse(certificate),
        parse(issuer),
        CertificateParts::split(certificate),
    ) else {
        return Ok(false);
    };
    if parsed.issuer().as_raw() != issuer.subject().as_raw() {
        return Ok(false);
    }

    let mut algorithms = crypto::provider()
        .signature_verification_algorithms
        .all
        .to_vec();
    algorithms.retain(|algorithm| {
        der::sequence(&[algorithm.signature_alg_id().to_vec()]) == parts.signature_algorithm
    });
    if algorithms.is_empty() {
        return Err(ChainRejection::SignatureAlgorithm);
    }

    let key = SubjectPublicKeyInfoDer::from(issuer.public_key().raw);
    let signed = parts.signed_bytes();
    Ok(RawPublicKeyEntity::try_from(&key).is_ok_and(|key| {
        algorithms.iter().any(|algorithm| {
            key.verify_signature(*algorithm, &signed, &parsed.signature_value.data)
                .is_ok()
        })
    }))
}
