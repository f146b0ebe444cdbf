// SPDX-License-Identifier: Apache-2.0
//! Making a tunnel: dial, TLS to an expected identity, HTTP/2 by either engine, and one task that drives it.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::client::Connection;
use identity::{BoxFuture, CertificateSource, PeerRole, Standing, WorkloadCertificate, tls};
use spiffe::SpiffeId;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;

use super::{Heard, Opener, Proven, Release, TLS_BUFFER, Tunnel};
use crate::config::{self, Config, Engine};
use crate::engine::handshake as own_handshake;
use crate::engine::session::Role;
use crate::engine::tunnel::{Driver, Farewell, Next};
use crate::error::{OpenError, TunnelError, TunnelFault};
use crate::io::TunnelIo;
use crate::keepalive::Keepalive;
use crate::pool::PoolKey;

/// How long the far end of a carrier may take to close its side, once this one has said that nothing more comes.
const FAREWELL: Duration = Duration::from_secs(30);

/// A new tunnel and the task that must run for it to work.
pub(crate) struct Connected {
    pub(crate) tunnel: Arc<Tunnel>,
    pub(crate) driver: BoxFuture<'static, Result<(), TunnelError>>,
}

/// Makes a tunnel for a key: certificate, TCP, TLS, HTTP/2, each with its time-out.
pub(crate) async fn connect(
    key: &PoolKey,
    dialling: impl Future<Output = io::Result<TcpStream>>,
    certificates: &dyn CertificateSource,
    config: &Config,
) -> Result<Connected, OpenError> {
    let certificate = fetch(&key.source, certificates, config).await?;
    let tls = tls::client_config(&certificate, &key.destination).map_err(|error| match error {
        tls::TlsError::NobodyExpected => OpenError::PeerIdentity {
            address: key.address,
            expected: Arc::clone(&key.destination),
            reason: error.to_string().into(),
        },
        _ => OpenError::Certificate {
            identity: key.source.clone(),
            reason: error.to_string().into(),
        },
    })?;
    let socket = timeout(config.connect_timeout, dialling)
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
    timeout(
        config.handshake_timeout,
        handshake(socket, tls, &certificate, Farewell::Close, config),
    )
    .await
    .map_err(|_| OpenError::HandshakeTimeout {
        address: key.address,
        after: config.handshake_timeout,
    })?
    .map_err(|error| handshake_error(key, error))
}

pub(crate) async fn fetch(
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
    match tls::peer_refusal(&error) {
        Some(refusal) => OpenError::PeerIdentity {
            address: key.address,
            expected: Arc::clone(&key.destination),
            reason: refusal.to_string().into(),
        },
        None => OpenError::Handshake {
            address: key.address,
            source: Arc::new(error),
        },
    }
}

/// TLS and HTTP/2 over any byte stream.
pub(crate) async fn handshake<T>(
    io: T,
    tls: Arc<ClientConfig>,
    certificate: &WorkloadCertificate,
    farewell: Farewell,
    config: &Config,
) -> io::Result<Connected>
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    match config.engine {
        Engine::Own => own(io, &tls, certificate, farewell, config).await,
        Engine::Library => library(io, tls, certificate, farewell, config).await,
    }
}

async fn own<T>(
    io: T,
    tls: &ClientConfig,
    certificate: &WorkloadCertificate,
    farewell: Farewell,
    config: &Config,
) -> io::Result<Connected>
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let secured = own_handshake::connect(io, tls, certificate).await?;
    let proven = Proven {
        peer: secured.peer.clone(),
        valid_until: secured.valid_until(),
    };
    let (mut driver, link) = Driver::new(Role::Client, secured, farewell, config);
    let heard = Heard::Own(link.clone());
    let tunnel = Tunnel::new(proven, heard, Opener::Own(link), config);
    let mut release = Release::new(config.pool_unused_release);
    let released = Arc::clone(&tunnel);
    let driver = poll_fn(move |cx| {
        if release.poll_due(cx, &released).is_ready() {
            released.retire();
        }
        loop {
            match ready!(driver.poll_next(cx)) {
                // A server opens no streams.
                Next::Stream(..) => {}
                Next::Ended(result) => return Poll::Ready(result),
            }
        }
    });
    Ok(Connected {
        tunnel,
        driver: Box::pin(driver),
    })
}

