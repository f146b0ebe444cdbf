// SPDX-License-Identifier: Apache-2.0
//! Mutual TLS between workloads, authenticated by SPIFFE ID.
//!
//! Builds rustls configurations from a workload certificate and, for a client, the accepted server identities. TLS 1.3
//! only, with no DNS name checks, no SNI and no session resumption (a resumed session could outlive its certificate).

#[doc(hidden)]
pub mod fuzzing;
pub mod linkerd;
mod optional_client;
mod reason;

use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, IpAddr, Ipv4Addr, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{
    ClientConfig, CommonState, DigitallySignedStruct, DistinguishedName, Error, OtherError,
    ProtocolVersion, RootCertStore, ServerConfig, SignatureScheme,
};
use spiffe::{LinkerdDomain, RemoteTrustDomains, SpiffeId};

pub use self::optional_client::{optional_client_auth, verify_client};
pub use self::reason::handshake_reason;
use crate::certificate::{linkerd_id, parse, sole_spiffe_id, validity};
pub use crate::crypto::{
    CipherSuites, KeyExchange, ProviderInUse, describe_preferred, install_provider, provider,
    public_provider,
};
use crate::validation::path::{self, PeerChain, VerifyOptions};
use crate::{PeerRole, PeerValidity, RevocationChecker, RevocationList, WorkloadCertificate};

/// The mesh's only ALPN protocol.
pub const ALPN_H2: &[u8] = b"h2";

/// Why a TLS configuration could not be built, or a completed handshake is unacceptable.
#[derive(Debug, Clone, thiserror::Error)]
pub enum TlsError {
    /// rustls rejected our certificate, key or roots.
    #[error("TLS configuration of {identity}: {reason}")]
    Config {
        identity: SpiffeId,
        /// The rustls error message.
        reason: String,
    },
    /// A client configuration needs at least one expected server identity.
    #[error("no expected server identity was given")]
    NoExpectedIdentity,
    /// The peer negotiated another application protocol, or none.
    #[error("peer negotiated application protocol {found:?}, expected \"h2\"")]
    Protocol {
        /// What was negotiated; empty if nothing.
        found: String,
    },
    /// The handshake is incomplete or produced no peer identity.
    #[error("peer has no SPIFFE id")]
    NoPeerIdentity,
}

/// Why a peer's identity was rejected although its chain is valid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerIdentityError {
    /// The certificate has no SPIFFE ID, or more than one.
    #[error("peer's certificate does not carry exactly one SPIFFE id, expected {expected}")]
    NoIdentity { expected: String },
    /// The server has an unexpected identity.
    #[error("peer is {found}, expected {expected}")]
    WrongIdentity { expected: String, found: SpiffeId },
    /// The client comes from another trust domain.
    #[error("peer is {found} of another trust domain, expected {expected}")]
    WrongTrustDomain {
        /// Our own trust domain.
        expected: String,
        found: SpiffeId,
    },
}

/// A placeholder for rustls, since peers have no DNS name; never sent.
pub fn server_name() -> ServerName<'static> {
    ServerName::IpAddress(IpAddr::V4(Ipv4Addr::from([0, 0, 0, 0])))
}

static REMOTE_TRUST_DOMAINS: OnceLock<RemoteTrustDomains> = OnceLock::new();

/// Makes this process's servers accept the clients of linked clusters. Only the first call has an effect.
pub fn accept_trust_domains(domains: &RemoteTrustDomains) {
    REMOTE_TRUST_DOMAINS.get_or_init(|| domains.clone());
}

/// The server configuration for accepting tunnels. Clients must present a certificate that chains to our roots and is
/// in our trust domain or an accepted one. Cached per certificate.
pub fn server_config(certificate: &WorkloadCertificate) -> Result<Arc<ServerConfig>, TlsError> {
    if let Some(config) = certificate.server_config.get() {
        return Ok(Arc::clone(config));
    }
    let config = build_server_config(certificate, None, ALPN_H2)?;
    let cached = certificate.server_config.get_or_init(|| Arc::new(config));
    Ok(Arc::clone(cached))
}

