// SPDX-License-Identifier: Apache-2.0
//! The TLS listener: a replaceable serving certificate from our own CA, and an accept loop that limits handshakes and
//! connections. At either limit the source IP that has the most loses one, so that unauthenticated clients cannot lock
//! others out.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use ops::handshake_limiter::{HandshakeLimiter, HandshakePermit};
use ops::shutdown::DrainSignal;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;

/// Concurrency limits. See [`HandshakeLimiter`] for what is evicted at the limit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ListenerLimits {
    pub handshakes: usize,
    pub connections: usize,
}

impl Default for ListenerLimits {
    fn default() -> Self {
        Self {
            handshakes: 256,
            connections: 10_000,
        }
    }
}

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Limits what a slow client leaves in its socket, which counts towards the container's memory.
const MAX_UNSENT_BYTES: u32 = 64 * 1024;

/// The current serving certificate, replaceable at any time. Handshakes fail while there is none.
#[derive(Debug)]
pub(crate) struct ServingCertResolver(ArcSwapOption<CertifiedKey>);

impl ServingCertResolver {
    /// Starts without a certificate.
    pub(crate) fn empty() -> Arc<Self> {
        Arc::new(Self(ArcSwapOption::empty()))
    }

    /// Sets or clears the certificate for new handshakes.
    pub(crate) fn replace(&self, certificate: Option<Arc<CertifiedKey>>) {
        self.0.store(certificate);
    }
}

impl ResolvesServerCert for ServingCertResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.0.load_full()
    }
}

/// TLS 1.2 and 1.3, HTTP/2 only. Clients authenticate each request, by token or by their optional certificate.
///
/// # Errors
/// The crypto provider does not support these versions.
pub(crate) fn tls_config(
    resolver: Arc<ServingCertResolver>,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let mut config = ServerConfig::builder_with_provider(identity::tls::public_provider())
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?
        .with_client_cert_verifier(ca::authenticate::optional_client_auth())
        .with_cert_resolver(resolver);
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// Accepts connections and runs their TLS handshakes until the drain. The yielded connections are ready for HTTP/2.
pub(crate) fn incoming(
    listener: TcpListener,
    tls: Arc<ServerConfig>,
    drain: DrainSignal,
    limits: ListenerLimits,
) -> ReceiverStream<io::Result<TlsConnection>> {
    let (sender, ready) = mpsc::channel(16);
    let acceptor = TlsAcceptor::from(tls);
    let connections = HandshakeLimiter::new(limits.connections);
    let handshakes = HandshakeLimiter::new(limits.handshakes);
    ops::task::spawn("TLS listener", async move {
        let on_accept = move |socket: TcpStream, peer: SocketAddr| {
            let (acceptor, sender) = (acceptor.clone(), sender.clone());
            let ip = peer.ip().to_canonical();
            // A dual-stack listener reports IPv4 clients by their mapped address.
            let peer = SocketAddr::new(ip, peer.port());
            let (handshake_permit, permit) = (handshakes.acquire(ip), connections.acquire(ip));
            async move {
                match handshake(socket, peer, &acceptor, handshake_permit, permit).await {
                    // The send fails only if the server has stopped.
                    Ok(connection) => _ = sender.send(Ok(connection)).await,
                    Err(error) => {
                        metrics::counter!(
                            "culvert_xds_handshake_failures_total",
                            "reason" => error.reason()
                        )
                        .increment(1);
                        // Without the port, so that the log throttle treats one peer's messages as repeats.
                        let peer = peer.ip();
                        if error.is_missing_certificate() {
                            tracing::debug!(%peer, %error, "TLS handshake failed");
                        } else {
                            tracing::warn!(%peer, %error, "TLS handshake failed");
                        }
                    }
                }
            }
        };
        let served = ops::serve::serve(
            listener,
            "control plane",
            limits.connections,
            drain,
            on_accept,
        );
        if let Err(error) = served.await {
            tracing::error!(%error, "the control plane's listener failed");
        }
    });
    ReceiverStream::new(ready)
}

/// Why a TLS handshake failed.
#[derive(Debug, thiserror::Error)]
enum HandshakeError {
    #[error(
        "evicted: the handshake limit is reached, and this source IP has the most pending handshakes"
    )]
    Evicted,
    #[error("timed out after {HANDSHAKE_TIMEOUT:?}")]
    Timeout,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl HandshakeError {
    /// The `reason` of the counter.
    fn reason(&self) -> &'static str {
        match self {
            Self::Evicted => "crowded",
            Self::Timeout => "timeout",
            Self::Io(_) if self.is_missing_certificate() => "no_certificate",
            Self::Io(_) => "handshake",
        }
    }

    /// Expected from each starting Linkerd sidecar, which connects before it is certified and then retries.
    fn is_missing_certificate(&self) -> bool {
        let Self::Io(error) = self else {
            return false;
        };
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
        cause == Some(&rustls::Error::NoCertificatesPresented)
    }
}