async fn library<T>(
    io: T,
    tls: Arc<ClientConfig>,
    certificate: &WorkloadCertificate,
    farewell: Farewell,
    config: &Config,
) -> io::Result<Connected>
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let tls = TlsConnector::from(tls);
    let mut secured = tls.connect(tls::server_name(), io).await?;
    let (_, session) = secured.get_mut();
    session.set_buffer_limit(Some(TLS_BUFFER));
    let peer = Peer {
        identity: tls::authenticated_peer(session).map_err(io::Error::other)?,
        standing: tls::standing(session, certificate, PeerRole::Server),
    };
    open(secured, peer, farewell, config).await
}

/// Who is at the other end.
pub(crate) struct Peer {
    pub(crate) identity: SpiffeId,
    pub(crate) standing: Standing,
}

/// HTTP/2 by the library, over any byte stream.
pub(crate) async fn open<T>(
    secured: T,
    peer: Peer,
    farewell: Farewell,
    config: &Config,
) -> io::Result<Connected>
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut io = TunnelIo::new(secured);
    let (send, mut connection) = builder(config)
        .handshake::<_, Bytes>(io.clone())
        .await
        .map_err(|error| TunnelError::from(error).into_io())?;
    let pulse = io.pulse();
    let keepalive = Keepalive::new(connection.ping_pong(), pulse.clone(), config);
    let Peer { identity, standing } = peer;
    let heard = Heard::Library(pulse);
    let proven = Proven {
        peer: identity,
        valid_until: standing.valid_until(),
    };
    let tunnel = Tunnel::new(proven, heard, Opener::Library(send), config);
    let release = Release::new(config.pool_unused_release);
    let driven = Arc::clone(&tunnel);
    let driver = async move {
        drive(connection, io.clone(), keepalive, release, standing, driven).await?;
        if farewell == Farewell::Listen {
            // A carrier that is dropped before both its directions have ended is reset, and that could overtake what
            // the gateway has not passed on yet.
            let _given_up = timeout(FAREWELL, until_end(&mut io)).await;
        }
        Ok(())
    };
    Ok(Connected {
        tunnel,
        driver: Box::pin(driver),
    })
}

async fn until_end<T: AsyncRead + Unpin>(io: &mut T) {
    let mut ignored = [0; 512];
    while matches!(io.read(&mut ignored).await, Ok(1..)) {}
}

fn builder(config: &Config) -> h2::client::Builder {
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(config.stream_window)
        .initial_connection_window_size(config.connection_window_for(config.pool_max_streams))
        .max_frame_size(config.max_frame)
        .max_header_list_size(config::CLIENT_HEADER_LIST)
        .max_send_buffer_size(config.send_buffer)
        .initial_max_send_streams(config.pool_max_streams as usize)
        .max_concurrent_reset_streams(config::MAX_REMEMBERED_RESETS)
        .max_local_error_reset_streams(Some(config::MAX_ERROR_RESETS))
        .data_frame_budget(config::DATA_FRAME_BUDGET)
        .enable_push(false);
    builder
}

/// Runs a tunnel until it ends. Its streams and its users only talk to the library; this task alone does I/O.
async fn drive<T>(
    mut connection: Connection<TunnelIo<T>, Bytes>,
    io: TunnelIo<T>,
    mut keepalive: Keepalive,
    mut release: Release,
    mut standing: Standing,
    tunnel: Arc<Tunnel>,
) -> Result<(), TunnelError>
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    io.gather();
    let mut aborted = pin!(tunnel.abort.notified());
    poll_fn(|cx| {
        if aborted.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(TunnelError::new(
                TunnelFault::Aborted,
                "the pool was aborted",
            )));
        }
        if let Poll::Ready(reason) = standing.poll_withdrawn(cx) {
            tunnel.fate.withdraw(Arc::clone(&reason));
            return Poll::Ready(Err(TunnelError::new(TunnelFault::Withdrawn, reason)));
        }
        if let Poll::Ready(error) = keepalive.poll(cx) {
            return Poll::Ready(Err(error));
        }
        if release.poll_due(cx, &tunnel).is_ready() || keepalive.is_suspect() {
            tunnel.retire();
        }
        let ended = Pin::new(&mut connection).poll(cx);
        if io.poll_drain(cx)?.is_ready() {
            tunnel.fate.report_flushed(cx);
        }
        ready!(ended)?;
        Poll::Ready(Ok(()))
    })
    .await
}
