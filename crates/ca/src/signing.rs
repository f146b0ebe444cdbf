// SPDX-License-Identifier: Apache-2.0
//! Signs certificates. The CA takes only the public key from a CSR and sets all other fields itself.
//!
//! ```text
//!  directory ─┐                                                      ┌─► sign: CSR + identity → certificate chain
//!             ├─► CaMaterial (PEM files) ─► CertChain (validated) ─► Ca
//!  Secret ────┘                                                      └─► issue_serving: istiod-lite's TLS certificate
//! ```
//!
//! Requests are authorized beforehand, in [`crate::authenticate`]; this module signs for any identity that it is given.

pub(crate) mod chain;
mod csr;
#[doc(hidden)]
pub mod fuzzing;
mod issuer;
mod linkerd;
pub(crate) mod material;
pub(crate) mod serving;
pub(crate) mod store;
mod verification;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rcgen::{
    CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose,
    PublicKeyData, SanType, SerialNumber,
};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use spiffe::{LinkerdDomain, SpiffeId, TrustDomain};
use time::OffsetDateTime;
use tonic::Code;
use zeroize::Zeroizing;

use self::chain::CertChain;
use self::issuer::Issuer;
pub use self::linkerd::{SidecarCertificate, SidecarRequest};
pub use self::material::{CaLocation, CaMaterial, PLUGGED_IN_SECRET};
pub use self::serving::{ServingCertificate, ServingName};
pub use self::store::open_or_create;
pub use self::verification::IssuedNames;
use crate::rotation::{RootCert, TrustAnchor, TrustConfig};
use crate::shared_secret::SharedSecret;

/// When a certificate is valid, from the time that it is issued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    pub lifetime: Duration,
    /// It is backdated by this much.
    pub clock_skew: Duration,
}

impl Validity {
    fn of(lifetime: Duration) -> Self {
        Self {
            lifetime,
            clock_skew: CLOCK_SKEW,
        }
    }
}

/// Certificates are backdated by this much, for clients whose clock is behind.
const CLOCK_SKEW: Duration = Duration::from_secs(120);

pub(crate) const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// How long istiod-lite's TLS serving certificate is valid.
const SERVING_TTL: Duration = Duration::from_secs(90 * 24 * 60 * 60);

/// A warning is logged if the CA expires within this time.
pub(crate) const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(30 * 24 * 60 * 60);

const WORKLOAD_USAGES: [ExtendedKeyUsagePurpose; 2] = [
    ExtendedKeyUsagePurpose::ServerAuth,
    ExtendedKeyUsagePurpose::ClientAuth,
];

/// How long workload certificates are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertLifetimes {
    /// Used when the client requests no TTL (`DEFAULT_WORKLOAD_CERT_TTL`).
    pub default: Duration,
    /// The longest TTL that a client may request (`MAX_WORKLOAD_CERT_TTL`).
    pub max: Duration,
}

impl Default for CertLifetimes {
    fn default() -> Self {
        Self {
            default: DAY,
            max: 90 * DAY,
        }
    }
}

/// Why the CA could not be loaded or created.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error("the CA's {location}: {error}")]
    Io {
        location: String,
        error: std::io::Error,
    },
    #[error("the CA in {location} is incomplete: {missing} is missing")]
    Incomplete {
        location: CaLocation,
        missing: &'static str,
    },
    #[error("the CA's {location}: {reason}")]
    InvalidFile { location: String, reason: String },
    #[error("the CA's key in {key} does not belong to the certificate in {certificate}")]
    KeyMismatch { key: String, certificate: String },
    #[error("the CA's certificate {subject:?} in {location} expired on {not_after}")]
    Expired {
        location: String,
        subject: String,
        not_after: OffsetDateTime,
    },
    #[error("the CA's certificate {subject:?} in {location} is not valid before {not_before}")]
    NotYetValid {
        location: String,
        subject: String,
        not_before: OffsetDateTime,
    },
    #[error("failed to create a self-signed root: {0}")]
    Create(rcgen::Error),
    #[error("the CA's certificate in {location} failed the signing self-test: {reason}")]
    SelfTest { location: String, reason: String },
    #[error("proxies would reject {certificate} from the CA in {location}: {cause}")]
    Unverifiable {
        location: String,
        certificate: &'static str,
        cause: identity::validation::ChainRejection,
    },
    #[error("{object}: {error}")]
    Request {
        object: String,
        error: cluster::RequestError,
    },
    #[error("{object} does not exist")]
    Missing { object: String },
    #[error(
        "the mesh runs under root {root}, which is not one of Linkerd's trust anchors, so its proxies would reject \
         certificates from Linkerd's issuer. With Linkerd support off, rotate the root to Linkerd's: (1) add Linkerd's \
         anchors to root-cert.pem of the plugged-in CA, (2) replace its certificate and key with Linkerd's issuer, \
         (3) remove the old root. Turn Linkerd support on once /debug/ca lists no waits"
    )]
    OtherRoot { root: String },
    #[error(
        "Secrets cacerts and istio-ca-secret of namespace {namespace} are gone: a restart will create a new root"
    )]
    SecretsDeleted { namespace: String },
}

