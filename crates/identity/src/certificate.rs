// SPDX-License-Identifier: Apache-2.0
//! A workload's private key, certificate chain and trusted roots, parsed once.
//!
//! Built from a CA response (PEM) and the key of the CSR. Parsing yields a ready-to-use value or an error that names
//! the faulty element. Fetching is done elsewhere.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{RootCertStore, ServerConfig};
use spiffe::{LinkerdDomain, SpiffeId};
use time::OffsetDateTime;
use x509_parser::prelude::{FromDer, X509Certificate};
use zeroize::Zeroizing;

use crate::cert_path::CertPath;
use crate::validation::path::{self, PeerChain, VerifyOptions};
use crate::validation::{ChainRejection, dns_sans, uri_sans};
use crate::{
    PeerRole, PeerValidity, RevocationChecker, RevocationList, RevokedCertificate, crypto,
};

/// Why no certificate is available for an identity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// Generating the key or the CSR failed.
    #[error("cannot prepare a certificate request for {identity}: {reason}")]
    Request { identity: SpiffeId, reason: String },
    /// The CA was unreachable or rejected the CSR.
    #[error("certificate authority gave no certificate for {identity}: {reason}")]
    Ca {
        identity: SpiffeId,
        /// The CA's or the transport's error message.
        reason: String,
    },
    /// Peers would reject the new certificate.
    #[error("proxies would reject the certificate issued for {identity}: {cause}")]
    Unverifiable {
        identity: SpiffeId,
        cause: ChainRejection,
    },
    /// A [`crate::CertificateFeed`] has failed. The text names it.
    #[error("{0}")]
    Feed(String),
    /// A [`crate::CertificateFeed`] works, but can attest only a pod that runs.
    #[error("no pod with this identity has a process on this node yet")]
    NoProcess,
    /// The CA did not respond in time.
    #[error("certificate request for {identity} timed out after {after:?} at {ca}")]
    TimedOut {
        ca: String,
        identity: SpiffeId,
        after: Duration,
    },
    /// The response contains no certificate.
    #[error("certificate chain is empty")]
    Empty,
    /// The response contains a certificate but no roots.
    #[error("certificate chain has a single element: the bundle of roots is missing")]
    NoRoots,
    /// One element of the response is invalid.
    #[error("certificate chain element {index} ({role}): {reason}")]
    Element {
        /// Zero-based position in the response.
        index: usize,
        /// Leaf, intermediate or roots.
        role: &'static str,
        reason: String,
    },
    /// The leaf has no SPIFFE ID, or more than one.
    #[error("certificate does not carry exactly one SPIFFE id")]
    NoIdentity,
    /// The leaf was issued for a different identity.
    #[error("certificate is for {found}, expected {expected}")]
    WrongIdentity {
        expected: SpiffeId,
        /// The identity in the leaf.
        found: SpiffeId,
    },
    /// The private key is invalid or does not match the leaf.
    #[error("private key of the certificate: {0}")]
    Key(String),
    /// The certificate has expired and could not be renewed.
    #[error("certificate of {identity} has expired and could not be renewed: {reason}")]
    Expired {
        identity: SpiffeId,
        /// Why the renewal failed, if known.
        reason: String,
    },
    /// The new certificate is not valid yet, while the current one is still valid.
    #[error(
        "the certificate that the CA issued for {identity} is not valid before {not_before}; do their clocks differ?"
    )]
    NotYetValid {
        identity: SpiffeId,
        /// Start of validity.
        not_before: OffsetDateTime,
    },
    /// The identity was evicted while a caller was waiting for its certificate.
    #[error("certificate of {0} is no longer needed on this node")]
    Evicted(SpiffeId),
    /// The identity is not in a fixed set of certificates.
    #[error("no certificate for {0}")]
    Unknown(SpiffeId),
}

/// Summary of one certificate, for the admin dump.
#[derive(Debug, Clone)]
pub struct CertificateInfo {
    /// The certificate alone, in PEM.
    pub pem: String,
    /// The serial number, in decimal.
    pub serial: String,
    /// Start of validity.
    pub not_before: SystemTime,
    /// End of validity.
    pub not_after: SystemTime,
}

