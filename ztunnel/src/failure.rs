// SPDX-License-Identifier: Apache-2.0
//! Connection errors and their `response_flags` metric label.
//!
//! Every connection failure is a [`Failure`]. The exhaustive matches below are the only mapping from failures to flags and causes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use admin_api::cause::{Cause, Code};
use hbone::wire::MalformedRequest;
use hbone::{InnerTunnelError, OpenError, TunnelError};
use identity::{CertificateError, InvalidCertificate, tls};

use crate::binding::BindingError;
use crate::dns::ResolveError;
use crate::limits::{LimitExceeded, SuppressedSuffix, ThrottleDecision};
use crate::route::on_demand::OnDemandError;
use crate::route::{InboundRouteError, RouteError};

#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// Denied by a policy, or because a policy that the workload references is missing.
    #[error("{1}")]
    Denied(Box<mesh::DenyReason>, Arc<str>, Box<Cause>),
    #[error("{0}")]
    NetworkPolicy(Arc<network_policy::Denial>),
    #[error("{0}")]
    Egress(Box<mesh::egress::Violation>),
    /// Allowed when it opened, denied after a policy change.
    #[error("connection closed because policy changed: {0}")]
    PolicyChanged(Arc<str>),
    #[error("destination {0} is this proxy itself")]
    Loop(SocketAddr),
    /// The pod could not be verified to be the workload whose identity it would use.
    #[error("{0}")]
    PodBinding(#[from] BindingError),
    /// The client's SOCKS5 request is malformed or unsupported.
    #[error("SOCKS5: {0}")]
    Socks5(#[from] Socks5Error),
    #[error("SOCKS5: the request was not complete within {0:?}")]
    Socks5Timeout(Duration),
    #[error("SOCKS5: the client ended in the middle of its request")]
    Socks5Truncated,
    /// The host name in a SOCKS5 request could not be resolved.
    #[error("SOCKS5: {0}")]
    Dns(#[from] ResolveError),
    /// The on-demand xDS lookup of a destination failed; routing must not guess.
    #[error("{0}")]
    OnDemand(#[from] OnDemandError),
    #[error("{0}")]
    NoRoute(#[from] RouteError),
    /// The CONNECT request targets a destination that this pod does not serve.
    #[error("{0}")]
    InboundRejected(#[from] InboundRouteError),
    /// Not a valid CONNECT request.
    #[error("malformed request: {0}")]
    Malformed(MalformedRequest),
    /// An authenticated Linkerd sidecar did not say where its connection goes.
    #[error("invalid Linkerd transport header: {0}")]
    TransportHeader(Box<linkerd_bridge::header::HeaderError>),
    /// A protocol error, which closes the client's tunnel.
    #[error("the client's tunnel broke the protocol: {0}")]
    ClientProtocol(TunnelError),
    #[error("cannot connect to {to}: {error}")]
    Connect { to: SocketAddr, error: io::Error },
    #[error("connecting to {to} took longer than {limit:?}")]
    ConnectTimeout { to: SocketAddr, limit: Duration },
    #[error("no certificate for {identity}: {error}")]
    Certificate {
        identity: spiffe::SpiffeId,
        error: Box<CertificateError>,
    },
    #[error("own certificate can't be used for TLS: {0}")]
    LocalTls(Arc<str>),
    #[error("{0}")]
    Tunnel(OpenError),
    /// The destination pod on this node rejected the connection; its own record has the reason.
    #[error("{to} refused the connection with status {status}")]
    SameNodeRejected { to: SocketAddr, status: u16 },
    /// A certificate that a same-node connection relies on is invalid.
    #[error("{identity}: {reason}")]
    InvalidCertificate {
        identity: spiffe::SpiffeId,
        reason: InvalidCertificate,
    },
    #[error("handshake with the client failed: {reason}{}", SuppressedSuffix(*throttle))]
    ClientHandshake {
        reason: String,
        throttle: ThrottleDecision,
    },
    /// The peer's certificate, or one in its chain, is revoked.
    #[error("{0}")]
    Revoked(Arc<str>),
    #[error("connection broke: {0}")]
    Relay(String),
    /// Not a fault of the connection: the pod has left this node or the mesh.
    #[error("connection closed because its pod is no longer served here")]
    PodGone,
    /// The pod has reached a connection limit.
    #[error("{0}")]
    Limit(LimitExceeded),
    /// Not a fault of the connection: this process or the pod is shutting down.
    #[error("connection closed by drain")]
    Drained,
}

/// A malformed or unsupported SOCKS5 message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Socks5Error {
    #[error("the client begins with byte {0:#04x}, which is not SOCKS version 5")]
    Greeting(u8),
    #[error("none of the client's {0} methods is \"no authentication\"")]
    Methods(u8),
    /// The message after the greeting is not a SOCKS5 request.
    #[error("the request has version {0}, not 5")]
    Version(u8),
    /// Only CONNECT is supported; 2 is BIND, 3 is UDP ASSOCIATE.
    #[error("command {0} is not supported, only CONNECT (1) is")]
    Command(u8),
    /// Not IPv4, a domain name or IPv6.
    #[error("address type {0} is unknown")]
    AddressType(u8),
    #[error("the host name is empty")]
    EmptyName,
    #[error("the host name is not UTF-8")]
    InvalidName,
    #[error("port 0 is not a valid destination")]
    ZeroPort,
}

/// The `response_flags` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum ResponseFlag {
    None,
    Deny,
    Connect,
    TlsFailure,
    H2HandshakeFailure,
    NetworkPolicy,
    IdentityError,
    /// No route: unknown waypoint, no healthy endpoint, or an unsupported feature.
    NoRoute,
    /// The pod is unknown to the mesh.
    UnknownSource,
    /// The pod does not match the workload of that name, or the address is not the pod's.
    WrongPod,
    /// The mesh describes an earlier or later pod with the same name, service account and address.
    OtherPod,
    /// The CONNECT request targets a destination that this workload does not serve.
    BadRequest,
    Limit,
    /// A name could not be resolved.
    Dns,
    CertRevoked,
}

impl ResponseFlag {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::None => "-",
            Self::Deny => "DENY",
            Self::Connect => "CONNECT",
            Self::TlsFailure => "TLS_FAILURE",
            Self::H2HandshakeFailure => "H2_HANDSHAKE_FAILURE",
            Self::NetworkPolicy => "NETWORK_POLICY",
            Self::IdentityError => "IDENTITY_ERROR",
            Self::NoRoute => "NO_ROUTE",
            Self::UnknownSource => "UNKNOWN_SOURCE",
            Self::WrongPod => "WRONG_POD",
            Self::OtherPod => "OTHER_POD",
            Self::BadRequest => "BAD_REQUEST",
            Self::Limit => "LIMIT",
            Self::Dns => "DNS",
            Self::CertRevoked => "CERT_REVOKED",
        }
    }
}

impl fmt::Display for ResponseFlag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl Failure {
    /// Whether a log throttle has suppressed this failure's message, so that it is only counted.
    pub(crate) fn is_suppressed(&self) -> bool {
        match self {
            Self::Limit(LimitExceeded { throttle, .. })
            | Self::ClientHandshake { throttle, .. } => *throttle == ThrottleDecision::Suppress,
            _ => false,
        }
    }

    pub(crate) fn cause(&self) -> Cause {
        let code = match self {
            Self::Denied(_, _, cause) => return Cause::clone(cause),
            Self::NetworkPolicy(denial) => return mesh::network_policy_cause(denial),
            Self::Egress(_) => Code::EgressDenied,
            Self::PolicyChanged(_) => Code::PolicyChanged,
            Self::NoRoute(error) => error.code(),
            Self::InboundRejected(error) => error.code(),
            Self::Loop(_) | Self::OnDemand(_) | Self::Dns(_) => Code::NoRoute,
            Self::PodBinding(_) => Code::NotServed,
            Self::Socks5(_)
            | Self::Socks5Timeout(_)
            | Self::Socks5Truncated
            | Self::Malformed(_)
            | Self::TransportHeader(_)
            | Self::ClientProtocol(_)
            | Self::ClientHandshake { .. } => Code::InvalidRequest,
            Self::Connect { .. } | Self::ConnectTimeout { .. } => Code::ConnectFailed,
            Self::Tunnel(error) => proxy_core::explain::tunnel_code(error),
            Self::SameNodeRejected { .. } => Code::TunnelRefused,
            Self::Certificate { .. }
            | Self::LocalTls(_)
            | Self::InvalidCertificate { .. }
            | Self::Revoked(_) => Code::Certificate,
            Self::Limit(_) => Code::Overflow,
            Self::Relay(_) | Self::PodGone | Self::Drained => Code::Closed,
        };
        code.into()
    }

    pub(crate) fn flag(&self) -> ResponseFlag {
        match self {
            Self::Denied(..)
            | Self::NetworkPolicy(_)
            | Self::Egress(_)
            | Self::PolicyChanged(_)
            | Self::InboundRejected(InboundRouteError::ClosedPort(_)) => ResponseFlag::Deny,
            Self::Loop(_)
            | Self::NoRoute(_)
            | Self::OnDemand(_)
            | Self::InboundRejected(
                InboundRouteError::Loop(_) | InboundRouteError::NotExposed(_),
            ) => ResponseFlag::NoRoute,
            Self::PodBinding(BindingError::UnknownWorkload(_)) => ResponseFlag::UnknownSource,
            Self::PodBinding(BindingError::UidMismatch { .. }) => ResponseFlag::OtherPod,
            Self::PodBinding(_) => ResponseFlag::WrongPod,
            Self::Connect { .. }
            | Self::ConnectTimeout { .. }
            | Self::Relay(_)
            | Self::SameNodeRejected { .. }
            | Self::ClientHandshake { .. } => ResponseFlag::Connect,
            Self::LocalTls(_) => ResponseFlag::TlsFailure,
            Self::Revoked(_)
            | Self::InvalidCertificate {
                reason: InvalidCertificate::Revoked(_),
                ..
            } => ResponseFlag::CertRevoked,
            Self::Certificate { .. } | Self::InvalidCertificate { .. } => {
                ResponseFlag::IdentityError
            }
            Self::Tunnel(error) => tunnel_flag(error),
            Self::ClientProtocol(_) => ResponseFlag::H2HandshakeFailure,
            Self::InboundRejected(_)
            | Self::Malformed(_)
            | Self::TransportHeader(_)
            | Self::Socks5(_)
            | Self::Socks5Timeout(_)
            | Self::Socks5Truncated => ResponseFlag::BadRequest,
            Self::Dns(_) => ResponseFlag::Dns,
            Self::Limit(_) => ResponseFlag::Limit,
            Self::PodGone | Self::Drained => ResponseFlag::None,
        }
    }
}

fn tunnel_flag(error: &OpenError) -> ResponseFlag {
    match error {
        OpenError::Certificate { .. } | OpenError::CertificateTimeout { .. } => {
            ResponseFlag::IdentityError
        }
        OpenError::DialTimeout { .. } => ResponseFlag::NetworkPolicy,
        OpenError::Handshake { source, .. }
        | OpenError::InnerTunnel {
            source: InnerTunnelError::Handshake(source),
            ..
        } if tls::is_revoked(&**source) => ResponseFlag::CertRevoked,
        OpenError::Dial { .. }
        | OpenError::Handshake { .. }
        | OpenError::HandshakeTimeout { .. }
        | OpenError::PeerIdentity { .. }
        | OpenError::ResponseTimeout { .. }
        | OpenError::Rejected { .. } => ResponseFlag::Connect,
        OpenError::Tunnel { .. }
        | OpenError::Request { .. }
        | OpenError::InnerTunnel {
            source: InnerTunnelError::Tunnel(_),
            ..
        } => ResponseFlag::H2HandshakeFailure,
        // The gateway is healthy; the destination behind it did not accept the connection.
        OpenError::InnerTunnel { .. } => ResponseFlag::Connect,
        OpenError::PoolClosed => ResponseFlag::None,
    }
}

#[cfg(test)]
mod tests {
    use mesh::{Store, Workload};
    use ops::metrics::Metrics;

    use super::*;
    use crate::mesh_state::MeshState;
    use crate::route::on_demand::OnDemand;
    use crate::route::required_keys;

    #[tokio::test(start_paused = true)]
    async fn failed_on_demand_lookup_is_flagged_as_no_route() {
        let identity = "spiffe://cluster.local/ns/shop/sa/a".parse().unwrap();
        let local = Workload::new("uid", "shop", identity);
        let source = [10, 0, 0, 9].into();
        let required = |store: &Store| required_keys::telemetry(store, &local, source, "");
        let on_demand = OnDemand::new(Metrics::default(), Duration::from_secs(5));
        let mesh = MeshState::new(Store::new(None));
        let error = on_demand.fetch(&mesh, required).await.unwrap_err();
        assert_eq!(Failure::from(error).flag().as_str(), "NO_ROUTE");
    }
}
