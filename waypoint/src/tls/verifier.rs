// SPDX-License-Identifier: Apache-2.0
//! Whether a server is one of those that a rule names, which need not be the one that it was asked by.
//! A server may present one of the configured CA certificates as its own, as OpenSSL allows for self-signed ones.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use super::Name;

#[derive(Debug)]
pub(super) struct NamedVerifier {
    roots: Arc<RootCertStore>,
    /// The configured CA certificates.
    given: Vec<CertificateDer<'static>>,
    names: Arc<[Name]>,
    provider: Arc<CryptoProvider>,
    signatures: Arc<WebPkiServerVerifier>,
}

impl NamedVerifier {
    /// Of certificates for any of these names; without any, for the name that the server is asked by.
    ///
    /// # Errors
    /// The roots can't be used.
    pub(super) fn new(
        roots: Arc<RootCertStore>,
        given: Vec<CertificateDer<'static>>,
        names: Arc<[Name]>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, String> {
        let signatures =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        Ok(Self {
            signatures: signatures.build().map_err(|error| error.to_string())?,
            roots,
            given,
            names,
            provider,
        })
    }
}

impl ServerCertVerifier for NamedVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        asked: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let verified = verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            intermediates,
            now,
            self.provider.signature_verification_algorithms.all,
        );
        match verified {
            // webpki checks the validity period before it refuses a CA certificate. rustls has no variant for this error.
            Err(Error::InvalidCertificate(CertificateError::Other(why)))
                if why.to_string() == "CaUsedAsEndEntity"
                    && self.given.iter().any(|given| given == end_entity) => {}
            other => other?,
        }
        if self.names.is_empty() {
            return verify_server_name(&parsed, asked).map(|()| ServerCertVerified::assertion());
        }
        let id = identity::tls::peer_identity(std::slice::from_ref(end_entity));
        let is_its = |name: &Name| match name {
            Name::Dns(name) => verify_server_name(&parsed, name).is_ok(),
            Name::Id(name) => id.as_ref() == Some(name),
            Name::Uri(name) => identity::tls::is_named_by_uri(end_entity, name),
        };
        match self.names.iter().any(is_its) {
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
        self.signatures
            .verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures
            .verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.supported_verify_schemes()
    }
}