/// A workload's name in Linkerd's mutual TLS.
#[derive(Debug, Clone)]
pub struct LinkerdName {
    /// The DNS-form name of its SPIFFE ID.
    pub name: String,
    /// The domain in which its peers' names are mapped.
    pub domain: LinkerdDomain,
}

/// A certificate ready for use, with its key and the roots it trusts.
pub struct WorkloadCertificate {
    identity: SpiffeId,
    linkerd: Option<Box<LinkerdName>>,
    not_before: SystemTime,
    not_after: SystemTime,
    key: Arc<CertifiedKey>,
    roots: Arc<RootCertStore>,
    root_certificates: Vec<CertificateDer<'static>>,
    /// CRLs that peers are checked against.
    revocation: Option<RevocationChecker>,
    path: OnceLock<Option<CertPath>>,
    pub(crate) server_config: OnceLock<Arc<ServerConfig>>,
    pub(crate) linkerd_server_config: OnceLock<Arc<ServerConfig>>,
}

impl WorkloadCertificate {
    /// Parses a CA response: the leaf, any intermediates, and the root bundle as the last element.
    ///
    /// If `expected` is `None`, any identity in the leaf is accepted.
    pub fn from_pem(
        expected: Option<&SpiffeId>,
        cert_chain: &[String],
        key_pkcs8_pem: &str,
    ) -> Result<Self, CertificateError> {
        let key =
            Zeroizing::new(first_pem(key_pkcs8_pem, "PRIVATE KEY").map_err(CertificateError::Key)?);
        Self::from_parts(expected, cert_chain, &key)
    }

    /// As [`Self::from_pem`], from DER. `chain` and `roots` are concatenated certificates.
    pub fn from_der(
        chain: &[u8],
        roots: &[u8],
        key_pkcs8: &[u8],
    ) -> Result<Self, CertificateError> {
        let mut elements =
            split_to_pem(chain).map_err(|reason| element_error(0, "leaf", reason))?;
        let roots =
            split_to_pem(roots).map_err(|reason| element_error(elements.len(), "roots", reason))?;
        elements.push(roots.concat());
        Self::from_parts(None, &elements, key_pkcs8)
    }