impl CaError {
    /// Whether the API server rejected the request with a 4xx status other than 429, which is transient.
    pub(crate) fn is_rejection(&self) -> bool {
        let Self::Request { error, .. } = self else {
            return false;
        };
        error
            .code()
            .is_some_and(|code| (400..500).contains(&code) && code != 429)
    }
}

/// Why a certificate was not issued.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignError {
    #[error("certificate request: {0}")]
    Request(String),
    #[error("certificate request: {0}")]
    RequestedNames(&'static str),
    #[error("certificate request: the signature does not match the key")]
    Signature,
    #[error(
        "certificate request: {0}; accepted are ECDSA P-256, ECDSA P-384 and RSA of 2048 to 8192 bits"
    )]
    Key(String),
    #[error("requested validity of {requested} s exceeds the maximum of {max} s")]
    TooLong { requested: i64, max: u64 },
    #[error("the CA itself expired on {0}")]
    SignerExpired(OffsetDateTime),
    #[error("the CA itself is not valid before {0}")]
    SignerNotYetValid(OffsetDateTime),
    #[error("name {name:?} of the serving certificate: {reason}")]
    Name { name: String, reason: &'static str },
    #[error("signing: {0}")]
    Signing(String),
}

impl SignError {
    /// The gRPC status code, which distinguishes client errors from server errors.
    pub fn code(&self) -> Code {
        match self {
            Self::Request(_) | Self::Signature | Self::Key(_) | Self::TooLong { .. } => {
                Code::InvalidArgument
            }
            Self::RequestedNames(_) => Code::FailedPrecondition,
            Self::SignerExpired(_)
            | Self::SignerNotYetValid(_)
            | Self::Name { .. }
            | Self::Signing(_) => Code::Internal,
        }
    }

    /// The `reason` label of the counters of refusals.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Request(_) | Self::RequestedNames(_) | Self::Signature | Self::Key(_) => {
                "request"
            }
            Self::TooLong { .. } => "validity",
            Self::SignerExpired(_) => "signer_expired",
            Self::SignerNotYetValid(_) => "signer_not_yet_valid",
            Self::Name { .. } | Self::Signing(_) => "signing",
        }
    }

    /// Whether the CA itself is outside its validity period.
    pub fn is_ca_outside_validity(&self) -> bool {
        matches!(self, Self::SignerExpired(_) | Self::SignerNotYetValid(_))
    }
}

/// Signs certificates. Clones share the key.
#[derive(Clone)]
pub struct Ca {
    pub(crate) signing: Arc<SigningChain>,
    pub(crate) bundle: Arc<RootBundle>,
    lifetimes: CertLifetimes,
}

/// The signing key, and the chain from its certificate to a root.
pub(crate) struct SigningChain {
    issuer: Issuer,
    pub(crate) chain: CertChain,
    /// What it was loaded from.
    pub(crate) material: CaMaterial,
}

/// The roots that are distributed to clients.
pub(crate) struct RootBundle {
    /// The root certificates.
    pub(crate) roots: Vec<RootCert>,
    /// The subject and public key of each of `roots`. A root that is reissued with the same key keeps its anchor.
    pub(crate) anchors: Arc<BTreeSet<TrustAnchor>>,
    pem: String,
}

impl RootBundle {
    fn new(roots: Vec<RootCert>) -> Arc<Self> {
        Arc::new(Self {
            anchors: Arc::new(roots.iter().map(|root| root.anchor.clone()).collect()),
            pem: roots.iter().map(|root| root.pem.as_str()).collect(),
            roots,
        })
    }

    /// Whether both have the same certificates, in any order.
    pub(crate) fn same_roots(&self, other: &Self) -> bool {
        let has = |bundle: &Self, pem: &str| bundle.roots.iter().any(|root| root.pem == pem);
        self.roots.iter().all(|root| has(other, &root.pem))
            && other.roots.iter().all(|root| has(self, &root.pem))
    }
}

impl std::fmt::Debug for Ca {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ca")
            .field("subject", &self.signing.chain.subject)
            .field("not_after", &self.signing.chain.not_after())
            .finish_non_exhaustive()
    }
}

