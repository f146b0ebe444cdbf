// SPDX-License-Identifier: Apache-2.0
//! Client certificate validation: the chain, revocation, the subject alt names, and what the mode makes of a failure.

use std::net::IpAddr;
use std::sync::Arc;

use l7_proxy::legacy_chain::{Chain, Peer, has_signed, parse};
use l7_proxy::revoked::RevokedCertificates;
use proto::waypoint::ClientValidation;
use proto::waypoint::client_validation::Mode;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use x509_parser::prelude::{GeneralName, X509Certificate};

use crate::gateway::secret::{covers, parse_certificates};

#[derive(Debug)]
pub(super) struct ClientVerifier {
    /// Verifies chains. After an error in the CA certificates, no chain is valid.
    chains: Result<Arc<dyn ClientCertVerifier>, String>,
    authorities: Vec<CertificateDer<'static>>,
    revoked: RevokedCertificates,
    mode: Mode,
    names: Vec<String>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    pub(super) fn new(validation: &ClientValidation, provider: &Arc<CryptoProvider>) -> Self {
        let pem = match validation.authorities_with_crls.as_str() {
            "" => &validation.authorities,
            pem => pem,
        };
        let chains = chain_verifier(pem, provider)
            .map_err(|error| format!("CA certificates for clients: {error}"));
        let (chains, revoked) = match RevokedCertificates::parse(pem) {
            Ok(revoked) => (chains, revoked),
            Err(error) => (
                Err(format!("revocation lists for clients: {error}")),
                RevokedCertificates::default(),
            ),
        };

        Self {
            chains,
            authorities: parse_certificates(pem).unwrap_or_default(),
            revoked,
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
        let chain = Chain {
            peer: Peer::Client,
            leaf: parse(leaf)?,
            intermediates: intermediates.iter().flat_map(parse).collect(),
        };
        if chain.is_legacy() {
            let authorities: Vec<_> = self.authorities.iter().flat_map(parse).collect();
            chain.verify(&authorities, self.algorithms.all, now)?;
        } else {
            chains.verify_client_cert(leaf, intermediates, now)?;
        }

        if self.revoked.revokes(&chain, &self.authorities) {
            return Err(CertificateError::Revoked.into());
        }

        if self.names.is_empty() || self.names.iter().any(|name| has_name(&chain.leaf, name)) {
            return Ok(());
        }
        Err(CertificateError::NotValidForName.into())
    }
}

/// Whether a subject alt name of any type matches, as in Envoy.
fn has_name(certificate: &X509Certificate<'_>, wanted: &str) -> bool {
    let extension = certificate.subject_alternative_name().ok().flatten();
    let mut names = extension
        .iter()
        .flat_map(|names| &names.value.general_names);
    names.any(|name| match (name, wanted.parse()) {
        (GeneralName::IPAddress(bytes), Ok(IpAddr::V4(ip))) => *bytes == ip.octets(),
        (GeneralName::IPAddress(bytes), Ok(IpAddr::V6(ip))) => *bytes == ip.octets(),
        (_, Ok(_)) => false,
        // A name of one type must not pass for another, to which other name constraints apply.
        (GeneralName::URI(uri), _) => wanted.contains(':') && *uri == wanted,
        (GeneralName::RFC822Name(address), _) => wanted.contains('@') && *address == wanted,
        (GeneralName::DNSName(name), _) => {
            !wanted.contains([':', '@'])
                && covers(&name.to_ascii_lowercase(), &wanted.to_ascii_lowercase())
        }
        _ => false,
    })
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
        // rustls's own function reads the whole certificate with webpki.
        let signer = parse(certificate)?;
        let mut offered = self
            .algorithms
            .mapping
            .iter()
            .filter(|(scheme, _)| *scheme == signed.scheme);
        if offered
            .any(|(_, algorithms)| has_signed(&signer, message, signed.signature(), algorithms))
        {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = parse(certificate)?.tbs_certificate.subject_pki.raw.into();
        crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