/// Runs the TLS handshake, unless it times out or is evicted.
async fn handshake(
    socket: TcpStream,
    peer: SocketAddr,
    acceptor: &TlsAcceptor,
    handshake_permit: HandshakePermit,
    permit: HandshakePermit,
) -> Result<TlsConnection, HandshakeError> {
    socket.set_nodelay(true)?;
    // Sandboxed kernels may lack the option.
    let _ = socket2::SockRef::from(&socket).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
    let accepted = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(socket));
    let stream = tokio::select! {
        accepted = accepted => accepted.map_err(|_| HandshakeError::Timeout)??,
        () = handshake_permit.evicted() => return Err(HandshakeError::Evicted),
    };
    Ok(TlsConnection {
        stream: Box::new(stream),
        peer: PeerAddr(peer),
        evicted: Box::pin(permit.evicted()),
        _permit: permit,
    })
}

/// A client's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerAddr(pub SocketAddr);

/// The client of a connection.
#[derive(Debug, Clone)]
pub(crate) struct TlsPeer {
    pub address: PeerAddr,
    /// The chain that it presented, which is not verified yet. Empty if it has none.
    pub certificates: Arc<[CertificateDer<'static>]>,
}

/// An established TLS connection. Reads fail once the connection limiter evicts it.
pub(crate) struct TlsConnection {
    stream: Box<TlsStream<TcpStream>>,
    peer: PeerAddr,
    evicted: Pin<Box<dyn Future<Output = ()> + Send>>,
    _permit: HandshakePermit,
}

impl TlsConnection {
    fn eviction_error(&self) -> io::Error {
        metrics::counter!("culvert_xds_connections_displaced_total").increment(1);
        // Without the port, so that the log throttle treats one peer's messages as repeats.
        tracing::warn!(
            peer = %self.peer.0.ip(),
            "evicting a connection: the connection limit is reached, and this source IP has the most"
        );
        io::Error::new(
            io::ErrorKind::ConnectionAborted,
            "evicted at the connection limit",
        )
    }
}

impl Connected for TlsConnection {
    type ConnectInfo = TlsPeer;

    fn connect_info(&self) -> TlsPeer {
        let certificates = self.stream.get_ref().1.peer_certificates();
        TlsPeer {
            address: self.peer,
            certificates: certificates.unwrap_or_default().into(),
        }
    }
}

impl AsyncRead for TlsConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // HTTP/2 always has a read pending, so an eviction is noticed at once.
        if self.evicted.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(self.eviction_error()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for TlsConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::ServerName;
    use rustls::{ClientConfig, RootCertStore};
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpSocket;
    use tokio_rustls::{TlsConnector, client};
    use tokio_stream::StreamExt as _;

    use super::*;

    /// A server config with a certificate for `localhost`, and a client that trusts it.
    fn tls_pair() -> (Arc<ServerConfig>, TlsConnector) {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = rcgen::CertificateParams::new(["localhost".to_owned()])
            .unwrap()
            .self_signed(&key)
            .unwrap();
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let signing = provider
            .key_provider
            .load_private_key(key.serialize_der().try_into().unwrap())
            .unwrap();
        let resolver = ServingCertResolver::empty();
        resolver.replace(Some(Arc::new(CertifiedKey::new(
            vec![certificate.der().clone()],
            signing,
        ))));
        let mut roots = RootCertStore::empty();
        roots.add(certificate.der().clone()).unwrap();
        let mut client = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        client.alpn_protocols = vec![b"h2".to_vec()];
        (
            tls_config(resolver).unwrap(),
            TlsConnector::from(Arc::new(client)),
        )
    }

    async fn connect(
        from: &str,
        to: SocketAddr,
        connector: &TlsConnector,
    ) -> client::TlsStream<TcpStream> {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(from.parse().unwrap()).unwrap();
        let socket = socket.connect(to).await.unwrap();
        let name = ServerName::try_from("localhost").unwrap();
        connector.connect(name, socket).await.unwrap()
    }

    #[tokio::test]
    async fn the_source_ip_with_the_most_connections_is_evicted_at_the_limit() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (server, connector) = tls_pair();
        let (_drain, signal) = ops::shutdown::channel();
        let limits = ListenerLimits {
            handshakes: 8,
            connections: 3,
        };
        let mut incoming = incoming(listener, server, signal, limits);
        let mut clients = Vec::new();
        let mut accepted = Vec::new();
        // The third connection from 127.0.0.2 exceeds the limit.
        for from in ["127.0.0.1:0", "127.0.0.2:0", "127.0.0.2:0", "127.0.0.2:0"] {
            clients.push(connect(from, address, &connector).await);
            accepted.push(incoming.next().await.unwrap().unwrap());
        }
        let mut byte = [0];
        let error = accepted[1].read(&mut byte).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
        for kept in [0, 2, 3] {
            let quiet =
                tokio::time::timeout(Duration::from_millis(50), accepted[kept].read(&mut byte));
            assert!(quiet.await.is_err(), "connection {kept} was closed");
        }
    }
}
