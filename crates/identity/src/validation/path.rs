// SPDX-License-Identifier: Apache-2.0
//! Certification path validation, from a peer's certificate to a trusted root.
//!
//! Takes the peer's chain, the roots, the time and the CRLs, and returns a valid path or an error. If there are several
//! paths, revoked ones are skipped. Does no I/O.

use std::sync::Arc;

use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use rustls::{CertificateError, OtherError, RootCertStore};
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::prelude::X509Certificate;

use crate::cert_path::{CertPath, Issuer, PathEntry};
use crate::revocation::{PeerRole, RevocationList};

/// The certificate chain that a peer presents.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerChain<'a> {
    pub(crate) leaf: &'a CertificateDer<'a>,
    pub(crate) intermediates: &'a [CertificateDer<'a>],
}

impl<'a> PeerChain<'a> {
    /// Splits a chain, leaf first; `None` if it is empty.
    pub(crate) fn new(chain: &'a [CertificateDer<'a>]) -> Option<Self> {
        let (leaf, intermediates) = chain.split_first()?;
        Some(Self {
            leaf,
            intermediates,
        })
    }
}

/// What a chain is verified against.
pub(crate) struct VerifyOptions<'a> {
    pub(crate) roots: &'a RootCertStore,
    /// The peer's role, which selects the required extended key usage.
    pub(crate) role: PeerRole,
    pub(crate) algorithms: &'a [&'a dyn SignatureVerificationAlgorithm],
    pub(crate) crls: Option<&'a RevocationList>,
}

/// Verifies a peer's chain.
///
/// # Errors
/// rustls certificate errors; a revoked path is [`CertificateError::Revoked`].
pub(crate) fn verify(
    chain: PeerChain<'_>,
    options: &VerifyOptions<'_>,
    now: UnixTime,
) -> Result<(), rustls::Error> {
    verify_with(chain, options, now, &|_| Ok(()), |_| ())
}

/// Like [`verify`], but returns the path.
pub(crate) fn build(
    chain: PeerChain<'_>,
    options: &VerifyOptions<'_>,
    now: UnixTime,
) -> Result<CertPath, rustls::Error> {
    verify_with(chain, options, now, &|_| Ok(()), to_cert_path)
}

/// `check` may refuse a path that webpki accepts. The search then continues.
pub(super) fn verify_with<P>(
    chain: PeerChain<'_>,
    options: &VerifyOptions<'_>,
    now: UnixTime,
    check: &dyn Fn(&webpki::VerifiedPath<'_>) -> Result<(), webpki::Error>,
    extract: impl FnOnce(&webpki::VerifiedPath<'_>) -> P,
) -> Result<P, rustls::Error> {
    let leaf = EndEntityCert::try_from(chain.leaf).map_err(to_rustls_error)?;
    let usage = match options.role {
        PeerRole::Client => KeyUsage::client_auth(),
        PeerRole::Server => KeyUsage::server_auth(),
    };
    let check_path = |path: &webpki::VerifiedPath<'_>| -> Result<(), webpki::Error> {
        check(path)?;
        let Some(list) = options.crls.filter(|list| !list.is_empty()) else {
            return Ok(());
        };
        match list.find(&to_cert_path(path)) {
            Some(_) => Err(webpki::Error::CertRevoked),
            None => Ok(()),
        }
    };
    let path = leaf
        .verify_for_usage(
            options.algorithms,
            &options.roots.roots,
            chain.intermediates,
            now,
            usage,
            None,
            Some(&check_path),
        )
        .map_err(to_rustls_error)?;
    Ok(extract(&path))
}

/// # Errors
/// It is not exactly one certificate.
pub(super) fn parse<'a>(
    der: &'a CertificateDer<'_>,
) -> Result<X509Certificate<'a>, CertificateError> {
    match x509_parser::parse_x509_certificate(der) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) | Err(_) => Err(CertificateError::BadEncoding),
    }
}

fn to_cert_path(path: &webpki::VerifiedPath<'_>) -> CertPath {
    let leaf: &webpki::Cert<'_> = path.end_entity();
    let intermediates: Vec<_> = path.intermediate_certificates().collect();
    let certificates = std::iter::once(leaf).chain(intermediates.iter().copied());
    let entries = certificates.enumerate().map(|(index, certificate)| {
        let key = match intermediates.get(index) {
            Some(issuer) => issuer.subject_public_key_info(),
            None => webpki::spki_for_anchor(path.anchor()),
        };
        PathEntry {
            serial: certificate.serial().into(),
            issuer: Arc::new(Issuer {
                name: certificate.issuer().into(),
                key,
            }),
        }
    });
    CertPath(entries.collect())
}

/// Converts a webpki error to the rustls equivalent, so that client and server log the same text.
pub(super) fn to_rustls_error(error: webpki::Error) -> rustls::Error {
    use webpki::Error as E;
    let reason = match error {
        E::BadDer | E::BadDerTime | E::TrailingData(_) => CertificateError::BadEncoding,
        E::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        E::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        E::InvalidCertValidity => CertificateError::Expired,
        E::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        E::UnknownIssuer => CertificateError::UnknownIssuer,
        E::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        E::CertRevoked => CertificateError::Revoked,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    };
    rustls::Error::InvalidCertificate(reason)
}
