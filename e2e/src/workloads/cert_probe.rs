// SPDX-License-Identifier: Apache-2.0
//! Certificate probes: request a certificate from the control plane, or inspect the one that a pod presents on its
//! HBONE port.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use identity::{
    CaClient as _, ControlPlane, ControlPlaneConfig, CsrRequest, IstioCa, RootSource, TokenSource,
    WorkloadCertificate, tls,
};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use serde::{Deserialize, Serialize};
use spiffe::SpiffeId;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use crate::topology::{CLUSTER_ID, CONTROL_PLANE_NAME, CONTROL_PLANE_PORT};

/// Options of `e2e certificate`, which requests a certificate as a node proxy does.
#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "Example (the proxy of node-a requests a certificate for a service account that runs on node-a):\n  e2e exec node-a -- e2e certificate --token STATE/node-a/volumes/istio-system_ztunnel-a/tokens/istio-token \\\n      --roots STATE/istiod/root-cert.pem spiffe://cluster.local/ns/shop/sa/client"
)]
pub struct CertificateArgs {
    /// The identity to request a certificate for
    pub identity: SpiffeId,
    /// File with the caller's token
    #[arg(long)]
    pub token: Option<PathBuf>,
    /// File with the roots that verify the control plane
    #[arg(long)]
    pub roots: PathBuf,
    /// The CA, if it is not the control plane
    #[arg(long, value_name = "HOST:PORT")]
    pub ca: Option<String>,
}

/// Options of `e2e peer`, which connects to a pod's HBONE port.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "Run it in a node's namespace; traffic is not captured there.")]
pub struct PeerArgs {
    /// The pod's address with port 15008
    pub target: SocketAddr,
    /// Dial as this workload; it must run on the node whose token is given
    #[arg(long = "as", value_name = "SPIFFE_ID")]
    pub identity: SpiffeId,
    /// File with the node proxy's token
    #[arg(long)]
    pub token: PathBuf,
    /// File with the roots that verify the control plane
    #[arg(long)]
    pub roots: PathBuf,
    /// Present no client certificate
    #[arg(long)]
    pub anonymous: bool,
}

/// A description of the certificate received, or the error.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct CertReport {
    /// Why no certificate was received.
    pub error: Option<String>,
    /// The certificate's SPIFFE ID.
    pub identity: Option<String>,
    /// All subject alternative names.
    pub names: Vec<String>,
    /// Whether it is a CA certificate.
    #[serde(rename = "signs")]
    pub is_ca: bool,
    /// The length of the chain, without the root.
    pub chain: usize,
    pub seconds_left: Option<i64>,
    pub tls: Option<String>,
    pub key_exchange: Option<String>,
    pub protocol: Option<String>,
}

impl CertReport {
    fn failed(error: impl Into<String>) -> Self {
        Self {
            error: Some(error.into()),
            ..Self::default()
        }
    }
}

const PROBE_TIMEOUT: Duration = Duration::from_secs(60);

/// Requests a certificate. A rejection is returned in the report, not as an error.
pub async fn request(request: &CertificateArgs) -> Result<CertReport> {
    let token = request
        .token
        .clone()
        .map_or(TokenSource::None, TokenSource::File);
    match sign(&request.identity, token, &request.roots, request.ca.clone()).await {
        Ok((chain, _key)) => {
            let mut report = describe_leaf(&chain)?;
            report.chain = chain.len().saturating_sub(1);
            Ok(report)
        }
        Err(error) => Ok(CertReport::failed(format!("{error:#}"))),
    }
}

/// Connects to an HBONE port. A rejection is returned in the report, not as an error.
pub async fn dial(peer: &PeerArgs) -> Result<CertReport> {
    let (chain, key) = sign(
        &peer.identity,
        TokenSource::File(peer.token.clone()),
        &peer.roots,
        None,
    )
    .await?;
    let client_cert = WorkloadCertificate::from_pem(Some(&peer.identity), &chain, &key)
        .context("invalid client certificate")?;
    let config = client_config(&client_cert, peer.anonymous)?;
    let attempt = tokio::time::timeout(PROBE_TIMEOUT, handshake(peer.target, config)).await;
    Ok(match attempt {
        Ok(Ok(report)) => report,
        Ok(Err(error)) => CertReport::failed(format!("{error:#}")),
        Err(_) => CertReport::failed(format!("no response within {PROBE_TIMEOUT:?}")),
    })
}

async fn sign(
    identity: &SpiffeId,
    token: TokenSource,
    roots: &std::path::Path,
    ca: Option<String>,
) -> Result<(Vec<String>, String)> {
    let (csr_pem, key) = signing_request(identity)?;
    let control_plane = ControlPlane::new(ControlPlaneConfig {
        address: ca.unwrap_or_else(|| format!("https://{CONTROL_PLANE_NAME}:{CONTROL_PLANE_PORT}")),
        root: RootSource::File(roots.to_owned()),
        token,
        cluster_id: CLUSTER_ID.into(),
        alt_hostname: None,
        headers: Vec::new(),
    })
    .context("invalid control plane address")?;
    let request = CsrRequest {
        csr_pem,
        identity: identity.clone(),
        ttl: Duration::from_secs(3600),
    };
    let ca = IstioCa::new(control_plane);
    let signing = tokio::time::timeout(PROBE_TIMEOUT, ca.sign(request)).await;
    let chain = signing.context("the control plane did not respond")??;
    Ok((chain, key))
}