impl Ca {
    /// The signing key, as a secret that all replicas have.
    pub fn shared_secret(&self) -> SharedSecret {
        SharedSecret::new(self.signing.issuer.key().serialized_der())
    }

    /// Opens the self-managed CA under `state`, creating it on the first start.
    pub fn self_managed(
        state: &Path,
        trust_domain: &TrustDomain,
        lifetimes: CertLifetimes,
        now: SystemTime,
    ) -> Result<Self, CaError> {
        let directory = open_or_create(state, trust_domain, now)?;
        Self::from_directory(&directory, lifetimes, now)
    }

    /// Opens a plugged-in or self-managed CA from its files: `ca-cert.pem`, `ca-key.pem`, `root-cert.pem`,
    /// `cert-chain.pem`, or `tls.crt`, `tls.key`, `ca.crt` (Istio page "Plug in CA Certificates").
    pub fn from_directory(
        directory: &Path,
        lifetimes: CertLifetimes,
        now: SystemTime,
    ) -> Result<Self, CaError> {
        let ca = Self::load(&CaMaterial::from_directory(directory)?, lifetimes)?;
        ca.check_validity(now)?;
        Ok(ca)
    }

    /// As [`Self::from_directory`], without checking the validity period.
    pub fn load(material: &CaMaterial, lifetimes: CertLifetimes) -> Result<Self, CaError> {
        let (chain, issuer) = chain::load(material)?;
        Ok(Self {
            bundle: RootBundle::new(chain.roots.clone()),
            signing: Arc::new(SigningChain {
                issuer,
                chain,
                material: material.clone(),
            }),
            lifetimes,
        })
    }

    /// The same signer with another root bundle.
    pub(crate) fn with_roots(&self, roots: Vec<RootCert>) -> Self {
        Self {
            bundle: RootBundle::new(roots),
            ..self.clone()
        }
    }

    /// Checks that the whole chain is within its validity period. The error names the file, the certificate and the
    /// date.
    pub fn check_validity(&self, now: SystemTime) -> Result<(), CaError> {
        self.signing.chain.check_validity(now)
    }

