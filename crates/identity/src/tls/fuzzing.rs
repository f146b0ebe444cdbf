// SPDX-License-Identifier: Apache-2.0
//! Fuzzing entry points: the client and server certificate verifiers, and the CA response parser.
//!
//! Only the fuzz targets call this.

use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;

use super::{ChainVerifier, ClientVerifier, ServerVerifier, peer_identity, server_name};
use crate::WorkloadCertificate;

/// Both verifiers of one workload.
pub struct Verifiers {
    client: ClientVerifier,
    server: ServerVerifier,
}

impl Verifiers {
    /// The verifiers that the workload with this certificate would use.
    pub fn new(certificate: &WorkloadCertificate) -> Self {
        Self {
            client: ClientVerifier {
                chain: ChainVerifier::new(certificate),
                linkerd: None,
                identity: certificate.identity().clone(),
            },
            server: ServerVerifier {
                chain: ChainVerifier::new(certificate),
                linkerd: None,
                expected: [certificate.identity().clone()].into(),
            },
        }
    }

    /// Runs both verifiers on a chain. Panics if one accepts a peer without the expected identity.
    pub fn verify(&self, chain: &[CertificateDer<'_>], now: UnixTime) {
        let Some((leaf, intermediates)) = chain.split_first() else {
            return;
        };
        let identity = peer_identity(chain);
        let client = self.client.verify_client_cert(leaf, intermediates, now);
        if client.is_ok() {
            let identity = identity
                .as_ref()
                .expect("an accepted client has an identity");
            assert_eq!(identity.trust_domain(), self.client.identity.trust_domain());
        }
        let server = self
            .server
            .verify_server_cert(leaf, intermediates, &server_name(), &[], now);
        if server.is_ok() {
            assert_eq!(identity.as_ref(), Some(&self.server.expected[0]));
        }
    }
}

/// Parses a CA response to a CSR made with `key`, and checks that the result round-trips.
pub fn parse_ca_response(chain: &[String], key: &str) {
    if let Ok(certificate) = WorkloadCertificate::from_pem(None, chain, key) {
        let reencoded = [certificate.chain_pem(), certificate.roots_pem()];
        WorkloadCertificate::from_pem(Some(certificate.identity()), &reencoded, key)
            .expect("a parsed certificate round-trips");
        let _ = (certificate.chain(), certificate.root_chain());
        let _ = certificate.refresh_after(certificate.not_before(), 1.0);
    }
}
