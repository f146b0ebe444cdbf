// SPDX-License-Identifier: Apache-2.0
//! Establishes a tunnel: TCP connect, TLS with peer identity verification, HTTP/2 on either engine, and the driver
//! task.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::client::Connection;
use identity::{BoxFuture, CertificateSource, PeerRole, PeerValidity, WorkloadCertificate, tls};
use spiffe::SpiffeId;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;

use super::TLS_BUFFER_LIMIT;
use crate::config::{self, Config, Engine};
use crate::engine::driver::{CloseMode, Driver, DriverEvent, Transport};
use crate::engine::handshake as native_handshake;
use crate::error::{OpenError, TunnelError, TunnelFault};
use crate::io::TunnelIo;
use crate::keepalive::H2Keepalive;
use crate::role::Role;
use crate::tunnel::{EngineHandle, IdleTimer, PoolKey, StreamOpener, Tunnel};

/// How long to wait for the peer to close an inner tunnel's outer stream after this side has shut down.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// A new tunnel and its driver, which the caller must run.
pub(crate) struct NewTunnel {
    pub(crate) tunnel: Arc<Tunnel>,
    pub(crate) driver: BoxFuture<'static, Result<(), TunnelError>>,
    /// Whether it is the inner tunnel of double HBONE.
    pub(crate) is_inner: bool,
}

/// Establishes a tunnel for `key`. The certificate fetch, TCP connect and handshakes each have a timeout.
pub(crate) async fn connect(
    key: &PoolKey,
    dial: impl Future<Output = io::Result<TcpStream>>,
    certificates: &dyn CertificateSource,
    config: &Config,
) -> Result<NewTunnel, OpenError> {
    let certificate = fetch_certificate(&key.source, certificates, config).await?;
    let tls = tls::client_config(&certificate, &key.destination).map_err(|error| match error {
        tls::TlsError::NoExpectedIdentity => OpenError::PeerIdentity {
            address: key.address,
            expected: Arc::clone(&key.destination),
            reason: error.to_string().into(),
        },
        _ => OpenError::Certificate {
            identity: key.source.clone(),
            reason: error.to_string().into(),
        },
    })?;
    let socket = timeout(config.connect_timeout, dial)
        .await
        .map_err(|_| OpenError::DialTimeout {
            address: key.address,
            after: config.connect_timeout,
        })?
        .map_err(|error| OpenError::Dial {
            address: key.address,
            source: Arc::new(error),
        })?;
    let _ = socket.set_nodelay(true);
    let handshake = handshake(socket, tls, &certificate, CloseMode::Immediate, config);
    timeout(config.handshake_timeout, handshake)
        .await
        .map_err(|_| OpenError::HandshakeTimeout {
            address: key.address,
            after: config.handshake_timeout,
        })?
        .map_err(|error| handshake_error(key, error))
}

pub(crate) async fn fetch_certificate(
    source: &SpiffeId,
    certificates: &dyn CertificateSource,
    config: &Config,
) -> Result<Arc<WorkloadCertificate>, OpenError> {
    timeout(config.certificate_timeout, certificates.certificate(source))
        .await
        .map_err(|_| OpenError::CertificateTimeout {
            identity: source.clone(),
            after: config.certificate_timeout,
        })?
        .map_err(|error| OpenError::Certificate {
            identity: source.clone(),
            reason: error.to_string().into(),
        })
}

fn handshake_error(key: &PoolKey, error: io::Error) -> OpenError {
    match tls::identity_error(&error) {
        Some(rejection) => OpenError::PeerIdentity {
            address: key.address,
            expected: Arc::clone(&key.destination),
            reason: rejection.to_string().into(),
        },
        None => OpenError::Handshake {
            address: key.address,
            source: Arc::new(error),
        },
    }
}

/// Performs the TLS and HTTP/2 handshakes over any byte stream.
pub(crate) async fn handshake<T>(
    io: T,
    tls: Arc<ClientConfig>,
    certificate: &WorkloadCertificate,
    close_mode: CloseMode,
    config: &Config,
) -> io::Result<NewTunnel>
where
    T: Transport + Send + 'static,
{
    match config.engine {
        Engine::Native => {
            let tls_stream = native_handshake::connect(io, &tls, certificate).await?;
            let peer = tls_stream.peer.clone();
            let (driver, _) = Driver::new(Role::Client, tls_stream, close_mode, config);
            Ok(open_native(driver, peer, config))
        }
        Engine::H2 => {
            let tls = TlsConnector::from(tls);
            let mut tls_stream = tls.connect(tls::server_name(), io).await?;
            let (_, session) = tls_stream.get_mut();
            session.set_buffer_limit(Some(TLS_BUFFER_LIMIT));
            let peer = tls::authenticated_peer(session).map_err(io::Error::other)?;
            let validity = tls::register_peer(session, certificate, PeerRole::Server);
            open_h2(tls_stream, peer, validity, close_mode, config).await
        }
    }
}

