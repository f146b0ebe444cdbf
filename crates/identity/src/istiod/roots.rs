// SPDX-License-Identifier: Apache-2.0
//! Verification of the control plane's server certificate.
//!
//! Each connection gets its own verifier, with freshly read roots.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{DigitallySignedStruct, Error as RustlsError, RootCertStore, SignatureScheme};

use super::ControlPlaneError;
use crate::validation::path::{self, PeerChain, VerifyOptions};
use crate::{PeerRole, tls};

/// Locations of the system root bundle in common Linux distributions.
const SYSTEM_BUNDLES: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Where the roots that verify the control plane come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RootSource {
    /// A PEM file, read at each connection.
    File(PathBuf),
    /// PEM text.
    Inline(String),
    /// The system root bundle.
    System,
}

/// Parses `CA_ROOT_CA` or `XDS_ROOT_CA`: `SYSTEM`, PEM text, or else a path. The file need not exist yet, since mounted
/// files can appear after startup.
impl From<String> for RootSource {
    fn from(value: String) -> Self {
        if value == "SYSTEM" {
            Self::System
        } else if value.contains("-----BEGIN") {
            Self::Inline(value)
        } else {
            Self::File(value.into())
        }
    }
}

/// Checks the server by its DNS name (or address), or by the alternative name.
#[derive(Debug)]
pub(super) struct HostVerifier {
    roots: RootCertStore,
    alt_name: Option<ServerName<'static>>,
    provider: Arc<CryptoProvider>,
}

impl HostVerifier {
    /// Reads the roots.
    pub(super) fn new(
        root: &RootSource,
        alt_name: Option<ServerName<'static>>,
    ) -> Result<Self, ControlPlaneError> {
        Ok(Self {
            roots: read_roots(root)?,
            alt_name,
            provider: tls::provider(),
        })
    }
}

impl ServerCertVerifier for HostVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, RustlsError> {
        let chain = PeerChain {
            leaf: end_entity,
            intermediates,
        };
        let options = VerifyOptions {
            roots: &self.roots,
            role: PeerRole::Server,
            algorithms: self.provider.signature_verification_algorithms.all,
            crls: None,
        };
        path::verify(chain, &options, now)?;

        let certificate = ParsedCertificate::try_from(end_entity)?;
        verify_server_name(&certificate, server_name).or_else(|error| match &self.alt_name {
            Some(alt_name) => verify_server_name(&certificate, alt_name),
            None => Err(error),
        })?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        Err(RustlsError::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

fn read_roots(source: &RootSource) -> Result<RootCertStore, ControlPlaneError> {
    let (from, pem) = match source {
        RootSource::Inline(pem) => ("configuration".to_owned(), Ok(pem.clone())),
        RootSource::File(path) => (path.display().to_string(), std::fs::read_to_string(path)),
        RootSource::System => SYSTEM_BUNDLES
            .iter()
            .map(|path| ((*path).to_owned(), std::fs::read_to_string(path)))
            .find(|(_, pem)| pem.is_ok())
            .ok_or_else(|| ControlPlaneError::Roots {
                from: "the system".into(),
                reason: format!("none of {} can be read", SYSTEM_BUNDLES.join(", ")),
            })?,
    };
    let invalid = |reason: String| ControlPlaneError::Roots {
        from: from.clone(),
        reason,
    };
    let pem = pem.map_err(|error| invalid(error.to_string()))?;
    let mut roots = RootCertStore::empty();
    let blocks = pem::parse_many(&pem).map_err(|error| invalid(format!("not PEM: {error}")))?;
    let certificates = blocks
        .into_iter()
        .filter(|block| block.tag() == "CERTIFICATE");
    roots.add_parsable_certificates(
        certificates.map(|block| CertificateDer::from(block.into_contents())),
    );
    if roots.is_empty() {
        return Err(invalid("holds no usable certificate".into()));
    }
    Ok(roots)
}