    /// The root that this CA signs under and the roots that it distributes, which root rotation compares.
    pub(crate) fn trust_config(&self) -> TrustConfig<'_> {
        TrustConfig {
            signing_root: &self.signing.chain.root,
            roots: &self.bundle.roots,
        }
    }

    /// The roots to trust, as PEM.
    pub fn root_bundle_pem(&self) -> &str {
        &self.bundle.pem
    }

    /// The root that this CA signs under, as PEM.
    pub fn signing_root_pem(&self) -> &str {
        self.signing_root().map_or("", |root| &root.pem)
    }

    /// The earliest expiry in the CA's chain.
    pub fn not_after(&self) -> SystemTime {
        self.signing.chain.not_after().into()
    }

    /// Issues a certificate for `identity` with the CSR's key. `validity_seconds` of 0 or less selects the default.
    /// Returns the leaf, then each intermediate, then the root bundle.
    pub fn sign(
        &self,
        csr_pem: &str,
        identity: &SpiffeId,
        validity_seconds: i64,
        now: SystemTime,
    ) -> Result<Vec<String>, SignError> {
        self.sign_with_expiry(csr_pem, identity, None, self.ttl(validity_seconds)?, now)
            .map(|(pems, _)| pems)
    }

    /// As [`Self::sign`], and also returns the leaf's expiry. With `linkerd`, the identity's name in it is the first
    /// SAN, since a sidecar takes the first as the identity.
    pub(crate) fn sign_with_expiry(
        &self,
        csr_pem: &str,
        identity: &SpiffeId,
        linkerd: Option<&LinkerdDomain>,
        ttl: Duration,
        now: SystemTime,
    ) -> Result<(Vec<String>, SystemTime), SignError> {
        let key = csr::public_key(csr_pem)?;
        let names = workload_names(identity, linkerd)?;
        let leaf = self.issue(&key, names, WORKLOAD_USAGES.into(), Validity::of(ttl), now)?;
        let mut pems = vec![chain::pem(&leaf)];
        pems.extend(self.signing.chain.intermediates_pem.iter().cloned());
        pems.push(self.bundle.pem.clone());
        Ok((pems, self.not_after().min(now + ttl)))
    }

    /// Issues a certificate that has only the DNS name `name`. As in Linkerd, the clock skew extends both ends of `validity`.
    pub(crate) fn sign_sidecar(
        &self,
        request: &SidecarRequest,
        name: &str,
        validity: Option<Validity>,
        now: SystemTime,
    ) -> Result<SidecarCertificate, SignError> {
        let validity = validity.map_or(Validity::of(self.lifetimes.default), |given| Validity {
            lifetime: (given.lifetime + given.clock_skew).min(self.lifetimes.max),
            ..given
        });
        let (names, ttl) = (vec![dns_name(name)?], validity.lifetime);
        let leaf = self.issue(&request.key, names, WORKLOAD_USAGES.into(), validity, now)?;
        Ok(SidecarCertificate {
            leaf,
            intermediates: self.signing.chain.intermediates.clone(),
            not_after: self.not_after().min(now + ttl),
        })
    }

    /// Issues istiod-lite's TLS serving certificate, with a new key.
    pub fn issue_serving(
        &self,
        names: &[ServingName],
        now: SystemTime,
    ) -> Result<ServingCertificate, SignError> {
        if names.is_empty() {
            return Err(SignError::Name {
                name: String::new(),
                reason: "at least one is needed",
            });
        }
        let signing_error = |error: rcgen::Error| SignError::Signing(error.to_string());
        let names = serving_names(names)?;
        let key = Zeroizing::new(
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(signing_error)?,
        );
        let usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let leaf = self.issue(&*key, names, usages, Validity::of(SERVING_TTL), now)?;
        let mut chain = vec![leaf];
        chain.extend(self.signing.chain.intermediates.iter().cloned());
        let lifetime = SERVING_TTL.min(self.not_after().duration_since(now).unwrap_or_default());
        Ok(ServingCertificate {
            chain,
            key: PrivatePkcs8KeyDer::from(key.serialized_der().to_vec()).into(),
            renew_at: now + lifetime / 2,
        })
    }

    pub(crate) fn ttl(&self, validity_seconds: i64) -> Result<Duration, SignError> {
        match u64::try_from(validity_seconds) {
            Err(_) | Ok(0) => Ok(self.lifetimes.default),
            Ok(seconds) if seconds > self.lifetimes.max.as_secs() => Err(SignError::TooLong {
                requested: validity_seconds,
                max: self.lifetimes.max.as_secs(),
            }),
            Ok(seconds) => Ok(Duration::from_secs(seconds)),
        }
    }

    fn issue(
        &self,
        key: &impl PublicKeyData,
        names: Vec<SanType>,
        usages: Vec<ExtendedKeyUsagePurpose>,
        validity: Validity,
        now: SystemTime,
    ) -> Result<CertificateDer<'static>, SignError> {
        match self.check_validity(now) {
            Ok(()) => {}
            Err(CaError::NotYetValid { not_before, .. }) => {
                return Err(SignError::SignerNotYetValid(not_before));
            }
            Err(_) => return Err(SignError::SignerExpired(self.signing.chain.not_after())),
        }

        let mut params = CertificateParams::default();
        params.not_before = (now - validity.clock_skew).into();
        params.not_after =
            OffsetDateTime::from(now + validity.lifetime).min(self.signing.chain.not_after());
        params.serial_number = Some(serial());
        params.subject_alt_names = names;
        // With an empty subject the SAN is the only name, and is marked critical (RFC 5280 §4.2.1.6).
        params.distinguished_name = DistinguishedName::new();
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![
            KeyUsagePurpose::DigitalSignature,
            KeyUsagePurpose::KeyEncipherment,
        ];
        params.extended_key_usages = usages;
        params.use_authority_key_identifier_extension = true;
        self.signing
            .issuer
            .sign(&params, key)
            .map_err(|error| SignError::Signing(error.to_string()))
    }
}

fn workload_names(
    identity: &SpiffeId,
    linkerd: Option<&LinkerdDomain>,
) -> Result<Vec<SanType>, SignError> {
    let uri = identity
        .as_str()
        .try_into()
        .map_err(|error: rcgen::Error| SignError::Signing(error.to_string()))?;
    let name = linkerd.and_then(|domain| domain.name(identity));
    let mut names = Vec::from_iter(name.as_deref().map(dns_name).transpose()?);
    names.push(SanType::URI(uri));
    Ok(names)
}

fn serving_names(names: &[ServingName]) -> Result<Vec<SanType>, SignError> {
    let san = |name: &ServingName| match name {
        ServingName::Dns(name) => dns_name(name),
        ServingName::Ip(ip) => Ok(SanType::IpAddress(*ip)),
    };
    names.iter().map(san).collect()
}

fn dns_name(name: &str) -> Result<SanType, SignError> {
    let name = name.try_into().map(SanType::DnsName);
    name.map_err(|error: rcgen::Error| SignError::Signing(error.to_string()))
}

fn serial() -> SerialNumber {
    SerialNumber::from_slice(&rand::random::<[u8; 16]>())
}

#[cfg(test)]
mod company_tests;
#[cfg(test)]
mod tests;
