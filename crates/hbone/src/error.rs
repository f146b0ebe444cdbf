// SPDX-License-Identifier: Apache-2.0
//! Tunnel errors. Each variant is named for the party or step at fault.
//!
//! Client errors are `Clone`, because several connections may wait for one tunnel and share its failure.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use spiffe::SpiffeId;
use tokio_rustls::rustls::{self, AlertDescription, CertificateError};

/// Why [`Pool::open`](crate::Pool::open) failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum OpenError {
    /// The source has no usable certificate.
    #[error("no certificate for {identity}: {reason}")]
    Certificate {
        identity: SpiffeId,
        reason: Arc<str>,
    },
    /// The certificate of the source did not arrive in time.
    #[error("no certificate for {identity} within {after:?}")]
    CertificateTimeout { identity: SpiffeId, after: Duration },
    /// The TCP connection was refused, or the peer is unreachable.
    #[error("connect to {address}: {source}")]
    Dial {
        address: SocketAddr,
        source: Arc<io::Error>,
    },
    /// The TCP connect timed out, often because a NetworkPolicy blocks port 15008.
    #[error(
        "connect to {address}: no response within {after:?} (is port 15008 allowed by network policies?)"
    )]
    DialTimeout {
        address: SocketAddr,
        after: Duration,
    },
    /// TLS or HTTP/2 could not be set up.
    #[error("handshake with {address}: {source}{}", root_hint(source))]
    Handshake {
        address: SocketAddr,
        source: Arc<io::Error>,
    },
    /// The handshake timed out.
    #[error("handshake with {address}: timed out after {after:?}")]
    HandshakeTimeout {
        address: SocketAddr,
        after: Duration,
    },
    /// The peer's identity is not one of the expected identities.
    #[error("peer {address} is not one of {expected:?}: {reason}")]
    PeerIdentity {
        address: SocketAddr,
        expected: Arc<[SpiffeId]>,
        /// The verifier's error.
        reason: Arc<str>,
    },
    /// The tunnel failed, or the peer violated the protocol, before the response arrived.
    #[error("tunnel to {address}: {source}")]
    Tunnel {
        address: SocketAddr,
        source: TunnelError,
    },
    /// The peer did not respond to the CONNECT in time.
    #[error("peer {address} did not respond to CONNECT {authority} within {after:?}")]
    ResponseTimeout {
        address: SocketAddr,
        authority: Arc<str>,
        after: Duration,
    },
    /// The peer responded with a status other than 200.
    #[error("peer {address} refused CONNECT {authority} with status {status}")]
    Rejected {
        address: SocketAddr,
        authority: Arc<str>,
        status: u16,
    },
    /// The request could not be encoded as HTTP.
    #[error("CONNECT {authority} cannot be sent: {reason}")]
    Request {
        authority: Arc<str>,
        /// Which part is at fault.
        reason: Arc<str>,
    },
    /// The gateway was reached, but the inner tunnel to the destination failed (double HBONE).
    #[error("behind gateway {gateway}: {source}")]
    InnerTunnel {
        gateway: SocketAddr,
        source: InnerTunnelError,
    },
    /// The pool is closed because its pod was removed or the process is shutting down.
    #[error("the pool of tunnels is closed")]
    PoolClosed,
}

/// Why the inner tunnel to a destination behind a gateway failed. The destination's address is not known here.
#[derive(Debug, Clone, thiserror::Error)]
pub enum InnerTunnelError {
    /// TLS or HTTP/2 could not be set up. Also occurs when the gateway cannot reach the destination.
    #[error("handshake with the destination: {0}{hint}", hint = root_hint(.0))]
    Handshake(Arc<io::Error>),
    /// The handshake timed out.
    #[error("handshake with the destination: timed out after {0:?}")]
    HandshakeTimeout(Duration),
    /// The destination's identity is not one of the expected identities.
    #[error("the destination is not one of {expected:?}: {reason}")]
    PeerIdentity {
        expected: Arc<[SpiffeId]>,
        /// The verifier's error.
        reason: Arc<str>,
    },
    /// The tunnel failed, or the destination violated the protocol, before the response arrived.
    #[error("tunnel to the destination: {0}")]
    Tunnel(TunnelError),
    /// The destination did not respond to the CONNECT in time.
    #[error("the destination did not respond to CONNECT {authority} within {after:?}")]
    ResponseTimeout {
        authority: Arc<str>,
        after: Duration,
    },
    /// The destination responded with a status other than 200.
    #[error("the destination refused CONNECT {authority} with status {status}")]
    Rejected { authority: Arc<str>, status: u16 },
}

/// Why [`Server::serve`](crate::Server::serve) ended early.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// Our own certificate could not be used.
    #[error("own certificate: {0}")]
    Certificate(Arc<str>),
    /// The client failed the TLS or HTTP/2 handshake.
    #[error("handshake: {0}{hint}", hint = root_hint(.0))]
    Handshake(io::Error),
    /// The client did not finish the handshake in time.
    #[error("handshake: timed out after {0:?}")]
    HandshakeTimeout(Duration),
    /// The client's certificate names no SPIFFE identity.
    #[error("the client's certificate holds no SPIFFE identity")]
    PeerIdentity,
    /// The connection failed, or the client violated the protocol.
    #[error("tunnel: {0}")]
    Tunnel(TunnelError),
    /// The client's certificate is no longer trusted. Its streams were closed with this reason.
    #[error("{0}")]
    Revoked(Arc<str>),
}

