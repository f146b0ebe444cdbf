// SPDX-License-Identifier: Apache-2.0
//! Client certificate validation: the chain, the subject alt names, and what the mode makes of a failure.

use std::sync::Arc;

use proto::waypoint::ClientValidation;
use proto::waypoint::client_validation::Mode;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::client::verify_server_name;
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use x509_parser::x509::X509Version;

use crate::gateway::refusal::Version1Certificate;
use crate::gateway::secret::parse_certificates;

#[derive(Debug)]
pub(super) struct ClientVerifier {
    /// Verifies chains. After an error in the CA certificates, no chain is valid.
    chains: Result<Arc<dyn ClientCertVerifier>, String>,
    mode: Mode,
    names: Vec<String>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    pub(super) fn new(validation: &ClientValidation, provider: &Arc<CryptoProvider>) -> Self {
        Self {
            chains: chain_verifier(&validation.authorities, provider)
                .map_err(|error| format!("CA certificates for clients: {error}")),
            // An unknown mode reads as `Required`.
            mode: validation.mode(),
            names: validation.subject_alt_names.clone(),
            algorithms: provider.signature_verification_algorithms,
        }
    }

    pub(super) fn problem(&self) -> Option<&str> {
        self.chains.as_ref().err().map(String::as_str)
    }

    /// Whether the chain of a completed handshake is valid.
    pub(super) fn was_valid(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> bool {
        self.mode != Mode::InsecureFallback
            || self.validate(leaf, intermediates, UnixTime::now()).is_ok()
    }

    fn validate(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let chains = self.chains.as_ref();
        let chains = chains.map_err(|_| CertificateError::UnknownIssuer)?;
        chains.verify_client_cert(leaf, intermediates, now)?;
        if self.names.is_empty() {
            return Ok(());
        }
        let parsed = ParsedCertificate::try_from(leaf)?;
        let matches = |name: &String| match ServerName::try_from(name.as_str()) {
            Ok(name) => verify_server_name(&parsed, &name).is_ok(),
            Err(_) => identity::tls::matches_uri_san(leaf, name),
        };
        match self.names.iter().any(matches) {
            true => Ok(()),
            false => Err(CertificateError::NotValidForName.into()),
        }
    }
}

fn chain_verifier(
    pem: &str,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let mut roots = RootCertStore::empty();
    for certificate in parse_certificates(pem)? {
        roots.add(certificate).map_err(|error| error.to_string())?;
    }
    WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(provider))
        .build()
        .map_err(|error| error.to_string())
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.mode == Mode::Required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        let chains = self.chains.as_ref();
        chains.map_or(&[], |chains| chains.root_hint_subjects())
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        // In every mode: webpki cannot even check the handshake's signature with such a certificate.
        let parsed = x509_parser::parse_x509_certificate(leaf);
        if parsed.is_ok_and(|(_, leaf)| leaf.version() == X509Version::V1) {
            return Err(CertificateError::Other(OtherError(Arc::new(Version1Certificate))).into());
        }
        if self.mode != Mode::InsecureFallback {
            self.validate(leaf, intermediates, now)?;
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
