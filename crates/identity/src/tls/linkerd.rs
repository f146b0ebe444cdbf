// SPDX-License-Identifier: Apache-2.0
//! Linkerd's mutual TLS, in which a peer may have a DNS-form name instead of a SPIFFE ID.
//!
//! The name is mapped to its SPIFFE ID, and all other checks are those of HBONE. A machine may also have a SPIFFE ID that
//! names no service account. Only these configurations accept such peers: HBONE, xDS and the CA require the SPIFFE URI
//! SAN of a service account.

use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::server::danger::ClientCertVerifier;
use rustls::{ClientConfig, CommonState, Error, ServerConfig};
use spiffe::{LinkerdDomain, SpiffeId};

pub use super::optional_client::Presence;
use super::optional_client::{KeyPossession, verify_chain};
use super::{TlsError, build_client_config, build_server_config, identity_in};
use crate::WorkloadCertificate;
use crate::certificate::parse;
use crate::validation::{dns_sans, uri_sans};

/// The ALPN protocol of a connection that starts with Linkerd's transport header.
pub const ALPN_TRANSPORT: &[u8] = b"transport.l5d.io/v1";

/// The server configuration for connections from sidecars. A client certificate is required. Cached per certificate.
pub fn server_config(certificate: &WorkloadCertificate) -> Result<Arc<ServerConfig>, TlsError> {
    let cache = &certificate.linkerd_server_config;
    if let Some(config) = cache.get() {
        return Ok(Arc::clone(config));
    }
    let config = build_server_config(certificate, Some(domain(certificate)?), ALPN_TRANSPORT)?;
    Ok(Arc::clone(cache.get_or_init(|| Arc::new(config))))
}

/// The client configuration for connections to a sidecar with one of the `expected` identities. The server name is
/// sent as SNI: a sidecar terminates TLS only for its own name.
pub fn client_config(
    certificate: &WorkloadCertificate,
    expected: &[SpiffeId],
) -> Result<Arc<ClientConfig>, TlsError> {
    let domain = Some(domain(certificate)?);
    build_client_config(certificate, expected, domain, ALPN_TRANSPORT).map(Arc::new)
}

/// The peer's identity after a completed handshake. The caller checks the ALPN protocol.
pub fn peer(
    connection: &CommonState,
    certificate: &WorkloadCertificate,
) -> Result<SpiffeId, TlsError> {
    let chain = connection.peer_certificates().unwrap_or_default();
    peer_identity(chain, domain(certificate)?).ok_or(TlsError::NoPeerIdentity)
}

/// The identity of a verified chain, if it is a service account in `domain` or a machine's.
pub fn peer_identity(chain: &[CertificateDer<'_>], domain: &LinkerdDomain) -> Option<SpiffeId> {
    let id = identity_in(chain.first()?, Some(domain))?;
    (!id.is_account() || id.trust_domain() == domain.trust_domain().as_str()).then_some(id)
}

/// The name of a verified chain in any form, such as one from SPIRE: its only URI, or without a URI its only DNS name.
pub fn peer_name(chain: &[CertificateDer<'_>]) -> Option<String> {
    let leaf = parse(chain.first()?).ok()?;
    match (
        &Vec::from_iter(uri_sans(&leaf))[..],
        &Vec::from_iter(dns_sans(&leaf))[..],
    ) {
        ([name], _) | ([], [name]) => Some((*name).to_owned()),
        _ => None,
    }
}

/// Accepts a client certificate with one name, under the roots that `roots_pem` returns at the time of the handshake.
pub fn client_auth(
    presence: Presence,
    roots_pem: impl Fn() -> String + Send + Sync + 'static,
) -> Arc<dyn ClientCertVerifier> {
    KeyPossession::checking(
        presence,
        Box::new(move |chain, now| {
            verify_chain(chain, &roots_pem(), None, now)?;
            match peer_name(std::slice::from_ref(chain.leaf)) {
                Some(_) => Ok(()),
                None => Err(Error::General(
                    "the certificate does not have exactly one identity".to_owned(),
                )),
            }
        }),
    )
}

fn domain(certificate: &WorkloadCertificate) -> Result<&LinkerdDomain, TlsError> {
    let linkerd = certificate.linkerd().ok_or_else(|| TlsError::Config {
        identity: certificate.identity().clone(),
        reason: "the certificate has no Linkerd name".to_owned(),
    })?;
    Ok(&linkerd.domain)
}
