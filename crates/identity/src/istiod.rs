// SPDX-License-Identifier: Apache-2.0
//! An authenticated gRPC channel to the control plane.
//!
//! Every request includes the service account token. The kubelet rotates the token and root files, so neither is
//! cached: the token is read for each request, the roots for each connection.

mod authentication;
pub use authentication::{Authentication, Secret, TokenSource};

mod roots;
pub use roots::RootSource;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};

use self::roots::HostVerifier;
use crate::tls::{self, ALPN_H2};
use crate::{BoxFuture, CertificateDirectory};

/// The request header in which a machine outside the cluster names its WorkloadEntry.
pub const WORKLOAD_ENTRY_HEADER: &str = "culvert-workload-entry";

/// Opens a TCP connection to a host and port.
pub trait TcpConnector: Send + Sync {
    fn connect<'a>(&'a self, host: &'a str, port: u16)
    -> BoxFuture<'a, std::io::Result<TcpStream>>;
}

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(10);
const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(300);
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(75);
const TCP_KEEPALIVE_PROBES: u32 = 9;
/// The HTTP/2 maximum, so that h2 does not treat many small frames as a flood. The stream window bounds memory.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
const STREAM_WINDOW: u32 = 4 << 20;

/// Why a channel to the control plane could not be created.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ControlPlaneError {
    /// The address is not a valid https address.
    #[error("control plane address {address:?}: {reason}")]
    Address {
        /// As configured.
        address: String,
        reason: String,
    },
    /// An extra header has an invalid name or value.
    #[error("control plane header {name:?}: {reason}")]
    Header {
        /// As configured.
        name: String,
        reason: String,
    },
    /// The roots cannot be read.
    #[error("roots of the control plane from {from}: {reason}")]
    Roots {
        /// The file path, or a description of the source.
        from: String,
        reason: String,
    },
    /// The server is unreachable or not trusted.
    #[error("connect to control plane {address}: {reason}")]
    Connect {
        /// As configured.
        address: String,
        reason: String,
    },
}

/// Address and credentials of a control plane.
#[derive(Debug, Clone)]
pub struct ControlPlaneConfig {
    /// `https://host:port`, or `host:port`.
    pub address: String,
    /// The roots that verify the server's certificate.
    pub root: RootSource,
    /// The token that authenticates requests.
    pub token: TokenSource,
    /// Sent as `clusterid`, which names the cluster that can validate the token.
    pub cluster_id: String,
    /// An alternative name to accept in the server's certificate.
    pub alt_hostname: Option<String>,
    /// Extra headers for each request.
    pub headers: Vec<(String, String)>,
}

/// A channel whose requests are authenticated.
pub type AuthenticatedChannel = InterceptedService<Channel, Authentication>;

/// Opens channels to a control plane. Clones share their state.
#[derive(Clone)]
pub struct ControlPlane {
    dialer: Arc<Dialer>,
    authentication: Authentication,
}

impl ControlPlane {
    /// Checks the configuration; nothing is read or connected yet.
    pub fn new(config: ControlPlaneConfig) -> Result<Self, ControlPlaneError> {
        let authentication = Authentication::new(&config)?;
        let dialer = Arc::new(Dialer::new(config)?);
        Ok(Self {
            dialer,
            authentication,
        })
    }

    /// Opens connections with `connector` instead of the system's resolver and a plain socket.
    #[must_use]
    pub fn with_connector(mut self, connector: Arc<dyn TcpConnector>) -> Self {
        Arc::make_mut(&mut self.dialer).connector = Some(connector);
        self
    }

    /// Presents the certificate in `directory`, if it has one, on each new connection. The token file becomes optional.
    #[must_use]
    pub fn with_client_certificate(mut self, directory: CertificateDirectory) -> Self {
        Arc::make_mut(&mut self.dialer).client_certificate = Some(directory);
        self.authentication.make_token_optional();
        self
    }

    /// As configured.
    pub(crate) fn address(&self) -> &str {
        &self.dialer.address
    }

    pub(crate) fn has_client_certificate(&self) -> bool {
        self.dialer.client_certificate.is_some()
    }

    /// The current contents of the root file, if one is configured and readable.
    pub(crate) fn root_file(&self) -> Option<Vec<u8>> {
        match &self.dialer.root {
            RootSource::File(path) => std::fs::read(path).ok(),
            RootSource::Inline(_) | RootSource::System => None,
        }
    }

    /// Connects a channel. It reconnects automatically when the connection is lost, rereading the roots each time.
    pub async fn channel(&self) -> Result<AuthenticatedChannel, ControlPlaneError> {
        let dialer = Arc::clone(&self.dialer);
        let connector = tower::service_fn(move |_: Uri| {
            let dialer = Arc::clone(&dialer);
            async move { dialer.connect().await.map(TokioIo::new) }
        });
        let channel = self
            .dialer
            .endpoint()?
            .connect_with_connector(connector)
            .await
            .map_err(|error| self.dialer.connect_error(root_cause(&error)))?;
        let authentication = self.authentication.clone();
        Ok(InterceptedService::new(channel, authentication))
    }
}

impl fmt::Debug for ControlPlane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ControlPlane")
            .field(&self.dialer.address)
            .finish()
    }
}