fn build_server_config(
    certificate: &WorkloadCertificate,
    linkerd: Option<&LinkerdDomain>,
    alpn: &[u8],
) -> Result<ServerConfig, TlsError> {
    let verifier = ClientVerifier {
        chain: ChainVerifier::new(certificate),
        linkerd: linkerd.cloned(),
        identity: certificate.identity().clone(),
    };
    let key = Arc::clone(certificate.certified_key());
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| TlsError::Config {
            identity: certificate.identity().clone(),
            reason: crate::error_chain(&error),
        })?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    config.alpn_protocols = vec![alpn.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// The client configuration for opening tunnels. The server must present a certificate that chains to our roots and has
/// one of the `expected` identities.
pub fn client_config(
    certificate: &WorkloadCertificate,
    expected: &[SpiffeId],
) -> Result<Arc<ClientConfig>, TlsError> {
    build_client_config(certificate, expected, None, ALPN_H2).map(Arc::new)
}

fn build_client_config(
    certificate: &WorkloadCertificate,
    expected: &[SpiffeId],
    linkerd: Option<&LinkerdDomain>,
    alpn: &[u8],
) -> Result<ClientConfig, TlsError> {
    if expected.is_empty() {
        return Err(TlsError::NoExpectedIdentity);
    }
    let verifier = ServerVerifier {
        chain: ChainVerifier::new(certificate),
        linkerd: linkerd.cloned(),
        expected: expected.into(),
    };
    let key = Arc::clone(certificate.certified_key());
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| TlsError::Config {
            identity: certificate.identity().clone(),
            reason: error.to_string(),
        })?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    config.alpn_protocols = vec![alpn.to_vec()];
    config.enable_sni = linkerd.is_some();
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// The identity of a chain: the leaf's only SPIFFE URI SAN.
pub fn peer_identity(certificates: &[CertificateDer<'_>]) -> Option<SpiffeId> {
    identity_in(certificates.first()?, None)
}

/// The peer's identity after a completed handshake.
///
/// Call this before trusting any data: it also rejects a peer that did not negotiate h2, which rustls allows when the
/// peer offers no ALPN protocol.
pub fn authenticated_peer(connection: &CommonState) -> Result<SpiffeId, TlsError> {
    let protocol = connection.alpn_protocol().unwrap_or_default();
    if protocol != ALPN_H2 {
        return Err(TlsError::Protocol {
            found: String::from_utf8_lossy(protocol).into_owned(),
        });
    }
    debug_assert_eq!(
        connection.protocol_version(),
        Some(ProtocolVersion::TLSv1_3)
    );
    connection
        .peer_certificates()
        .and_then(peer_identity)
        .ok_or(TlsError::NoPeerIdentity)
}

/// Registers the peer of a completed handshake with the revocation checker of our `certificate`, and records the
/// earlier expiry of the two certificates. Keep the result for the lifetime of the connection.
pub fn register_peer(
    connection: &CommonState,
    certificate: &WorkloadCertificate,
    peer: PeerRole,
) -> PeerValidity {
    let peer_expiry = connection.peer_certificates().and_then(peer_not_after);
    let own_expiry = certificate.not_after();
    let expiry = peer_expiry.map_or(own_expiry, |peer_expiry| own_expiry.min(peer_expiry));
    let Some(revocation) = certificate.revocation() else {
        return PeerValidity::unconditional().until(expiry);
    };

    let chain = connection.peer_certificates().unwrap_or_default();
    let recent = revocation.recent_paths().take(chain, certificate.roots());
    let path = recent.or_else(|| {
        let verifier = ChainVerifier::new(certificate);
        let options = verifier.options(peer, None);
        path::build(PeerChain::new(chain)?, &options, UnixTime::now()).ok()
    });
    revocation.register(peer, path).until(expiry)
}

fn peer_not_after(certificates: &[CertificateDer<'_>]) -> Option<SystemTime> {
    let leaf = parse(certificates.first()?).ok()?;
    Some(validity(&leaf).1)
}

/// Extracts the identity error from a handshake error, if that was the cause.
pub fn identity_error<'e>(
    error: &'e (dyn std::error::Error + 'static),
) -> Option<&'e PeerIdentityError> {
    match invalid_certificate(error)? {
        rustls::CertificateError::Other(OtherError(inner)) => inner.downcast_ref(),
        _ => None,
    }
}

/// Whether a handshake failed because the peer's certificate or one of its issuers is revoked.
pub fn is_revoked(error: &(dyn std::error::Error + 'static)) -> bool {
    matches!(
        invalid_certificate(error),
        Some(rustls::CertificateError::Revoked)
    )
}

/// Extracts the certificate error from a handshake error, if we rejected the peer's certificate.
fn invalid_certificate<'e>(
    error: &'e (dyn std::error::Error + 'static),
) -> Option<&'e rustls::CertificateError> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(Error::InvalidCertificate(reason)) = error.downcast_ref::<Error>() {
            return Some(reason);
        }
        // An io::Error shows its content only through `get_ref`.
        next = match error.downcast_ref::<std::io::Error>() {
            Some(io) => io.get_ref().map(|inner| inner as _),
            None => error.source(),
        };
    }
    None
}

