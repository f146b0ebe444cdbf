// SPDX-License-Identifier: Apache-2.0
//! SOCKS5 reply codes (RFC 1928 §6) and their mapping from connection failures.

use std::io;
use std::time::Duration;

use hbone::{InnerTunnelError, OpenError};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::binding::BindingError;
use crate::failure::Failure;
use crate::route::RouteError;

/// How long a rejected client may take to close.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// How much data of a rejected client is read and discarded, so that it is not reset before it reads the reply.
const MAX_LINGER_BYTES: u64 = 64 << 10;

/// The reply's code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reply {
    /// The connection is open.
    Succeeded = 0,
    /// Nothing more precise fits.
    GeneralFailure = 1,
    /// Denied by a policy or by the mesh.
    NotAllowed = 2,
    /// The pod has no route to the destination.
    NetworkUnreachable = 3,
    /// The destination does not respond or cannot be resolved.
    HostUnreachable = 4,
    /// The destination port is closed.
    ConnectionRefused = 5,
    /// The command is not CONNECT.
    CommandNotSupported = 7,
    AddressTypeNotSupported = 8,
}

impl Reply {
    /// Encodes the reply. The bound address is zero, because it would be meaningless to the client.
    pub(crate) fn bytes(self) -> [u8; 10] {
        [5, self as u8, 0, 1, 0, 0, 0, 0, 0, 0]
    }

    /// The reply code for a failure.
    pub(crate) fn from_failure(failure: &Failure) -> Self {
        match failure {
            Failure::Denied(..)
            | Failure::NetworkPolicy(_)
            | Failure::Egress(_)
            | Failure::PolicyChanged(_)
            | Failure::Loop(_)
            | Failure::PodBinding(
                BindingError::NetnsMismatch { .. }
                | BindingError::UidMismatch { .. }
                | BindingError::UnlistedAddress { .. }
                | BindingError::AddressConflict { .. }
                | BindingError::UnconfiguredAddress { .. },
            ) => Self::NotAllowed,
            Failure::NoRoute(error) => Self::from_route_error(error),
            Failure::Connect { error, .. } => Self::from_io(error),
            Failure::ConnectTimeout { .. } | Failure::Dns(_) => Self::HostUnreachable,
            Failure::SameNodeRejected { status, .. } => Self::from_status(*status),
            Failure::Tunnel(error) => Self::from_tunnel(error),
            Failure::PodBinding(BindingError::UnknownWorkload(_))
            | Failure::OnDemand(_)
            | Failure::InboundRejected(_)
            | Failure::Malformed(_)
            | Failure::TransportHeader(_)
            | Failure::ClientProtocol(_)
            | Failure::Certificate { .. }
            | Failure::LocalTls(_)
            | Failure::InvalidCertificate { .. }
            | Failure::ClientHandshake { .. }
            | Failure::Revoked(_)
            | Failure::Relay(_)
            | Failure::Socks5(_)
            | Failure::Socks5Timeout(_)
            | Failure::Socks5Truncated
            | Failure::PodGone
            | Failure::Limit(_)
            | Failure::Drained => Self::GeneralFailure,
        }
    }

    fn from_route_error(error: &RouteError) -> Self {
        match error {
            RouteError::Loop(_)
            | RouteError::NoIdentities { .. }
            | RouteError::MissingTls(_)
            | RouteError::UnappliedTls { .. } => Self::NotAllowed,
            RouteError::NoGateway { .. } | RouteError::NotAService { .. } => {
                Self::NetworkUnreachable
            }
            RouteError::NoEndpoint { .. }
            | RouteError::UnknownHop { .. }
            | RouteError::NoHopEndpoint { .. }
            | RouteError::NoAddress(_)
            | RouteError::EndpointLoop(_)
            | RouteError::DeletedUdpServer(_)
            | RouteError::UnknownService(_)
            | RouteError::PrivateWaypoint(_)
            | RouteError::UnknownOwner { .. }
            | RouteError::UnresolvedUdpHost { .. }
            | RouteError::UnresolvedHost { .. } => Self::HostUnreachable,
        }
    }

    fn from_io(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Self::ConnectionRefused,
            io::ErrorKind::NetworkUnreachable | io::ErrorKind::NetworkDown => {
                Self::NetworkUnreachable
            }
            io::ErrorKind::HostUnreachable
            | io::ErrorKind::TimedOut
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::AddrNotAvailable => Self::HostUnreachable,
            _ => Self::GeneralFailure,
        }
    }

    fn from_tunnel(error: &OpenError) -> Self {
        match error {
            OpenError::Dial { source, .. } => Self::from_io(source),
            OpenError::DialTimeout { .. }
            | OpenError::HandshakeTimeout { .. }
            | OpenError::ResponseTimeout { .. } => Self::HostUnreachable,
            OpenError::PeerIdentity { .. } => Self::NotAllowed,
            OpenError::Rejected { status, .. } => Self::from_status(*status),
            OpenError::InnerTunnel { source, .. } => match source {
                InnerTunnelError::PeerIdentity { .. } => Self::NotAllowed,
                InnerTunnelError::Rejected { status, .. } => Self::from_status(*status),
                _ => Self::HostUnreachable,
            },
            OpenError::Certificate { .. }
            | OpenError::CertificateTimeout { .. }
            | OpenError::Handshake { .. }
            | OpenError::Tunnel { .. }
            | OpenError::Request { .. }
            | OpenError::PoolClosed => Self::GeneralFailure,
        }
    }

    /// Maps the CONNECT status of the destination's proxy: 401 and 403 are policy denials; 502 to 504 mean that its
    /// application was unreachable.
    fn from_status(status: u16) -> Self {
        match status {
            401 | 403 => Self::NotAllowed,
            502..=504 => Self::ConnectionRefused,
            _ => Self::GeneralFailure,
        }
    }
}

/// Sends an error reply and closes so that the client can read it: with FIN, unless the client sent more than
/// [`MAX_LINGER_BYTES`].
pub(crate) async fn reply_and_close(mut client: TcpStream, reply: &[u8]) {
    let _ = socket2::SockRef::from(&client).set_linger(None);
    let closing = async {
        client.write_all(reply).await?;
        client.shutdown().await?;
        let mut rest = client.take(MAX_LINGER_BYTES);
        tokio::io::copy(&mut rest, &mut tokio::io::sink()).await
    };
    let _ = timeout(LINGER_TIMEOUT, closing).await;
}
