// SPDX-License-Identifier: Apache-2.0
//! Trusted roots and TLS settings. The client offers the provider's default cipher suites, not those of the mesh.

use std::io;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use http::Uri;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, WebPkiSupportedAlgorithms, aws_lc_rs};
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    WantsVerifier,
};
use tokio_rustls::TlsConnector;

use crate::exchange::Stream;
use crate::url::bare_host;

static SYSTEM_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let native = rustls_native_certs::load_native_certs();
    for error in &native.errors {
        tracing::warn!(%error, "failed to load some of the system's CA certificates");
    }

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(native.certs);
    if roots.is_empty() {
        roots.add_parsable_certificates(webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter().cloned());
    }
    Arc::new(roots)
});

/// Why a file of CA certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RootsError {
    /// It cannot be read, or is not PEM.
    #[error(transparent)]
    Read(#[from] pem::Error),
    /// One of its certificates is invalid.
    #[error(transparent)]
    Certificate(#[from] Error),
    /// It has no PEM section with a certificate.
    #[error("the file contains no certificate")]
    Empty,
}

/// The system's CAs, or the bundled Mozilla roots in an image that has none. They are loaded on first use.
pub fn system_roots() -> Arc<RootCertStore> {
    Arc::clone(&SYSTEM_ROOTS)
}

/// [`system_roots`] and the CAs in a PEM file.
///
/// # Errors
/// If any part of the file is unusable.
pub fn system_roots_with(file: &Path) -> Result<Arc<RootCertStore>, RootsError> {
    let mut roots = RootCertStore::clone(&SYSTEM_ROOTS);
    for certificate in CertificateDer::pem_file_iter(file)? {
        roots.add(certificate?)?;
    }

    if roots.len() == SYSTEM_ROOTS.len() {
        return Err(RootsError::Empty);
    }
    Ok(Arc::new(roots))
}

/// Runs the handshake with the host of `url`.
pub(crate) async fn connect(
    config: ClientConfig,
    url: &Uri,
    stream: Box<dyn Stream>,
) -> io::Result<Box<dyn Stream>> {
    let name = ServerName::try_from(bare_host(url).to_owned()).map_err(io::Error::other)?;
    let handshake = TlsConnector::from(Arc::new(config)).connect(name, stream);
    Ok(Box::new(Box::pin(handshake).await?))
}

pub(crate) fn verifying(roots: Option<Arc<RootCertStore>>) -> ClientConfig {
    let roots = roots.unwrap_or_else(system_roots);
    builder()
        .with_root_certificates(roots)
        .with_no_client_auth()
}

pub(crate) fn insecure() -> ClientConfig {
    let verifier = AnyCertificate(aws_lc_rs::default_provider().signature_verification_algorithms);
    builder()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth()
}

fn builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("the default provider supports the default versions")
}

#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificate {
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
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
