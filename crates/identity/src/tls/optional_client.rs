// SPDX-License-Identifier: Apache-2.0
//! Optional client certificates, for a server whose clients may also authenticate by token.
//!
//! The handshake only proves that the client has the key of the certificate that it sent. The server calls
//! [`verify_client`] for each request that relies on it, so an expired certificate does not stop a client with a token.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use spiffe::SpiffeId;

use super::{peer_identity, provider};
use crate::cert_path::CertPath;
use crate::validation::path::{self, PeerChain, VerifyOptions};
use crate::{PeerRole, PeerValidity, RevocationChecker, RevocationList};

/// Requests a client certificate, and accepts any or none.
pub fn optional_client_auth() -> Arc<dyn ClientCertVerifier> {
    Arc::new(KeyPossession {
        algorithms: provider().signature_verification_algorithms,
        check: None,
        presence: Presence::Optional,
    })
}

/// The identity of a client's chain, leaf first, if it is valid at `now` under one of the roots. The validity reports a
/// later revocation.
///
/// # Errors
/// The chain is invalid or revoked, or the leaf does not have exactly one SPIFFE ID.
pub fn verify_client(
    chain: &[CertificateDer<'_>],
    roots_pem: &str,
    revocation: &RevocationChecker,
    now: SystemTime,
) -> Result<(SpiffeId, PeerValidity), Error> {
    let now = UnixTime::since_unix_epoch(now.duration_since(UNIX_EPOCH).unwrap_or_default());
    let presented = PeerChain::new(chain).ok_or(Error::NoCertificatesPresented)?;
    let path = verify_chain(presented, roots_pem, Some(&revocation.list()), now)?;
    let identity = peer_identity(chain).ok_or_else(|| {
        Error::General("the certificate does not have exactly one SPIFFE ID".into())
    })?;
    Ok((identity, revocation.register(PeerRole::Client, Some(path))))
}

pub(super) fn verify_chain(
    chain: PeerChain<'_>,
    roots_pem: &str,
    crls: Option<&RevocationList>,
    now: UnixTime,
) -> Result<CertPath, Error> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(roots_pem.as_bytes()).flatten());
    let options = VerifyOptions {
        roots: &roots,
        role: PeerRole::Client,
        algorithms: provider().signature_verification_algorithms.all,
        crls,
    };
    path::build(chain, &options, now)
}

type ChainCheck = Box<dyn Fn(PeerChain<'_>, UnixTime) -> Result<(), Error> + Send + Sync>;

/// Checks that a client has its certificate's key.
pub(super) struct KeyPossession {
    algorithms: WebPkiSupportedAlgorithms,
    /// If set, a certificate must pass it.
    check: Option<ChainCheck>,
    presence: Presence,
}

/// Whether a client must present a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    Required,
    Optional,
}

impl KeyPossession {
    pub(super) fn checking(presence: Presence, check: ChainCheck) -> Arc<Self> {
        Arc::new(Self {
            algorithms: provider().signature_verification_algorithms,
            check: Some(check),
            presence,
        })
    }
}

impl std::fmt::Debug for KeyPossession {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyPossession").finish_non_exhaustive()
    }
}

impl ClientCertVerifier for KeyPossession {
    fn client_auth_mandatory(&self) -> bool {
        self.presence == Presence::Required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if let Some(check) = &self.check {
            check(
                PeerChain {
                    leaf,
                    intermediates,
                },
                now,
            )?;
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