/// Opens TLS connections to one server.
#[derive(Clone)]
struct Dialer {
    address: String,
    authority: String,
    host: String,
    port: u16,
    server_name: ServerName<'static>,
    alt_name: Option<ServerName<'static>>,
    root: RootSource,
    connector: Option<Arc<dyn TcpConnector>>,
    client_certificate: Option<CertificateDirectory>,
}

impl Dialer {
    fn new(config: ControlPlaneConfig) -> Result<Self, ControlPlaneError> {
        let address = config.address;
        let invalid = |reason: String| ControlPlaneError::Address {
            address: address.clone(),
            reason,
        };
        let uri: Uri = match address.contains("://") {
            true => address.parse(),
            false => format!("https://{address}").parse(),
        }
        .map_err(|error: http::uri::InvalidUri| invalid(error.to_string()))?;
        if uri.scheme_str() != Some("https") {
            return Err(invalid("only https is supported".into()));
        }
        if !matches!(uri.path(), "" | "/") || uri.query().is_some() {
            return Err(invalid("must not have a path".into()));
        }
        let authority = uri
            .authority()
            .ok_or_else(|| invalid("has no host".into()))?;
        let host = authority.host().trim_matches(['[', ']']).to_owned();
        let name = |host: &str| {
            ServerName::try_from(host.to_owned())
                .map_err(|error| invalid(format!("{host:?}: {error}")))
        };
        Ok(Self {
            server_name: name(&host)?,
            alt_name: config.alt_hostname.as_deref().map(name).transpose()?,
            port: authority.port_u16().unwrap_or(443),
            authority: authority.to_string(),
            host,
            root: config.root,
            connector: None,
            client_certificate: None,
            address: address.clone(),
        })
    }

    fn endpoint(&self) -> Result<Endpoint, ControlPlaneError> {
        let invalid = |error: &dyn std::error::Error| ControlPlaneError::Address {
            address: self.address.clone(),
            reason: crate::error_chain(error),
        };
        let origin: Uri = format!("https://{}", self.authority)
            .parse()
            .map_err(|error: http::uri::InvalidUri| invalid(&error))?;
        // Our connector does the TLS; with an https address tonic would try to do it as well.
        let endpoint = Endpoint::from_shared(format!("http://{}", self.authority))
            .map_err(|error| invalid(&error))?
            .origin(origin)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        Ok(endpoint)
    }

    async fn connect(&self) -> Result<TlsStream<TcpStream>, ControlPlaneError> {
        tokio::time::timeout(CONNECT_TIMEOUT, self.handshake())
            .await
            .map_err(|_| self.connect_error(format!("timed out after {CONNECT_TIMEOUT:?}")))?
    }

    async fn handshake(&self) -> Result<TlsStream<TcpStream>, ControlPlaneError> {
        let config = self.tls_config()?;
        let failed = |step: &str, error: std::io::Error| {
            self.connect_error(format!("{step}: {}", crate::error_chain(&error)))
        };
        let tcp = match &self.connector {
            Some(connector) => connector.connect(&self.host, self.port).await,
            None => TcpStream::connect((self.host.as_str(), self.port)).await,
        };
        let tcp = tcp.map_err(|error| failed("TCP", error))?;
        set_socket_options(&tcp).map_err(|error| failed("socket options", error))?;
        let stream = TlsConnector::from(config)
            .connect(self.server_name.clone(), tcp)
            .await
            .map_err(|error| failed("TLS", error))?;
        match stream.get_ref().1.alpn_protocol() {
            Some(ALPN_H2) => Ok(stream),
            _ => Err(self.connect_error("server does not negotiate HTTP/2".into())),
        }
    }

    fn tls_config(&self) -> Result<Arc<ClientConfig>, ControlPlaneError> {
        let verifier = HostVerifier::new(&self.root, self.alt_name.clone())?;
        let mut config = ClientConfig::builder_with_provider(tls::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| self.connect_error(error.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        if let Some(key) = self.client_certificate() {
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
        }
        config.alpn_protocols = vec![ALPN_H2.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }

    /// An unusable certificate is not fatal: a token can still get a new one.
    fn client_certificate(&self) -> Option<CertifiedKey> {
        let loaded = self.client_certificate.as_ref()?.load();
        loaded.unwrap_or_else(|error| {
            tracing::warn!(
                error,
                "the stored certificate is unusable, authenticating by token only"
            );
            None
        })
    }

    fn connect_error(&self, reason: String) -> ControlPlaneError {
        ControlPlaneError::Connect {
            address: self.address.clone(),
            reason,
        }
    }
}

/// The root cause's message: tonic and hyper wrap our error in uninformative ones.
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut last = error;
    while let Some(cause) = last.source() {
        last = cause;
    }
    match last.downcast_ref::<ControlPlaneError>() {
        Some(ControlPlaneError::Connect { reason, .. }) => reason.clone(),
        Some(other) => other.to_string(),
        None => crate::error_chain(error),
    }
}

fn set_socket_options(tcp: &TcpStream) -> std::io::Result<()> {
    tcp.set_nodelay(true)?;
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(TCP_KEEPALIVE_IDLE)
        .with_interval(TCP_KEEPALIVE_INTERVAL)
        .with_retries(TCP_KEEPALIVE_PROBES);
    socket2::SockRef::from(tcp).set_tcp_keepalive(&keepalive)
}
