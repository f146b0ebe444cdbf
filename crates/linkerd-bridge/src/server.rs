// SPDX-License-Identifier: Apache-2.0
//! Accepts a connection from a Linkerd sidecar.

use std::io;
use std::time::Duration;

use hbone::ServeError;
use identity::{PeerRole, WorkloadCertificate, tls};
use spiffe::SpiffeId;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsAcceptor;

use crate::header::{Header, HeaderError};
use crate::stream::Stream;

/// An authenticated connection whose header has been read.
pub struct Accepted {
    /// The client's Linkerd name, as a SPIFFE ID.
    pub peer: SpiffeId,
    pub server_name: Option<String>,
    pub header: Header,
    pub stream: Box<Stream>,
}

/// Why a connection was not accepted.
#[derive(Debug, thiserror::Error)]
pub enum AcceptError {
    #[error("{0}")]
    Tls(#[from] ServeError),
    #[error("invalid transport header from {peer}: {error}")]
    Header { peer: SpiffeId, error: HeaderError },
}

/// Performs the handshake and reads the header, both within `limit`.
///
/// # Errors
/// The client has no valid certificate, does not negotiate the transport header, or sends no valid one.
pub async fn accept(
    socket: TcpStream,
    certificate: &WorkloadCertificate,
    limit: Duration,
) -> Result<Accepted, AcceptError> {
    let deadline = Instant::now() + limit;
    let config = tls::linkerd::server_config(certificate)
        .map_err(|error| ServeError::Certificate(error.to_string().into()))?;
    // If this fails, so does the handshake.
    let _ = socket.set_nodelay(true);
    let connection = timeout_at(deadline, TlsAcceptor::from(config).accept(socket))
        .await
        .map_err(|_| ServeError::HandshakeTimeout(limit))?
        .map_err(ServeError::Handshake)?;
    let session = connection.get_ref().1;
    check_alpn(session).map_err(ServeError::Handshake)?;
    let peer = tls::linkerd::peer(session, certificate).map_err(|_| ServeError::PeerIdentity)?;
    let validity = tls::register_peer(session, certificate, PeerRole::Client);
    let server_name = session.server_name().map(str::to_owned);
    let mut stream = Stream::new(connection.into(), validity);
    let header = timeout_at(deadline, Header::read(&mut stream)).await;
    match header.unwrap_or_else(|elapsed| Err(io::Error::from(elapsed).into())) {
        Ok(header) => Ok(Accepted {
            peer,
            server_name,
            header,
            stream,
        }),
        Err(error) => Err(AcceptError::Header { peer, error }),
    }
}

/// rustls completes a handshake in which one side names no protocol.
pub(crate) fn check_alpn(session: &rustls::CommonState) -> io::Result<()> {
    match session.alpn_protocol() {
        Some(tls::linkerd::ALPN_TRANSPORT) => Ok(()),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            rustls::Error::NoApplicationProtocol,
        )),
    }
}