    /// As [`Self::from_pem`], with the key as PKCS#8 DER.
    pub(crate) fn from_parts(
        expected: Option<&SpiffeId>,
        cert_chain: &[String],
        key_pkcs8: &[u8],
    ) -> Result<Self, CertificateError> {
        let (bundle, elements) = cert_chain.split_last().ok_or(CertificateError::Empty)?;
        if elements.is_empty() {
            return Err(CertificateError::NoRoots);
        }
        let chain = parse_chain(elements)?;
        let (root_certificates, roots) = parse_roots(elements.len(), bundle)?;

        let leaf = parse(&chain[0]).map_err(|reason| element_error(0, "leaf", reason))?;
        let identity = sole_spiffe_id(&leaf).ok_or(CertificateError::NoIdentity)?;
        if let Some(expected) = expected
            && *expected != identity
        {
            return Err(CertificateError::WrongIdentity {
                expected: expected.clone(),
                found: identity,
            });
        }
        let (not_before, not_after) = validity(&leaf);
        let linkerd = dns_sans(&leaf).next().and_then(|name| {
            let domain = LinkerdDomain::from_pair(name, &identity)?;
            let name = name.to_owned();
            Some(Box::new(LinkerdName { name, domain }))
        });

        // Borrowed, so that rustls makes no copy that would not be zeroized.
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key_pkcs8));
        let key = rustls::crypto::aws_lc_rs::sign::any_ecdsa_type(&key)
            .or_else(|_| rustls::crypto::aws_lc_rs::sign::any_supported_type(&key))
            .map_err(|error| CertificateError::Key(error.to_string()))?;
        let key = CertifiedKey::new(chain, key);
        key.keys_match().map_err(|error| {
            CertificateError::Key(format!(
                "does not match the certificate of {identity}: {error}"
            ))
        })?;

        Ok(Self {
            identity,
            linkerd,
            not_before,
            not_after,
            key: Arc::new(key),
            roots: Arc::new(roots),
            root_certificates,
            revocation: None,
            path: OnceLock::new(),
            server_config: OnceLock::new(),
            linkerd_server_config: OnceLock::new(),
        })
    }

    /// Enables CRL checks of peers, during the handshake and for the lifetime of each connection.
    #[must_use]
    pub(crate) fn with_revocation(mut self, revocation: RevocationChecker) -> Self {
        self.revocation = Some(revocation);
        self
    }

    /// Presents another leaf for the same key.
    #[cfg(feature = "testing")]
    pub(crate) fn with_leaf(mut self, leaf: CertificateDer<'static>) -> Self {
        Arc::make_mut(&mut self.key).cert[0] = leaf;
        self
    }

    /// The checker for peers' certificates, if CRL checks are enabled.
    pub(crate) fn revocation(&self) -> Option<&RevocationChecker> {
        self.revocation.as_ref()
    }

    /// The entry in the current CRLs that revokes this certificate or one of its issuers, if any.
    pub fn revoked(&self) -> Option<RevokedCertificate> {
        self.revoked_by(&self.revocation.as_ref()?.list())
    }

    /// The entry in `list` that revokes this certificate or one of its issuers, if any.
    pub fn revoked_by(&self, list: &RevocationList) -> Option<RevokedCertificate> {
        if list.is_empty() {
            return None;
        }
        list.find(self.path()?)
    }

    /// Verifies this certificate without a handshake, for a proxy that handles both ends of a connection. Keep the
    /// result for the lifetime of the connection.
    ///
    /// # Errors
    /// The certificate is outside its validity period, does not chain to a trusted root, or is revoked.
    pub fn verify(&self, role: PeerRole) -> Result<PeerValidity, InvalidCertificate> {
        let path = self.valid_path()?;
        let Some(revocation) = &self.revocation else {
            return Ok(PeerValidity::unconditional());
        };
        Ok(revocation.register(role, Some(path.clone())))
    }

    /// Whether [`Self::verify`] would succeed now.
    pub fn is_valid(&self) -> bool {
        self.valid_path().is_ok()
    }

    pub(crate) fn valid_path(&self) -> Result<&CertPath, InvalidCertificate> {
        let now = SystemTime::now();
        if now < self.not_before || now >= self.not_after {
            return Err(InvalidCertificate::OutsideValidity);
        }
        let path = self.path().ok_or(InvalidCertificate::Untrusted)?;
        let revoked = self.revocation.as_ref().map(RevocationChecker::list);
        match revoked.and_then(|list| list.find(path)) {
            Some(revoked) => Err(InvalidCertificate::Revoked(revoked)),
            None => Ok(path),
        }
    }

    fn path(&self) -> Option<&CertPath> {
        self.path
            .get_or_init(|| self.build_path(PeerRole::Server).ok())
            .as_ref()
    }

    /// The path from this certificate to one of its roots, as a peer with the same roots would build it.
    pub(crate) fn build_path(&self, role: PeerRole) -> Result<CertPath, ChainRejection> {
        let options = VerifyOptions {
            roots: &self.roots,
            role,
            algorithms: crypto::provider().signature_verification_algorithms.all,
            crls: None,
        };
        let chain = PeerChain::new(&self.key.cert).ok_or(rustls::Error::NoCertificatesPresented)?;

        // The validity period is checked separately. A backdated leaf may begin before its issuer does.
        let starts = self
            .key
            .cert
            .iter()
            .flat_map(parse)
            .map(|certificate| validity(&certificate).0);
        let start = starts.fold(self.not_before, SystemTime::max);
        let since_epoch = start
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        Ok(path::build(
            chain,
            &options,
            UnixTime::since_unix_epoch(since_epoch),
        )?)
    }

    /// The SPIFFE ID in the leaf.
    pub fn identity(&self) -> &SpiffeId {
        &self.identity
    }

    /// The Linkerd name in the leaf. The CA adds it while Linkerd support is on.
    pub fn linkerd(&self) -> Option<&LinkerdName> {
        self.linkerd.as_deref()
    }

    /// Start of validity.
    pub fn not_before(&self) -> SystemTime {
        self.not_before
    }

    /// End of validity.
    pub fn not_after(&self) -> SystemTime {
        self.not_after
    }

    /// The chain as presented to peers (leaf, then intermediates) with its key.
    pub fn certified_key(&self) -> &Arc<CertifiedKey> {
        &self.key
    }

    /// The roots that this workload trusts.
    pub fn roots(&self) -> &Arc<RootCertStore> {
        &self.roots
    }

    /// The delay from `received` until renewal: half of the remaining lifetime, ±10 %.
    ///
    /// Time before `received` does not count: CAs backdate certificates to allow for clock skew, possibly by more than
    /// a short lifetime. `jitter` (-1.0 to 1.0) keeps certificates that were fetched together from being renewed
    /// together.
    pub(crate) fn refresh_after(&self, received: SystemTime, jitter: f64) -> Duration {
        const JITTER: f64 = 0.1;
        let start = self.not_before.max(received);
        let half = self.not_after.duration_since(start).unwrap_or_default() / 2;
        half.mul_f64(1.0 + JITTER * jitter.clamp(-1.0, 1.0))
    }

    /// Leaf and intermediates, for the admin dump.
    pub fn chain(&self) -> Vec<CertificateInfo> {
        self.key.cert.iter().filter_map(certificate_info).collect()
    }

    /// The roots, for the admin dump.
    pub fn root_chain(&self) -> Vec<CertificateInfo> {
        self.root_certificates
            .iter()
            .filter_map(certificate_info)
            .collect()
    }

    /// Leaf and intermediates as one PEM text.
    pub(crate) fn chain_pem(&self) -> String {
        self.key.cert.iter().map(to_pem).collect()
    }

    /// The roots as one PEM text.
    pub fn roots_pem(&self) -> String {
        self.root_certificates.iter().map(to_pem).collect()
    }
}