/// Makes a client tunnel of a native driver.
pub(crate) fn open_native<T>(mut driver: Driver<T>, peer: SpiffeId, config: &Config) -> NewTunnel
where
    T: Transport + Send + 'static,
{
    let (handle, valid_until) = (driver.handle().clone(), driver.valid_until());
    let is_inner = driver.is_inner();
    let engine = EngineHandle::Native(handle.clone());
    let opener = StreamOpener::Native(handle);
    let tunnel = Tunnel::new(peer, valid_until, engine, opener, config);
    let mut idle_timer = IdleTimer::new(config.pool_unused_release);
    let shared = Arc::clone(&tunnel);
    let driver = poll_fn(move |cx| {
        if idle_timer.poll_expired(cx, &shared).is_ready() {
            shared.retire();
        }
        loop {
            match ready!(driver.poll_next(cx)) {
                // A server opens no streams.
                DriverEvent::Stream(..) => {}
                DriverEvent::Settled => driver.suspend(),
                DriverEvent::Ended(result) => return Poll::Ready(result),
            }
        }
    });
    NewTunnel {
        tunnel,
        driver: Box::pin(driver),
        is_inner,
    }
}

/// Performs the HTTP/2 handshake with h2 over any byte stream.
pub(crate) async fn open_h2<T>(
    tls_stream: T,
    peer: SpiffeId,
    validity: PeerValidity,
    close_mode: CloseMode,
    config: &Config,
) -> io::Result<NewTunnel>
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut io = TunnelIo::new(tls_stream);
    let (send, mut connection) = builder(config)
        .handshake::<_, Bytes>(io.clone())
        .await
        .map_err(|error| TunnelError::from(error).into_io())?;
    let reads = io.reads();
    let keepalive = H2Keepalive::new(connection.ping_pong(), reads.clone(), config);
    let (engine, opener) = (EngineHandle::H2(reads), StreamOpener::H2(send));
    let tunnel = Tunnel::new(peer, validity.valid_until(), engine, opener, config);
    let idle = IdleTimer::new(config.pool_unused_release);
    let shared = Arc::clone(&tunnel);
    let driver = async move {
        drive(connection, io.clone(), keepalive, idle, validity, shared).await?;
        if close_mode == CloseMode::WaitForPeer {
            // Dropping the outer stream before both directions have ended resets it, and the reset could overtake data
            // that the gateway has not forwarded yet.
            let _timed_out = timeout(CLOSE_TIMEOUT, read_until_eof(&mut io)).await;
        }
        Ok(())
    };
    Ok(NewTunnel {
        tunnel,
        driver: Box::pin(driver),
        is_inner: close_mode == CloseMode::WaitForPeer,
    })
}

async fn read_until_eof<T: AsyncRead + Unpin>(io: &mut T) {
    let mut ignored = [0; 512];
    while matches!(io.read(&mut ignored).await, Ok(1..)) {}
}

fn builder(config: &Config) -> h2::client::Builder {
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(config.stream_window)
        .initial_connection_window_size(config.connection_window_for(config.pool_max_streams))
        .max_frame_size(config.max_frame)
        .max_header_list_size(config::MAX_RESPONSE_HEADER_LIST)
        .max_send_buffer_size(config.send_buffer)
        .initial_max_send_streams(config.pool_max_streams as usize)
        .max_concurrent_reset_streams(config::MAX_TRACKED_RESETS)
        .max_local_error_reset_streams(Some(config::MAX_ERROR_RESETS))
        .data_frame_budget(config::DATA_FRAME_BUDGET)
        .enable_push(false);
    builder
}

/// Drives an h2 tunnel until it closes. Only this task does I/O; streams just call into h2.
async fn drive<T>(
    mut connection: Connection<TunnelIo<T>, Bytes>,
    io: TunnelIo<T>,
    mut keepalive: H2Keepalive,
    mut idle_timer: IdleTimer,
    mut validity: PeerValidity,
    tunnel: Arc<Tunnel>,
) -> Result<(), TunnelError>
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    io.enable_coalescing();
    let mut aborted = pin!(tunnel.abort.notified());
    poll_fn(|cx| {
        if aborted.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(TunnelError::aborted()));
        }
        if let Poll::Ready(reason) = validity.poll_revoked(cx) {
            tunnel.signals.set_revoked(Arc::clone(&reason));
            return Poll::Ready(Err(TunnelError::new(TunnelFault::Revoked, reason)));
        }
        if let Poll::Ready(error) = keepalive.poll(cx) {
            return Poll::Ready(Err(error));
        }
        if idle_timer.poll_expired(cx, &tunnel).is_ready() || keepalive.is_suspect() {
            tunnel.retire();
        }
        let ended = Pin::new(&mut connection).poll(cx);
        if io.poll_drain(cx)?.is_ready() {
            tunnel.signals.report_flushed(cx);
        }
        ready!(ended)?;
        Poll::Ready(Ok(()))
    })
    .await
}
