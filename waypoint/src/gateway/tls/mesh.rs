// SPDX-License-Identifier: Apache-2.0
//! `ISTIO_MUTUAL`: TLS with the gateway's own workload certificate, for clients with a certificate of the mesh.

use std::sync::Arc;

use identity::tls::{peer_identity, register_peer};
use identity::validation::has_uri_san;
use identity::{PeerRole, PeerValidity, WorkloadCertificate};
use proto::waypoint::ServerTls;
use proto::waypoint::listener::Kind;
use rustls::{ServerConfig, ServerConnection};
use spiffe::SpiffeId;
use tokio_rustls::TlsAcceptor;

/// Istio's sidecars offer only the names with its prefix. The HTTP version is detected from the first bytes.
const HTTP_PROTOCOLS: [&[u8]; 5] = [b"h2", b"http/1.1", b"istio-h2", b"istio-http/1.1", b"istio"];

pub(in crate::gateway) struct MeshTermination {
    kind: Kind,
    /// If not empty, a client must have one of these identities.
    identities: Vec<String>,
}

/// A client that has proved its identity.
pub(in crate::gateway) struct MeshClient {
    pub(in crate::gateway) identity: SpiffeId,
    pub(in crate::gateway) validity: PeerValidity,
}

impl MeshTermination {
    pub(super) fn new(kind: Kind, settings: &ServerTls) -> Self {
        let validation = settings.client_validation.as_ref();
        Self {
            kind,
            identities: validation
                .map_or_else(Vec::new, |validation| validation.subject_alt_names.clone()),
        }
    }

    /// The certificate and the roots rotate, so each handshake takes the current ones.
    pub(in crate::gateway) fn acceptor(
        &self,
        own: &WorkloadCertificate,
    ) -> Result<TlsAcceptor, identity::tls::TlsError> {
        let mut config = ServerConfig::clone(&*identity::tls::server_config(own)?);
        config.alpn_protocols = match self.kind {
            Kind::Https => HTTP_PROTOCOLS.map(Vec::from).into(),
            _ => Vec::new(),
        };
        Ok(TlsAcceptor::from(Arc::new(config)))
    }

    /// The client of a completed handshake. `None` if the listener does not accept its identity.
    pub(in crate::gateway) fn client(
        &self,
        connection: &ServerConnection,
        own: &WorkloadCertificate,
    ) -> Option<MeshClient> {
        let chain = connection.peer_certificates()?;
        let leaf = chain.first()?;
        if !self.identities.is_empty()
            && !self
                .identities
                .iter()
                .any(|identity| has_uri_san(leaf, identity))
        {
            return None;
        }
        Some(MeshClient {
            identity: peer_identity(chain)?,
            validity: register_peer(connection, own, PeerRole::Client),
        })
    }
}
