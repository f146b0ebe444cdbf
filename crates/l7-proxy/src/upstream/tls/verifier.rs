// SPDX-License-Identifier: Apache-2.0
//! Verifies a server certificate against the configured subject alt names, which may differ from the SNI. A server may
//! present one of the configured CA certificates as its own, as OpenSSL allows for self-signed ones, or a CA certificate that one of them has issued.

use std::sync::Arc;

use l7_rules::traffic::tls::SubjectAltName;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{
    WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::legacy_chain::{Chain, Peer, parse};
use crate::revoked::RevokedCertificates;

#[derive(Debug)]
pub(super) struct SanVerifier {
    roots: Arc<RootCertStore>,
    /// The configured CA certificates.
    ca_certs: Vec<CertificateDer<'static>>,
    revoked: RevokedCertificates,
    names: Arc<[SubjectAltName]>,
    provider: Arc<CryptoProvider>,
    signatures: Arc<WebPkiServerVerifier>,
}

impl SanVerifier {
    /// Accepts certificates for any of `names`, or for the SNI if `names` is empty.
    ///
    /// # Errors
    /// The root store is unusable.
    pub(super) fn new(
        roots: Arc<RootCertStore>,
        ca_certs: Vec<CertificateDer<'static>>,
        revoked: RevokedCertificates,
        names: Arc<[SubjectAltName]>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, String> {
        let signatures =
            WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider));
        Ok(Self {
            signatures: signatures.build().map_err(|error| error.to_string())?,
            roots,
            ca_certs,
            revoked,
            names,
            provider,
        })
    }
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
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let verified = verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            intermediates,
            now,
            self.provider.signature_verification_algorithms.all,
        );
        let chain = || {
            Ok::<_, Error>(Chain {
                peer: Peer::Server,
                leaf: parse(end_entity)?,
                intermediates: intermediates.iter().flat_map(parse).collect(),
            })
        };
        match verified {
            // webpki checks the validity period before it rejects a CA certificate. rustls has no variant for this
            // error.
            Err(Error::InvalidCertificate(CertificateError::Other(error)))
                if error.to_string() == "CaUsedAsEndEntity"
                    && self.ca_certs.iter().any(|ca| ca == end_entity) => {}
            Err(error) => {
                let chain = chain()?;
                if !chain.is_legacy() || self.ca_certs.is_empty() {
                    return Err(error);
                }
                let authorities: Vec<_> = self.ca_certs.iter().flat_map(parse).collect();
                chain.verify(
                    &authorities,
                    self.provider.signature_verification_algorithms.all,
                    now,
                )?;
            }
            Ok(()) => {}
        }

        if !self.revoked.is_empty() && self.revoked.revokes(&chain()?, &self.ca_certs) {
            return Err(CertificateError::Revoked.into());
        }

        if self.names.is_empty() {
            return verify_server_name(&parsed, server_name)
                .map(|()| ServerCertVerified::assertion());
        }
        let id = identity::tls::peer_identity(std::slice::from_ref(end_entity));
        let matches = |name: &SubjectAltName| match name {
            SubjectAltName::Dns(name) => verify_server_name(&parsed, name).is_ok(),
            SubjectAltName::Wildcard(name) => identity::tls::has_dns_san(end_entity, name),
            SubjectAltName::Spiffe(name) => id.as_ref() == Some(name),
            SubjectAltName::Uri(name) => identity::tls::matches_uri_san(end_entity, name),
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