// The key stays out of logs.
impl fmt::Debug for WorkloadCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WorkloadCertificate")
            .field("identity", &self.identity)
            .field("not_before", &self.not_before)
            .field("not_after", &self.not_after)
            .finish_non_exhaustive()
    }
}

/// Why a workload's own certificate fails verification.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCertificate {
    /// Expired, or not valid yet.
    #[error("certificate is not valid at this time")]
    OutsideValidity,
    /// It does not chain to any of the roots that came with it.
    #[error("certificate does not chain to any of its roots")]
    Untrusted,
    /// It or one of its issuers is revoked.
    #[error("{0}")]
    Revoked(RevokedCertificate),
}

/// Generates a P-256 key that is zeroized on drop.
pub(crate) fn generate_key() -> Result<Zeroizing<rcgen::KeyPair>, rcgen::Error> {
    rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map(Zeroizing::new)
}

/// A CSR in PEM with an empty subject and one critical URI SAN.
pub(crate) fn csr(identity: &SpiffeId, key: &rcgen::KeyPair) -> Result<String, rcgen::Error> {
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.subject_alt_names = vec![rcgen::SanType::URI(identity.as_str().try_into()?)];
    params.serialize_request(key)?.pem()
}

/// The certificate's only `spiffe://` URI SAN. Returns `None` if there are several, since two verifiers could otherwise
/// pick different identities (X.509-SVID §2).
pub(crate) fn sole_spiffe_id(certificate: &X509Certificate<'_>) -> Option<SpiffeId> {
    sole_spiffe_uri(certificate)?.parse().ok()
}

fn sole_spiffe_uri<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a str> {
    let mut ids = uri_sans(certificate).filter(|uri| uri.starts_with("spiffe://"));
    ids.next().filter(|_| ids.next().is_none())
}

/// The identity in Linkerd's mutual TLS: that of the only DNS SAN, or the only SPIFFE ID. If the certificate has both
/// they must agree, since a sidecar would take the first. A machine's SPIFFE ID names no service account, and may come
/// with any DNS names but those of service accounts.
pub(crate) fn linkerd_id(
    certificate: &X509Certificate<'_>,
    domain: &LinkerdDomain,
) -> Option<SpiffeId> {
    let any = sole_spiffe_uri(certificate).and_then(|uri| SpiffeId::parse_any(uri).ok());
    if let Some(machine) = any.filter(|id| !id.is_account()) {
        let names_account = dns_sans(certificate).any(|name| domain.id(name).is_some());
        return (!names_account).then_some(machine);
    }

    let mut names = dns_sans(certificate);
    let id = match (names.next(), names.next()) {
        (None, _) => return sole_spiffe_id(certificate),
        (Some(only), None) => domain.id(only)?,
        _ => return None,
    };
    let agrees = uri_sans(certificate).all(|uri| uri == id.as_str());
    agrees.then_some(id)
}

