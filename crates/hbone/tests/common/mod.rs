// SPDX-License-Identifier: Apache-2.0
//! Test fixture: a tunnel over loopback with real TLS, made of a client pool, a server and an application on either
//! side.
#![allow(
    dead_code,
    unreachable_pub,
    clippy::unwrap_used,
    reason = "each test file uses the part that it needs"
)]

pub mod backpressure;

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use hbone::wire::{Authority, Baggage, ConnectRequest, MalformedRequest};
use hbone::{
    BoxFuture, Config, Dial, Handler, Incoming, Meter, OpenError, Pool, PoolKey, RelayOutcome,
    ServeError, Server, StopToken, Stream, TunnelInfo,
};
use http::StatusCode;
use identity::testing::TestCa;
use identity::{FixedCertificates, WorkloadCertificate};
use spiffe::SpiffeId;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

/// Only guards against a hang.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);

/// Used for every tunnel timeout that is not under test, so that none fires before [`soon`] does.
const LONG_TIMEOUT: Duration = Duration::from_secs(600);

/// The configuration under test. The module that includes this file selects the engine.
pub fn config() -> Config {
    Config {
        engine: super::ENGINE,
        certificate_timeout: LONG_TIMEOUT,
        connect_timeout: LONG_TIMEOUT,
        handshake_timeout: LONG_TIMEOUT,
        response_timeout: LONG_TIMEOUT,
        ping_timeout: LONG_TIMEOUT,
        ..Config::default()
    }
}

pub fn id(account: &str) -> SpiffeId {
    format!("spiffe://cluster.local/ns/test/sa/{account}")
        .parse()
        .unwrap()
}

/// Awaits `future`, and fails the test after [`HANG_TIMEOUT`].
pub async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(HANG_TIMEOUT, future)
        .await
        .expect("the test hangs")
}

