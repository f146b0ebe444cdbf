// SPDX-License-Identifier: Apache-2.0
//! Opens a connection to a pod with a Linkerd sidecar.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hbone::OpenError;
use identity::{CertificateSource, PeerRole, WorkloadCertificate, tls};
use mesh::workload::Linkerd;
use rustls::pki_types::ServerName;
use spiffe::SpiffeId;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::header::{Header, SessionProtocol};
use crate::stream::Stream;

/// What a client is going to send. A sidecar applies its port's policy only to a header that names the right protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Payload {
    Http(SessionProtocol),
    Opaque,
    /// It is detected from the first data.
    Unknown,
}

/// A connection that is about to be opened. It is prepared before the TCP connect, so that the sidecar does not wait for our
/// certificate.
pub struct Client<'a> {
    certificate: Arc<WorkloadCertificate>,
    sidecar: &'a Linkerd,
    destination: SocketAddr,
    server_name: ServerName<'static>,
    expected: SpiffeId,
    handshake_timeout: Duration,
}

impl<'a> Client<'a> {
    /// Prepares a connection from the identity `source` to the application at `destination`.
    ///
    /// # Errors
    /// `source` has no certificate with a Linkerd name, or the sidecar's identity cannot be verified.
    pub async fn new(
        (source, certificates): (&SpiffeId, &dyn CertificateSource),
        (sidecar, destination): (&'a Linkerd, SocketAddr),
        config: &hbone::Config,
    ) -> Result<Self, OpenError> {
        let no_certificate = |reason: String| OpenError::Certificate {
            identity: source.clone(),
            reason: reason.into(),
        };
        let after = config.certificate_timeout;
        let certificate = timeout(after, certificates.certificate(source))
            .await
            .map_err(|_| OpenError::CertificateTimeout {
                identity: source.clone(),
                after,
            })?
            .map_err(|error| no_certificate(error.to_string()))?;
        let Some(own) = certificate.linkerd() else {
            return Err(no_certificate("its certificate has no Linkerd name".into()));
        };
        let expected = match &sidecar.uri_identity {
            Some(uri) => SpiffeId::parse_any(uri).ok(),
            None => own.domain.id(&sidecar.server_name),
        };
        let server_name = ServerName::try_from(sidecar.server_name.clone()).ok();
        let Some((expected, server_name)) = expected.zip(server_name) else {
            let name = sidecar
                .uri_identity
                .as_ref()
                .unwrap_or(&sidecar.server_name);
            return Err(OpenError::PeerIdentity {
                address: destination,
                expected: Arc::default(),
                reason: format!("its identity {name:?} is neither a SPIFFE ID nor a service account of this mesh")
                    .into(),
            });
        };
        Ok(Self {
            certificate,
            sidecar,
            destination,
            server_name,
            expected,
            handshake_timeout: config.handshake_timeout,
        })
    }

    /// The address to connect to.
    pub fn address(&self) -> SocketAddr {
        SocketAddr::new(
            self.destination.ip(),
            self.sidecar.tls_port(self.destination.port()),
        )
    }

    /// Performs the handshake over a socket that is connected to [`Self::address`]. A refusal by the sidecar shows only on a
    /// later read.
    ///
    /// # Errors
    /// The handshake fails or times out, or the server has another identity.
    pub async fn connect(
        self,
        socket: TcpStream,
        payload: Payload,
    ) -> Result<Box<Stream>, OpenError> {
        let (address, after) = (self.address(), self.handshake_timeout);
        let expected: Arc<[SpiffeId]> = [self.expected.clone()].into();
        let connected = timeout(after, self.handshake(socket, payload)).await;
        let connected = connected.map_err(|_| OpenError::HandshakeTimeout { address, after })?;
        connected.map_err(|error| match tls::identity_error(&error) {
            Some(rejection) => OpenError::PeerIdentity {
                address,
                expected,
                reason: rejection.to_string().into(),
            },
            None => OpenError::Handshake {
                address,
                source: Arc::new(error),
            },
        })
    }

    async fn handshake(self, socket: TcpStream, payload: Payload) -> io::Result<Box<Stream>> {
        socket.set_nodelay(true)?;
        let config = tls::linkerd::client_config(&self.certificate, &[self.expected]);
        let connector = TlsConnector::from(config.map_err(io::Error::other)?);
        let connection = connector.connect(self.server_name, socket).await?;
        let session = connection.get_ref().1;
        let port = self.destination.port();
        let has_header = !self.sidecar.admin_ports.contains(&port);
        if has_header {
            crate::server::check_alpn(session)?;
        }
        let validity = tls::register_peer(session, &self.certificate, PeerRole::Server);
        let mut stream = Stream::new(connection.into(), validity);
        if !has_header {
            return Ok(stream);
        }

        let mut header = Header::for_port(port);
        match payload {
            _ if self.sidecar.is_opaque(port) => {}
            Payload::Opaque => {}
            Payload::Http(protocol) => header.protocol = Some(protocol),
            Payload::Unknown => {
                stream.detect_protocol(port);
                return Ok(stream);
            }
        }
        stream.write_all(&header.encode()).await?;
        stream.flush().await?;
        Ok(stream)
    }
}
