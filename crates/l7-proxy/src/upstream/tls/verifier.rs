// SPDX-License-Identifier: Apache-2.0
//! Verifies a backend's certificate against the configured subject alt names, which may differ from the SNI.

use std::sync::Arc;

use identity::PeerRole;
use identity::validation::{ExternalTrust, has_dns_san, has_uri_san, readable_leaf};
use l7_rules::traffic::tls::SubjectAltName;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};

#[derive(Debug)]
pub(super) struct SanVerifier {
    pub(super) trust: ExternalTrust,
    /// A certificate must have one of these, or the SNI if there are none.
    pub(super) names: Arc<[SubjectAltName]>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for SanVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.trust
            .verify(PeerRole::Server, end_entity, intermediates, now)?;

        let readable = readable_leaf(end_entity);
        let parsed = ParsedCertificate::try_from(&readable)?;
        if self.names.is_empty() {
            return verify_server_name(&parsed, server_name)
                .map(|()| ServerCertVerified::assertion());
        }
        let id = identity::tls::peer_identity(std::slice::from_ref(end_entity));
        let matches = |name: &SubjectAltName| match name {
            SubjectAltName::Dns(name) => verify_server_name(&parsed, name).is_ok(),
            SubjectAltName::Wildcard(name) => has_dns_san(end_entity, name),
            SubjectAltName::Spiffe(name) => id.as_ref() == Some(name),
            SubjectAltName::Uri(name) => has_uri_san(end_entity, name),
        };
        match self.names.iter().any(matches) {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(Error::InvalidCertificate(CertificateError::NotValidForName)),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(
            message,
            &readable_leaf(certificate),
            signed,
            &self.algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(
            message,
            &readable_leaf(certificate),
            signed,
            &self.algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Accepts every certificate, for `insecureSkipVerify`.
///
/// It does not check the handshake's signature either. That would prove only that the server has the key of a
/// certificate which anyone can make, and would refuse the X.509 version 1 certificates that such servers often have.
#[derive(Debug)]
pub(super) struct AnyServer(pub(super) WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