/// Parses DER; the error is the parser's message.
pub(crate) fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, String> {
    match X509Certificate::from_der(der) {
        Ok(([], certificate)) => Ok(certificate),
        Ok((rest, _)) => Err(format!("{} bytes follow the certificate", rest.len())),
        Err(error) => Err(format!("not an X.509 certificate: {error}")),
    }
}

/// Leaf and intermediates: one certificate per element, further blocks ignored.
fn parse_chain(elements: &[String]) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let mut chain = Vec::with_capacity(elements.len());
    for (index, pem) in elements.iter().enumerate() {
        let role = if index == 0 { "leaf" } else { "intermediate" };
        let der =
            first_pem(pem, "CERTIFICATE").map_err(|reason| element_error(index, role, reason))?;
        let der = CertificateDer::from(der);
        parse(&der).map_err(|reason| element_error(index, role, reason))?;
        chain.push(der);
    }
    Ok(chain)
}

fn split_to_pem(mut concatenated: &[u8]) -> Result<Vec<String>, String> {
    let mut certificates = Vec::new();
    while !concatenated.is_empty() {
        let (rest, _) = X509Certificate::from_der(concatenated)
            .map_err(|error| format!("not an X.509 certificate: {error}"))?;
        certificates.push(to_pem(
            &concatenated[..concatenated.len() - rest.len()].into(),
        ));
        concatenated = rest;
    }
    Ok(certificates)
}

type Roots = (Vec<CertificateDer<'static>>, RootCertStore);

/// Every certificate of the bundle becomes a trust anchor.
fn parse_roots(index: usize, bundle: &str) -> Result<Roots, CertificateError> {
    let invalid = |reason: String| element_error(index, "roots", reason);
    let mut certificates = Vec::new();
    let mut store = RootCertStore::empty();
    let blocks = pem::parse_many(bundle).map_err(|error| invalid(format!("not PEM: {error}")))?;
    for block in blocks {
        if block.tag() != "CERTIFICATE" {
            return Err(invalid(format!("holds a {} block", block.tag())));
        }
        let der = CertificateDer::from(block.into_contents());
        parse(&der).map_err(invalid)?;
        // A certificate that cannot be a trust anchor (X.509 v1, for example) must not invalidate the others.
        match store.add(der.clone()) {
            Ok(()) => certificates.push(der),
            Err(error) => {
                tracing::warn!(%error, "root certificate skipped: not usable as trust anchor")
            }
        }
    }
    if store.is_empty() {
        return Err(invalid("holds no usable root certificate".into()));
    }
    Ok((certificates, store))
}

/// The contents of the first PEM block, which must have the given `label`.
fn first_pem(text: &str, label: &str) -> Result<Vec<u8>, String> {
    let block = pem::parse(text).map_err(|error| format!("not PEM: {error}"))?;
    if block.tag() != label {
        return Err(format!("holds a {} block, expected {label}", block.tag()));
    }
    Ok(block.into_contents())
}

fn element_error(index: usize, role: &'static str, reason: String) -> CertificateError {
    CertificateError::Element {
        index,
        role,
        reason,
    }
}

/// `notBefore` and `notAfter`.
pub(crate) fn validity(certificate: &X509Certificate<'_>) -> (SystemTime, SystemTime) {
    let validity = certificate.validity();
    (
        system_time(validity.not_before.timestamp()),
        system_time(validity.not_after.timestamp()),
    )
}

/// Clamps times before 1970 to the epoch; no mesh certificate is that old.
fn system_time(seconds: i64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

fn certificate_info(der: &CertificateDer<'static>) -> Option<CertificateInfo> {
    let certificate = parse(der).ok()?;
    let (not_before, not_after) = validity(&certificate);
    Some(CertificateInfo {
        pem: to_pem(der),
        serial: certificate.tbs_certificate.serial.to_string(),
        not_before,
        not_after,
    })
}

pub(crate) fn to_pem(der: &CertificateDer<'_>) -> String {
    let lines = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new("CERTIFICATE", der.to_vec()), lines)
}
