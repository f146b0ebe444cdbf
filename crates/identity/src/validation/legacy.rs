// SPDX-License-Identifier: Apache-2.0
//! The three legacy forms that Envoy accepts and webpki does not read: a leaf of X.509 version 1, a leaf that is marked as a
//! CA, and a critical certificatePolicies extension.
//!
//! There is no second path validator. webpki gets a copy of each such certificate without that form, and makes all its checks
//! on the copy, except that the signature is verified over the original. So a peer gains nothing else by sending one.

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm, UnixTime,
};
use rustls::{CertificateError, Error};
use webpki::{EndEntityCert, VerifiedPath};
use x509_parser::prelude::{ParsedExtension, X509Certificate, X509Version};

use super::path::{self, PeerChain, VerifyOptions, parse, to_rustls_error};
use crate::der::{self, CertificateParts};
use crate::revocation::PeerRole;

/// The field `version` of a version 3 certificate.
const VERSION_3: [u8; 5] = [0xa0, 3, 2, 1, 2];
/// A version 1 certificate ends with its key, and has no extensions.
const VERSION_1_FIELDS: usize = 6;
const EXTENSIONS_TAG: u64 = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Position {
    Leaf,
    Intermediate,
}

/// A certificate without its legacy forms.
#[derive(Debug)]
pub(super) struct ReadableCopy {
    pub(super) der: CertificateDer<'static>,
    signed_bytes: Vec<u8>,
    original_signed_bytes: Vec<u8>,
}

impl ReadableCopy {
    /// `None` if the certificate has no legacy form, or is malformed.
    pub(super) fn of(original: &CertificateDer<'_>, position: Position) -> Option<Self> {
        let certificate = parse(original).ok()?;
        let is_leaf = position == Position::Leaf;
        let is_legacy =
            certificate
                .extensions()
                .iter()
                .map(|extension| match extension.parsed_extension() {
                    ParsedExtension::BasicConstraints(constraints) => is_leaf && constraints.ca,
                    // No policy is required, so any is acceptable (RFC 5280 §6.1.1).
                    ParsedExtension::CertificatePolicies(_) => extension.critical,
                    _ => false,
                });
        let is_legacy = Vec::from_iter(is_legacy);
        let is_version_1 = is_leaf && certificate.version() == X509Version::V1;
        if !is_version_1 && !is_legacy.contains(&true) {
            return None;
        }

        // Removing one of two equal extensions would hide the duplicate from webpki.
        certificate.extensions_map().ok()?;
        let mut parts = CertificateParts::split(original)?;
        let original_signed_bytes = parts.signed_bytes();
        if is_version_1 && parts.fields.len() == VERSION_1_FIELDS {
            parts.fields.insert(0, VERSION_3.into());
        } else {
            let field = parts.fields.last_mut()?;
            let mut extensions = der::elements(&der::untagged(EXTENSIONS_TAG, field)?)?;
            let mut is_legacy = is_legacy.into_iter();
            extensions.retain(|_| is_legacy.next() != Some(true));
            *field = der::tagged(EXTENSIONS_TAG, &der::sequence(&extensions));
        }
        Some(Self {
            signed_bytes: parts.signed_bytes(),
            original_signed_bytes,
            der: parts.join(),
        })
    }
}

/// Verifies the signature of a copy over the bytes of its original.
#[derive(Debug)]
struct OverOriginals<'a> {
    algorithm: &'a dyn SignatureVerificationAlgorithm,
    copies: &'a [ReadableCopy],
}

