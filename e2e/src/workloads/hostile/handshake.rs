// SPDX-License-Identifier: Apache-2.0
//! Performs one TLS handshake with an HBONE port, without verifying the server certificate.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use identity::tls;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme, SupportedProtocolVersion};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The target and the client certificate.
#[derive(Debug, Clone, clap::Args)]
pub struct ClientArgs {
    /// The pod's address with port 15008
    pub target: SocketAddr,
    /// PEM file with the client's certificate chain and key; omit to present none
    #[arg(long)]
    pub credentials: Option<PathBuf>,
}

#[derive(Debug, Clone, clap::Args)]
pub struct HandshakeArgs {
    #[command(flatten)]
    pub caller: ClientArgs,
    /// TLS version to use: 1.2 or 1.3
    #[arg(long, default_value = "1.3", value_parser = ["1.2", "1.3"])]
    pub tls: String,
    /// ALPN protocol to offer; empty to offer none
    #[arg(long, default_value = "h2")]
    pub protocol: String,
}

/// The result of a handshake.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HandshakeReport {
    /// Whether the server accepted the client and started to send HTTP/2.
    pub admitted: bool,
    /// The TLS alert or local error, if it did not.
    #[serde(rename = "refusal")]
    pub error: Option<String>,
    /// Time from the connect to the result.
    pub took: Duration,
}

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(args: &HandshakeArgs) -> Result<HandshakeReport> {
    let version = match args.tls.as_str() {
        "1.2" => &rustls::version::TLS12,
        _ => &rustls::version::TLS13,
    };
    let config = config(args.caller.credentials.as_deref(), version, &args.protocol)?;
    let started = Instant::now();
    let attempt = tokio::time::timeout(HANDSHAKE_TIMEOUT, probe(&args.caller, config)).await;
    let error = match attempt {
        Ok(Ok(())) => None,
        Ok(Err(cause)) => Some(cause.to_string()),
        Err(_) => Some(format!("no response within {HANDSHAKE_TIMEOUT:?}")),
    };
    Ok(HandshakeReport {
        admitted: error.is_none(),
        error,
        took: started.elapsed(),
    })
}

/// In TLS 1.3 the server verifies the client after the client has finished, so only its first frame proves acceptance.
async fn probe(client: &ClientArgs, config: Arc<ClientConfig>) -> io::Result<()> {
    let mut stream = connect_tls(client, config).await?;
    let mut first = [0; 1];
    match stream.read(&mut first).await? {
        0 => Err(io::Error::other(
            "the server closed the connection without sending data",
        )),
        _ => Ok(()),
    }
}

async fn connect_tls(
    client: &ClientArgs,
    config: Arc<ClientConfig>,
) -> io::Result<TlsStream<TcpStream>> {
    let socket = match client.target {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // Buffer all responses to a flood: data still queued at the server is lost when it resets the connection.
    socket.set_recv_buffer_size(4 << 20)?;
    let stream = socket.connect(client.target).await?;
    TlsConnector::from(config)
        .connect(tls::server_name(), stream)
        .await
}

/// Opens a TLS connection as a mesh client would, without sending any HTTP/2 frame.
pub(super) async fn tunnel(client: &ClientArgs) -> Result<TlsStream<TcpStream>> {
    let config = config(client.credentials.as_deref(), &rustls::version::TLS13, "h2")?;
    let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, connect_tls(client, config)).await;
    result
        .context("TLS handshake timed out")?
        .with_context(|| format!("handshake with {}", client.target))
}

fn config(
    credentials: Option<&Path>,
    version: &'static SupportedProtocolVersion,
    protocol: &str,
) -> Result<Arc<ClientConfig>> {
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_protocol_versions(&[version])
        .context("unsupported TLS version")?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyServer));
    let mut config = match credentials {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let text =
                std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
            let chain = CertificateDer::pem_slice_iter(&text)
                .collect::<Result<Vec<_>, _>>()
                .context("--credentials: the chain")?;
            let key = PrivateKeyDer::from_pem_slice(&text).context("--credentials: the key")?;
            builder
                .with_client_auth_cert(chain, key)
                .context("--credentials")?
        }
    };
    if !protocol.is_empty() {
        config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
    }
    config.enable_sni = false;
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Accepts any server certificate: only the server's checks are under test.
#[derive(Debug)]
struct AcceptAnyServer;

impl ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}
