// SPDX-License-Identifier: Apache-2.0
//! TLS termination for one listener.
//!
//! Each listener encrypts session tickets with its own keys, so no session is resumed on another listener, or after a
//! change of configuration. A listener that asks for client certificates resumes no session, so each of its
//! connections has passed the current validation.

mod client_verifier;
mod mesh;

use std::fmt;
use std::sync::{Arc, LazyLock};

use l7_rules::attributes::{Certificate, TlsSession};
use proto::waypoint::ServerTls;
use proto::waypoint::listener::Kind;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::pki_types::CertificateDer;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ServerConfig, ServerConnection, SignatureAlgorithm};
use tokio_rustls::TlsAcceptor;

use self::client_verifier::ClientVerifier;
pub(super) use self::mesh::{MeshClient, MeshTermination};
use super::secret::Secret;

/// Unlike the mesh's provider, it has TLS 1.2 and ChaCha20, which outside clients need.
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(identity::tls::public_provider);

/// Bytes of encrypted records that a connection may queue, and so the most that one system call writes.
pub(super) const SEND_BUFFER_BYTES: usize = 256 << 10;

/// Where the certificates of a listener come from.
pub(super) enum Termination {
    Secrets(SecretTermination),
    Mesh(MeshTermination),
}

impl Termination {
    /// # Errors
    /// If no handshake could succeed.
    pub(super) fn new(
        kind: Kind,
        settings: &ServerTls,
        certificates: Vec<Arc<Secret>>,
    ) -> Result<Self, String> {
        if settings.mesh_certificates {
            return Ok(Self::Mesh(MeshTermination::new(kind, settings)));
        }
        SecretTermination::new(kind, settings, certificates).map(Self::Secrets)
    }

    /// Why no client certificate is valid, if that is so.
    pub(super) fn problem(&self) -> Option<&str> {
        match self {
            Self::Secrets(termination) => termination.verifier.as_ref()?.problem(),
            Self::Mesh(_) => None,
        }
    }
}

pub(super) struct SecretTermination {
    pub(super) acceptor: TlsAcceptor,
    verifier: Option<Arc<ClientVerifier>>,
    certificates: Vec<Arc<Secret>>,
}

impl SecretTermination {
    fn new(
        kind: Kind,
        settings: &ServerTls,
        mut certificates: Vec<Arc<Secret>>,
    ) -> Result<Self, String> {
        if certificates.is_empty() {
            return Err("no usable certificate".into());
        }
        // As in Envoy, RSA is for the clients that can verify nothing else: its signatures cost far more.
        certificates
            .sort_by_key(|secret| secret.certified.key.algorithm() == SignatureAlgorithm::RSA);

        let versions = [(&TLS13, settings.no_tls13), (&TLS12, settings.no_tls12)];
        let versions: Vec<_> = versions
            .into_iter()
            .filter_map(|(version, is_off)| (!is_off).then_some(version))
            .collect();
        let builder = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(&versions)
            .map_err(|_| "TLS 1.2 and TLS 1.3 are both disabled")?;
        let validation = settings.client_validation.as_ref();
        let verifier = validation.map(|validation| ClientVerifier::new(validation, &PROVIDER));
        let verifier = verifier.map(Arc::new);
        let builder = match verifier.clone() {
            Some(verifier) => builder.with_client_cert_verifier(verifier),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::new(Certificates(certificates.clone())));
        config.session_storage = Arc::new(NoServerSessionStorage {});
        if verifier.is_none() {
            config.ticketer = Ticketer::new().map_err(|error| error.to_string())?;
        } else {
            config.send_tls13_tickets = 0;
        }
        if kind == Kind::Https {
            config.alpn_protocols =
                vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        }
        Ok(Self {
            acceptor: TlsAcceptor::from(Arc::new(config)),
            verifier,
            certificates,
        })
    }

    /// Describes a completed handshake. rustls does not say which certificate it sent, so this is the first for the SNI.
    pub(super) fn session(&self, connection: &ServerConnection) -> TlsSession {
        let named = connection
            .server_name()
            .and_then(|name| self.certificates.iter().find(|secret| secret.covers(name)));
        TlsSession {
            version: connection.protocol_version(),
            local: named
                .or(self.certificates.first())
                .map(|secret| Arc::clone(&secret.certified)),
            peer: self
                .client_certificate(connection)
                .map(|der| Certificate { der: der.to_vec() }),
        }
    }

    /// The client's certificate after a handshake, only if it is valid.
    fn client_certificate<'c>(
        &self,
        connection: &'c ServerConnection,
    ) -> Option<&'c CertificateDer<'static>> {
        let (leaf, intermediates) = connection.peer_certificates()?.split_first()?;
        let verifier = self.verifier.as_ref()?;
        verifier.was_valid(leaf, intermediates).then_some(leaf)
    }
}

/// Chooses the first certificate that the client can verify and that names its SNI, or else the first that it can verify.
struct Certificates(Vec<Arc<Secret>>);

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let schemes = hello.signature_schemes();
        let secrets = self.0.iter();
        let mut usable =
            secrets.filter(|secret| secret.certified.key.choose_scheme(schemes).is_some());
        let named = hello
            .server_name()
            .and_then(|name| usable.clone().find(|secret| secret.covers(name)));
        let secret = named.or_else(|| usable.next())?;
        Some(Arc::clone(&secret.certified))
    }
}

impl fmt::Debug for Certificates {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let summaries = self.0.iter().map(|secret| &secret.summary);
        formatter.debug_list().entries(summaries).finish()
    }
}