impl OpenError {
    /// Whether a handshake failed because the two ends share no root certificate.
    pub fn is_untrusted_root(&self) -> bool {
        match self {
            Self::Handshake { source, .. }
            | Self::InnerTunnel {
                source: InnerTunnelError::Handshake(source),
                ..
            } => !root_hint(source).is_empty(),
            _ => false,
        }
    }
}

impl ServeError {
    /// Whether the handshake failed because the two ends share no root certificate.
    pub fn is_untrusted_root(&self) -> bool {
        matches!(self, Self::Handshake(error) if !root_hint(error).is_empty())
    }
}

/// The explanation of a handshake error that an untrusted root causes; otherwise empty. Roots that were generated
/// separately often have the same subject, so that the issuer is found and only the signature is wrong.
fn root_hint(error: &io::Error) -> &'static str {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => " (untrusted root: the peer's certificate does not chain to a root of this mesh)",
        Some(rustls::Error::AlertReceived(
            AlertDescription::UnknownCA | AlertDescription::DecryptError,
        )) => " (untrusted root: the peer does not trust the root of this mesh)",
        _ => "",
    }
}

impl From<TunnelError> for ServeError {
    fn from(error: TunnelError) -> Self {
        match error.fault {
            TunnelFault::Revoked => Self::Revoked(error.message),
            _ => Self::Tunnel(error),
        }
    }
}

/// An error of a tunnel or of one of its streams.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct TunnelError {
    fault: TunnelFault,
    message: Arc<str>,
}

/// The kinds of [`TunnelError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TunnelFault {
    /// Only the stream was reset, with this HTTP/2 error code (RFC 9113 §7).
    Reset { code: u32 },
    /// The peer sent GOAWAY and did not process the stream.
    GoAway { code: u32 },
    /// The underlying connection failed or was closed.
    Connection,
    /// The keepalive timed out.
    PingTimeout,
    /// One side violated the protocol.
    Protocol,
    /// This side aborted the tunnel.
    Aborted,
    /// The peer's certificate is no longer trusted.
    Revoked,
}

impl TunnelError {
    pub fn fault(&self) -> TunnelFault {
        self.fault
    }

    pub(crate) fn new(fault: TunnelFault, message: impl Into<Arc<str>>) -> Self {
        Self {
            fault,
            message: message.into(),
        }
    }

    pub(crate) fn closed() -> Self {
        Self::new(TunnelFault::Connection, "the tunnel was closed")
    }

    pub(crate) fn aborted() -> Self {
        Self::new(TunnelFault::Aborted, "the pool was aborted")
    }

    pub(crate) fn reset(reason: h2::Reason) -> Self {
        let message = format!("stream reset: {}", reason.description());
        let code = reason.into();
        Self::new(TunnelFault::Reset { code }, message)
    }

    /// Whether the peer is guaranteed not to have processed the failed request.
    pub(crate) fn was_not_processed(&self) -> bool {
        match self.fault {
            TunnelFault::Reset { code } => code == u32::from(h2::Reason::REFUSED_STREAM),
            TunnelFault::GoAway { .. } => true,
            _ => false,
        }
    }

    /// Whether the whole tunnel is unusable, not just one stream.
    pub(crate) fn is_fatal_to_tunnel(&self) -> bool {
        !matches!(self.fault, TunnelFault::Reset { .. })
    }

    pub(crate) fn into_io(self) -> io::Error {
        let kind = match self.fault {
            TunnelFault::Reset { .. } => io::ErrorKind::ConnectionReset,
            TunnelFault::PingTimeout => io::ErrorKind::TimedOut,
            TunnelFault::Protocol => io::ErrorKind::InvalidData,
            _ => io::ErrorKind::ConnectionAborted,
        };
        io::Error::new(kind, self)
    }
}

impl From<h2::Error> for TunnelError {
    fn from(error: h2::Error) -> Self {
        let code = error.reason().map(u32::from).unwrap_or_default();
        let fault = if error.is_io() {
            TunnelFault::Connection
        } else if error.is_go_away() && error.is_remote() {
            TunnelFault::GoAway { code }
        } else if error.is_reset() {
            TunnelFault::Reset { code }
        } else {
            TunnelFault::Protocol
        };
        match error.get_io() {
            Some(error) => Self::new(fault, error_message(error)),
            None => Self::new(fault, error.to_string()),
        }
    }
}

impl From<io::Error> for TunnelError {
    fn from(error: io::Error) -> Self {
        Self::new(TunnelFault::Connection, error_message(&error))
    }
}

/// Replaces rustls's message for a missing close_notify, which is written for programmers, with one for operators.
fn error_message(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => {
            "the peer closed the tunnel without TLS close_notify".to_owned()
        }
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_close_notify_has_a_short_message() {
        let rustls =
            "peer closed connection without sending TLS close_notify: https://docs.rs/rustls";
        let error = TunnelError::from(io::Error::new(io::ErrorKind::UnexpectedEof, rustls));
        assert_eq!(error.fault(), TunnelFault::Connection);
        assert_eq!(
            error.to_string(),
            "the peer closed the tunnel without TLS close_notify"
        );
    }
}