/// Polls until `condition` is true.
pub async fn until(mut condition: impl FnMut() -> bool) {
    soon(async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

/// Moves the runtime's clock forward and lets the tasks whose timers expired run.
pub async fn advance(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
    tokio::time::sleep(Duration::from_millis(1)).await;
}

pub async fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// An address that refuses connections while nothing listens on it. The socket keeps other tests from getting its port.
pub fn reserve_port() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

/// Two connected sockets.
pub async fn tcp_pair() -> (TcpStream, TcpStream) {
    let (listener, address) = listen().await;
    let (near, far) = tokio::join!(TcpStream::connect(address), listener.accept());
    (near.unwrap(), far.unwrap().0)
}

/// Dials loopback and counts how often.
#[derive(Default)]
pub struct LoopbackDialer {
    pub dials: AtomicUsize,
    /// Overrides the address that the pool dials.
    pub redirect_to: std::sync::Mutex<Option<SocketAddr>>,
}

impl LoopbackDialer {
    pub fn count(&self) -> usize {
        self.dials.load(Ordering::SeqCst)
    }
}

impl Dial for LoopbackDialer {
    fn dial(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<TcpStream>> {
        self.dials.fetch_add(1, Ordering::SeqCst);
        let to = self.redirect_to.lock().unwrap().unwrap_or(to);
        Box::pin(TcpStream::connect(to))
    }
}

/// Relays each stream to the address in its `:authority`. Special host names select other behaviours.
pub struct ForwardHandler {
    pub outcomes: mpsc::UnboundedSender<RelayOutcome>,
    pub requests: mpsc::UnboundedSender<ConnectRequest>,
    pub malformed: mpsc::UnboundedSender<(SpiffeId, String)>,
    pub stop: StopToken,
    pub meter: Arc<Meter>,
}

impl Handler for ForwardHandler {
    async fn connect(self: Arc<Self>, incoming: Incoming) {
        let _ = self.requests.send(incoming.request.clone());
        match incoming.request.authority.clone() {
            Authority::Addr(address) => match TcpStream::connect(address).await {
                Ok(socket) => {
                    let baggage = Baggage {
                        service: Some("destination".into()),
                        ..Baggage::default()
                    };
                    let Ok(stream) = incoming.accept(Some(&baggage)) else {
                        return;
                    };
                    let outcome = stream.relay(socket, &self.meter, &self.stop).await;
                    let _ = self.outcomes.send(outcome);
                }
                Err(_) => incoming.reject(StatusCode::SERVICE_UNAVAILABLE),
            },
            Authority::Host(host, code) => match host.as_str() {
                "reject" => incoming.reject(StatusCode::from_u16(code).unwrap()),
                "drop" => drop(incoming),
                "panic" => panic!("a handler that panics (part of a test)"),
                "hang" => {
                    let mut incoming = incoming;
                    incoming.cancelled().await;
                }
                _ => incoming.reject(StatusCode::BAD_REQUEST),
            },
        }
    }

    fn malformed(&self, peer: &SpiffeId, error: MalformedRequest) {
        let _ = self.malformed.send((peer.clone(), error.to_string()));
    }
}

/// A mesh of two workloads on one thread.
pub struct Mesh {
    pub config: Config,
    pub ca: TestCa,
    pub pool: Pool,
    pub dial: LoopbackDialer,
    pub key: PoolKey,
    pub server: ServerSide,
    /// Shared by all client-side relays.
    pub meter: Arc<Meter>,
}

/// The server end of the tunnel.
pub struct ServerSide {
    pub address: SocketAddr,
    pub drain: watch::Sender<bool>,
    pub stop: StopToken,
    /// Shared by all server-side relays.
    pub meter: Arc<Meter>,
    pub outcomes: mpsc::UnboundedReceiver<RelayOutcome>,
    pub requests: mpsc::UnboundedReceiver<ConnectRequest>,
    /// The peer and error of each malformed request.
    pub malformed: mpsc::UnboundedReceiver<(SpiffeId, String)>,
    pub ended: mpsc::UnboundedReceiver<Result<(), ServeError>>,
    /// After it is aborted, the address refuses connections.
    pub accept_task: JoinHandle<()>,
    _reserved: TcpSocket,
}

impl Mesh {
    pub async fn new() -> Self {
        Self::with(config()).await
    }

    pub async fn with(config: Config) -> Self {
        Self::with_configs(config.clone(), config).await
    }

    pub async fn with_configs(client: Config, server: Config) -> Self {
        let ca = TestCa::new("root");
        let side = ServerSide::start(server, ca.issue(&id("server"))).await;
        let certificates: FixedCertificates = [ca.issue(&id("client"))].into_iter().collect();
        Self {
            config: client.clone(),
            pool: Pool::new(client, Arc::new(certificates)),
            dial: LoopbackDialer::default(),
            key: key(side.address),
            server: side,
            meter: Arc::default(),
            ca,
        }
    }

    pub async fn open(
        &self,
        authority: impl Into<Target>,
    ) -> Result<(Stream, TunnelInfo), OpenError> {
        let request = ConnectRequest::new(authority.into().0);
        self.pool.open(&self.key, &self.dial, request).await
    }

    /// Connects an application to `to` through the mesh. Returns its socket and the client-side relay task.
    pub async fn connect(&self, to: SocketAddr) -> (TcpStream, JoinHandle<RelayOutcome>) {
        self.connect_with(to, StopToken::new()).await
    }

    pub async fn connect_with(
        &self,
        to: SocketAddr,
        stop: StopToken,
    ) -> (TcpStream, JoinHandle<RelayOutcome>) {
        let (stream, _) = soon(self.open(to)).await.unwrap();
        let (application, captured) = tcp_pair().await;
        let meter = Arc::clone(&self.meter);
        let relay = tokio::spawn(async move { stream.relay(captured, &meter, &stop).await });
        (application, relay)
    }
}

pub fn key(address: SocketAddr) -> PoolKey {
    PoolKey {
        source: id("client"),
        destination: Arc::new([id("server")]),
        address,
        source_ip: address.ip(),
    }
}

pub struct Target(Authority);

impl From<SocketAddr> for Target {
    fn from(address: SocketAddr) -> Self {
        Self(address.into())
    }
}

impl From<&str> for Target {
    fn from(text: &str) -> Self {
        Self(text.parse().unwrap())
    }
}

impl ServerSide {
    pub async fn start(config: Config, certificate: Arc<WorkloadCertificate>) -> Self {
        let (reserved, address) = reserve_port();
        let listener = TcpListener::bind(address).await.unwrap();
        let (drain, draining) = watch::channel(false);
        let (outcomes_tx, outcomes) = mpsc::unbounded_channel();
        let (requests_tx, requests) = mpsc::unbounded_channel();
        let (malformed_tx, malformed) = mpsc::unbounded_channel();
        let (ended_tx, ended) = mpsc::unbounded_channel();
        let stop = StopToken::new();
        let meter = Arc::new(Meter::new());
        let handler = Arc::new(ForwardHandler {
            outcomes: outcomes_tx,
            requests: requests_tx,
            malformed: malformed_tx,
            stop: stop.clone(),
            meter: Arc::clone(&meter),
        });
        let server = Server::new(config);
        let accept_task = tokio::spawn(async move {
            // Dropped with this task, and the connections with it.
            let mut connections = tokio::task::JoinSet::new();
            loop {
                let (socket, _) = listener.accept().await.unwrap();
                let (server, certificate) = (server.clone(), Arc::clone(&certificate));
                let (handler, draining) = (Arc::clone(&handler), draining.clone());
                let ended = ended_tx.clone();
                connections.spawn(async move {
                    let result = server.serve(socket, certificate, handler, draining).await;
                    let _ = ended.send(result);
                });
            }
        });
        Self {
            address,
            drain,
            stop,
            meter,
            outcomes,
            requests,
            malformed,
            ended,
            accept_task,
            _reserved: reserved,
        }
    }
}

/// A raw h2 peer that the test controls directly.
pub mod raw {
    use bytes::Bytes;
    use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

    use super::*;

    pub type ServerConnection = h2::server::Connection<server::TlsStream<TcpStream>, Bytes>;

    /// Accepts one tunnel.
    pub async fn accept(
        listener: &TcpListener,
        certificate: &WorkloadCertificate,
        builder: &h2::server::Builder,
    ) -> ServerConnection {
        let (socket, _) = listener.accept().await.unwrap();
        let config = identity::tls::server_config(certificate).unwrap();
        let tls = TlsAcceptor::from(config).accept(socket).await.unwrap();
        builder.handshake(tls).await.unwrap()
    }

    /// Opens a tunnel and drives it in a spawned task.
    pub async fn connect(
        to: SocketAddr,
        certificate: &WorkloadCertificate,
        builder: &h2::client::Builder,
    ) -> h2::client::SendRequest<Bytes> {
        let tls = tls(to, certificate).await;
        let (send, connection) = builder.handshake(tls).await.unwrap();
        tokio::spawn(connection);
        send
    }

    pub async fn tls(
        to: SocketAddr,
        certificate: &WorkloadCertificate,
    ) -> client::TlsStream<TcpStream> {
        let config = identity::tls::client_config(certificate, &[id("server")]).unwrap();
        let socket = TcpStream::connect(to).await.unwrap();
        TlsConnector::from(config)
            .connect(identity::tls::server_name(), socket)
            .await
            .unwrap()
    }

    pub fn request(authority: &str) -> http::Request<()> {
        http::Request::connect(authority).body(()).unwrap()
    }
}

/// Starts an echo server that closes each connection when its client does.
pub async fn echo() -> SocketAddr {
    let (listener, address) = listen().await;
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (mut read, mut write) = socket.split();
                let _ = tokio::io::copy(&mut read, &mut write).await;
            });
        }
    });
    address
}

