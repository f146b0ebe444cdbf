// SPDX-License-Identifier: Apache-2.0
//! Client certificate validation: the chain, revocation, the subject alt names, and what the mode makes of a failure.

use identity::PeerRole;
use identity::validation::{ExternalTrust, has_san, readable_leaf};
use proto::waypoint::ClientValidation;
use proto::waypoint::client_validation::Mode;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

#[derive(Debug)]
pub(super) struct ClientVerifier {
    /// After an error in the CA certificates, no chain is valid.
    trust: Result<ExternalTrust, String>,
    subjects: Vec<DistinguishedName>,
    mode: Mode,
    names: Vec<String>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    pub(super) fn new(validation: &ClientValidation, provider: &CryptoProvider) -> Self {
        let pem = match validation.authorities_with_crls.as_str() {
            "" => &validation.authorities,
            pem => pem,
        };
        let trust = ExternalTrust::from_pem(pem.as_bytes());
        Self {
            subjects: trust.iter().flat_map(ExternalTrust::subjects).collect(),
            trust: trust.map_err(|error| format!("CA certificates for clients: {error}")),
            // An unknown mode reads as `Required`.
            mode: validation.mode(),
            names: validation.subject_alt_names.clone(),
            algorithms: provider.signature_verification_algorithms,
        }
    }

    pub(super) fn problem(&self) -> Option<&str> {
        self.trust.as_ref().err().map(String::as_str)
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
        let trust = self
            .trust
            .as_ref()
            .map_err(|_| CertificateError::UnknownIssuer)?;
        trust.verify(PeerRole::Client, leaf, intermediates, now)?;

        if self.names.is_empty() || self.names.iter().any(|name| has_san(leaf, name)) {
            return Ok(());
        }
        Err(CertificateError::NotValidForName.into())
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.mode == Mode::Required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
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