/// Verifies chains against our roots and the current CRLs.
#[derive(Debug)]
struct ChainVerifier {
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
    revocation: Option<RevocationChecker>,
}

impl ChainVerifier {
    fn new(certificate: &WorkloadCertificate) -> Self {
        Self {
            roots: Arc::clone(certificate.roots()),
            provider: provider(),
            revocation: certificate.revocation().cloned(),
        }
    }

    fn options<'a>(
        &'a self,
        role: PeerRole,
        crls: Option<&'a RevocationList>,
    ) -> VerifyOptions<'a> {
        VerifyOptions {
            roots: &self.roots,
            role,
            algorithms: self.provider.signature_verification_algorithms.all,
            crls,
        }
    }

    fn verify(&self, role: PeerRole, chain: PeerChain<'_>, now: UnixTime) -> Result<(), Error> {
        let Some(revocation) = &self.revocation else {
            return path::verify(chain, &self.options(role, None), now);
        };
        let list = revocation.list();
        let verified = path::build(chain, &self.options(role, Some(&list)), now);
        if let Err(Error::InvalidCertificate(rustls::CertificateError::Revoked)) = verified {
            revocation.rejected(role);
        }

        let path = verified?;
        let certificates = std::iter::once(chain.leaf).chain(chain.intermediates);
        let chain = certificates.map(|der| der.clone().into_owned()).collect();
        let roots = Arc::clone(&self.roots);
        revocation.recent_paths().insert(chain, roots, path);
        Ok(())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

/// Checks clients: their chain, then our trust domain.
#[derive(Debug)]
struct ClientVerifier {
    chain: ChainVerifier,
    /// Set if clients may have a Linkerd name instead of a SPIFFE ID.
    linkerd: Option<LinkerdDomain>,
    identity: SpiffeId,
}

impl ClientCertVerifier for ClientVerifier {
    /// Root hints would only enlarge the handshake: clients have a single certificate.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let chain = PeerChain {
            leaf: end_entity,
            intermediates,
        };
        self.chain.verify(PeerRole::Client, chain, now)?;
        let domain = self.identity.trust_domain();
        let found = identity_in(end_entity, self.linkerd.as_ref()).ok_or_else(|| {
            to_rustls_error(PeerIdentityError::NoIdentity {
                expected: format!("one of trust domain {domain}"),
            })
        })?;
        let remote = REMOTE_TRUST_DOMAINS.get();
        let is_linked = remote.is_some_and(|remote| remote.contains(found.trust_domain()));
        // Like Linkerd, its TLS accepts a machine of any trust domain. Only its whole ID can match a policy.
        if found.is_account() && found.trust_domain() != domain && !is_linked {
            return Err(to_rustls_error(PeerIdentityError::WrongTrustDomain {
                expected: domain.to_string(),
                found,
            }));
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(tls12_error())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

/// Checks servers: their chain, then one of the expected identities.
#[derive(Debug)]
struct ServerVerifier {
    chain: ChainVerifier,
    /// Set if servers may have a Linkerd name instead of a SPIFFE ID.
    linkerd: Option<LinkerdDomain>,
    expected: Box<[SpiffeId]>,
}

impl ServerVerifier {
    fn expected_list(&self) -> String {
        let names: Vec<_> = self.expected.iter().map(SpiffeId::as_str).collect();
        names.join(" or ")
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain = PeerChain {
            leaf: end_entity,
            intermediates,
        };
        self.chain.verify(PeerRole::Server, chain, now)?;
        let found = identity_in(end_entity, self.linkerd.as_ref()).ok_or_else(|| {
            to_rustls_error(PeerIdentityError::NoIdentity {
                expected: self.expected_list(),
            })
        })?;
        if !self.expected.contains(&found) {
            return Err(to_rustls_error(PeerIdentityError::WrongIdentity {
                expected: self.expected_list(),
                found,
            }));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(tls12_error())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.chain.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

fn identity_in(leaf: &CertificateDer<'_>, linkerd: Option<&LinkerdDomain>) -> Option<SpiffeId> {
    let leaf = parse(leaf).ok()?;
    match linkerd {
        Some(domain) => linkerd_id(&leaf, domain),
        None => sole_spiffe_id(&leaf),
    }
}

fn to_rustls_error(reason: PeerIdentityError) -> Error {
    rustls::CertificateError::Other(OtherError(Arc::new(reason))).into()
}

/// Both configurations offer only TLS 1.3, so rustls never gets here.
fn tls12_error() -> Error {
    Error::General("TLS 1.2 is not supported in the mesh".into())
}