/// Pseudo-random bytes, so that loss or reordering is detected. At most 25 MiB.
pub fn pattern(seed: u8, length: usize) -> Vec<u8> {
    // Generated once: in a debug build, generating the bytes costs more than tunnelling them.
    static BYTES: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let (mut state, mut bytes) = (1_u64, Vec::new());
        while bytes.len() < 26 << 20 {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            bytes.extend_from_slice(&state.to_le_bytes());
        }
        bytes
    });
    BYTES[usize::from(seed) * 4099..][..length].to_vec()
}

/// Writes `length` bytes to an echo server and asserts that they come back unchanged.
pub async fn assert_echo(connection: impl AsyncRead + AsyncWrite, length: usize) {
    let (mut read, mut write) = tokio::io::split(connection);
    let (sent, mut received) = (pattern(length as u8, length), vec![0; length]);
    soon(async { tokio::try_join!(write.write_all(&sent), read.read_exact(&mut received)) })
        .await
        .unwrap();
    assert!(sent == received, "{length} bytes came back changed");
}

/// hyper as the peer, over an established TLS connection.
pub mod by_hyper {
    use hyper::{client, server, upgrade};
    use hyper_util::rt::{TokioExecutor, TokioIo};

    use super::*;

    /// Opens a tunnel and a stream in it.
    pub async fn open(
        tls: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        to: SocketAddr,
    ) -> TokioIo<upgrade::Upgraded> {
        let handshake = client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(tls));
        let (mut send, connection) = soon(handshake).await.unwrap();
        tokio::spawn(connection);
        let request = raw::request(&to.to_string()).map(|()| String::new());
        let response = soon(send.send_request(request)).await.unwrap();
        assert_eq!(response.status(), StatusCode::OK);
        TokioIo::new(upgrade::on(response).await.unwrap())
    }

    /// Serves a tunnel in which every stream is an echo.
    pub async fn echo(tls: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let service =
            hyper::service::service_fn(|request: http::Request<hyper::body::Incoming>| async {
                tokio::spawn(async {
                    let stream = TokioIo::new(upgrade::on(request).await.unwrap());
                    let (mut read, mut write) = tokio::io::split(stream);
                    tokio::io::copy(&mut read, &mut write).await?;
                    write.shutdown().await
                });
                io::Result::Ok(http::Response::new(String::new()))
            });
        let server = server::conn::http2::Builder::new(TokioExecutor::new());
        let _ended = server.serve_connection(TokioIo::new(tls), service).await;
    }
}

/// The server responds without reading the whole request, then closes. The client must get the response, then a reset.
pub async fn response_precedes_reset(mut client: TcpStream, mut server: TcpStream) {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let response = pattern(5, 20_000);
    let serve = async {
        server.read_u8().await.unwrap();
        server.write_all(&response).await.unwrap();
        until(|| capture::socket::unsent(&server).unwrap() == 0).await;
        server.set_zero_linger().unwrap();
        drop(server);
    };
    let upload = async {
        let block = vec![0; 1 << 16];
        loop {
            if let Err(error) = client.write_all(&block).await {
                break error;
            }
        }
    };
    let ((), error) = soon(async { tokio::join!(serve, upload) }).await;
    // EPIPE would mean that a FIN came first.
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    let mut received = Vec::new();
    soon(client.read_to_end(&mut received)).await.unwrap();
    assert!(received == response, "{} bytes", received.len());
}