/// Generates a CSR and its private key, as PEM.
pub(crate) fn signing_request(identity: &SpiffeId) -> Result<(String, String)> {
    signing_request_with(identity, |_| {})
}

/// Like [`signing_request`], with a hook that changes the CSR's parameters.
pub(crate) fn signing_request_with(
    identity: &SpiffeId,
    customize: impl FnOnce(&mut rcgen::CertificateParams),
) -> Result<(String, String)> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .context("cannot generate a key")?;
    let mut parameters = rcgen::CertificateParams::default();
    parameters.distinguished_name = rcgen::DistinguishedName::new();
    let name = identity
        .to_string()
        .try_into()
        .context("the identity is not a valid SAN")?;
    parameters.subject_alt_names = vec![rcgen::SanType::URI(name)];
    customize(&mut parameters);
    let request = parameters
        .serialize_request(&key)
        .context("cannot create the CSR")?;
    let request = request.pem().context("cannot encode the CSR as PEM")?;
    Ok((request, key.serialize_pem()))
}

async fn handshake(target: SocketAddr, config: Arc<ClientConfig>) -> Result<CertReport> {
    let stream = TcpStream::connect(target)
        .await
        .with_context(|| format!("cannot connect to {target}"))?;
    let mut stream = TlsConnector::from(config)
        .connect(tls::server_name(), stream)
        .await
        .context("handshake")?;
    // In TLS 1.3 the server verifies the client after the client's handshake completes. Its first frame shows that it
    // accepted the client.
    let mut first = [0; 1];
    let count = stream
        .read(&mut first)
        .await
        .context("the server rejected this client")?;
    anyhow::ensure!(count == 1, "the server closed the connection");
    let (_, session) = stream.get_ref();
    let certificates = session
        .peer_certificates()
        .context("the server presented no certificate")?;
    let mut report = describe(
        certificates
            .first()
            .context("the server presented no certificate")?,
    )?;
    report.chain = certificates.len();
    report.tls = session
        .protocol_version()
        .map(|version| format!("{version:?}"));
    report.key_exchange = session
        .negotiated_key_exchange_group()
        .map(|group| format!("{:?}", group.name()));
    report.protocol = session
        .alpn_protocol()
        .map(|name| String::from_utf8_lossy(name).into_owned());
    Ok(report)
}

fn client_config(client_cert: &WorkloadCertificate, anonymous: bool) -> Result<Arc<ClientConfig>> {
    let verifier = AnyIdentityVerifier::new(client_cert.roots().clone())?;
    let builder = ClientConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .context("TLS 1.3")?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = if anonymous {
        builder.with_no_client_auth()
    } else {
        let resolver = rustls::sign::SingleCertAndKey::from(client_cert.certified_key().clone());
        builder.with_client_cert_resolver(Arc::new(resolver))
    };
    config.alpn_protocols = vec![tls::ALPN_H2.to_vec()];
    config.enable_sni = false;
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Accepts any certificate that chains to the mesh's roots, because the probe only reports the identity.
#[derive(Debug)]
struct AnyIdentityVerifier {
    roots: Arc<RootCertStore>,
    signatures: Arc<WebPkiServerVerifier>,
}

impl AnyIdentityVerifier {
    fn new(roots: Arc<RootCertStore>) -> Result<Self> {
        let signatures =
            WebPkiServerVerifier::builder_with_provider(roots.clone(), tls::provider()).build();
        Ok(Self {
            roots,
            signatures: signatures.context("invalid mesh roots")?,
        })
    }
}

impl ServerCertVerifier for AnyIdentityVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let leaf = rustls::server::ParsedCertificate::try_from(end_entity)?;
        let algorithms = tls::provider().signature_verification_algorithms.all;
        rustls::client::verify_server_cert_signed_by_trust_anchor(
            &leaf,
            &self.roots,
            intermediates,
            now,
            algorithms,
        )?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General(
            "TLS 1.2 is not supported in the mesh".into(),
        ))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signatures
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.supported_verify_schemes()
    }
}

/// Describes the first certificate of a PEM chain.
pub(crate) fn describe_leaf(chain: &[String]) -> Result<CertReport> {
    let leaf = chain
        .first()
        .context("the control plane returned no certificate")?;
    let (_, block) =
        x509_parser::pem::parse_x509_pem(leaf.as_bytes()).context("the certificate is not PEM")?;
    describe(&block.contents)
}

fn describe(der: &[u8]) -> Result<CertReport> {
    let (_, certificate) =
        X509Certificate::from_der(der).context("cannot parse the certificate")?;
    let sans = certificate
        .subject_alternative_name()
        .context("cannot parse the certificate's SANs")?;
    let names: Vec<String> = sans
        .iter()
        .flat_map(|extension| &extension.value.general_names)
        .map(|name| match name {
            GeneralName::URI(uri) => (*uri).to_owned(),
            other => other.to_string(),
        })
        .collect();
    let now = time::OffsetDateTime::now_utc().unix_timestamp();
    Ok(CertReport {
        identity: names
            .iter()
            .find(|name| name.parse::<SpiffeId>().is_ok())
            .cloned(),
        names,
        is_ca: certificate.is_ca(),
        seconds_left: Some(certificate.validity().not_after.timestamp() - now),
        ..CertReport::default()
    })
}