impl SignatureVerificationAlgorithm for OverOriginals<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let copy = self.copies.iter().find(|copy| copy.signed_bytes == message);
        let message = copy.map_or(message, |copy| &copy.original_signed_bytes);
        self.algorithm
            .verify_signature(public_key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

/// Verifies a chain that webpki has refused as it is. `None` if it has no legacy form. `authorities` are the certificates of
/// the roots in `options`.
pub(super) fn verify(
    chain: PeerChain<'_>,
    options: &VerifyOptions<'_>,
    authorities: &[CertificateDer<'_>],
    now: UnixTime,
) -> Option<Result<(), Error>> {
    let mut copies = Vec::new();
    let mut readable = |original: &CertificateDer<'_>, position| {
        let copy = ReadableCopy::of(original, position);
        let der = copy
            .as_ref()
            .map_or(original, |copy| &copy.der)
            .clone()
            .into_owned();
        copies.extend(copy);
        der
    };
    let leaf = readable(chain.leaf, Position::Leaf);
    let intermediates = chain.intermediates.iter();
    let intermediates =
        Vec::from_iter(intermediates.map(|der| readable(der, Position::Intermediate)));
    if copies.is_empty() {
        return None;
    }

    let checks = FurtherChecks {
        authorities,
        role: options.role,
        now,
    };
    if leaf != *chain.leaf && authorities.contains(chain.leaf) {
        return Some(checks.configured_leaf(&leaf));
    }

    let algorithms = options.algorithms.iter();
    let algorithms = Vec::from_iter(algorithms.map(|&algorithm| OverOriginals {
        algorithm,
        copies: &copies,
    }));
    let algorithms = Vec::from_iter(algorithms.iter().map(|algorithm| algorithm as _));
    let options = VerifyOptions {
        algorithms: &algorithms,
        ..*options
    };
    let chain = PeerChain {
        leaf: &leaf,
        intermediates: &intermediates,
    };
    let verified = path::verify_with(chain, &options, now, &|path| checks.issuers(path), |_| ());
    Some(verified.and_then(|()| may_sign_handshakes(&leaf)))
}

/// Without its mark, only the key usage tells a CA's own certificate from a peer's.
fn may_sign_handshakes(leaf: &CertificateDer<'_>) -> Result<(), Error> {
    match parse(leaf)?.key_usage() {
        Ok(usage)
            if usage
                .as_ref()
                .is_none_or(|usage| usage.value.digital_signature()) =>
        {
            Ok(())
        }
        _ => Err(CertificateError::InvalidPurpose.into()),
    }
}

/// What OpenSSL checks and webpki does not: key usages, and the configured certificate's own limits.
struct FurtherChecks<'a> {
    authorities: &'a [CertificateDer<'a>],
    role: PeerRole,
    now: UnixTime,
}

impl FurtherChecks<'_> {
    /// A peer may present a configured certificate itself, as is usual for a self-signed one.
    fn configured_leaf(&self, leaf: &CertificateDer<'_>) -> Result<(), Error> {
        EndEntityCert::try_from(leaf).map_err(to_rustls_error)?;
        Ok(self.period_and_purpose(&parse(leaf)?)?)
    }

    fn issuers(&self, path: &VerifiedPath<'_>) -> Result<(), webpki::Error> {
        let intermediates = Vec::from_iter(path.intermediate_certificates().map(webpki::Cert::der));
        let mut roots = self.authorities.iter().filter(|authority| {
            webpki::anchor_from_trusted_cert(authority).is_ok_and(|anchor| anchor == *path.anchor())
        });
        let mut issuers = intermediates.iter().enumerate();
        let are_valid = issuers.all(|(below, issuer)| self.may_issue(issuer, below))
            && roots.any(|root| self.may_issue(root, intermediates.len()));
        are_valid.then_some(()).ok_or(webpki::Error::UnknownIssuer)
    }

    fn may_issue(&self, issuer: &CertificateDer<'_>, intermediates_below: usize) -> bool {
        let Ok(issuer) = parse(issuer) else {
            return false;
        };
        let permits =
            issuer
                .extensions()
                .iter()
                .all(|extension| match extension.parsed_extension() {
                    ParsedExtension::KeyUsage(usage) => usage.key_cert_sign(),
                    ParsedExtension::BasicConstraints(limits) => {
                        limits.ca
                            && limits
                                .path_len_constraint
                                .is_none_or(|max| intermediates_below <= max as usize)
                    }
                    ParsedExtension::ExtendedKeyUsage(_)
                    | ParsedExtension::SubjectAlternativeName(_)
                    | ParsedExtension::CertificatePolicies(_)
                    | ParsedExtension::NameConstraints(_) => true,
                    // The copies have lost the policies that a constraint would apply to.
                    ParsedExtension::PolicyConstraints(_) | ParsedExtension::ParseError { .. } => {
                        false
                    }
                    _ => !extension.critical,
                });
        permits && self.period_and_purpose(&issuer).is_ok()
    }

    fn period_and_purpose(
        &self,
        certificate: &X509Certificate<'_>,
    ) -> Result<(), CertificateError> {
        let now = i64::try_from(self.now.as_secs()).unwrap_or(i64::MAX);
        if now < certificate.validity().not_before.timestamp() {
            return Err(CertificateError::NotValidYet);
        }
        if now > certificate.validity().not_after.timestamp() {
            return Err(CertificateError::Expired);
        }

        let usage = certificate
            .extended_key_usage()
            .map_err(|_| CertificateError::BadEncoding)?;
        let permits = usage.is_none_or(|usage| match self.role {
            PeerRole::Client => usage.value.client_auth,
            PeerRole::Server => usage.value.server_auth,
        });
        permits
            .then_some(())
            .ok_or(CertificateError::InvalidPurpose)
    }
}
