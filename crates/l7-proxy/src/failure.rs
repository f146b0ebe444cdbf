// SPDX-License-Identifier: Apache-2.0
//! The failures of connections and requests. Each has a log message, a cause, a response flag and an HTTP status.
//!
//! The exhaustive matches below are the only mapping from failures to causes, flags and statuses.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use admin_api::cause::{Cause, Code};
use hbone::wire::MalformedRequest;
use hbone::{InnerTunnelError, OpenError, TunnelError};
use http::StatusCode;
use l7_rules::authz::jwt::JwtError;
use l7_rules::gateway_policy::BodyLimit;
use l7_rules::traffic::circuit_breaker::Overflow;
use mesh::failover::FailureDomain;
use mesh::{NoEndpoint, Service};
use proxy_core::failover::ConnectError;

use crate::dial_guard::ForbiddenAddress;
use crate::state::UnservedError;

#[derive(Debug, Clone, thiserror::Error)]
pub enum Failure {
    /// This waypoint does not serve the destination, or not yet.
    #[error("{0}")]
    Unserved(#[from] UnservedError),
    /// A policy denies it, or a policy that this waypoint's pod refers to is missing.
    #[error("{0}")]
    Denied(Denial),
    /// The ext_authz server of a CUSTOM policy or an ExternalAuth filter did not allow the request.
    #[error("{0}")]
    ExtAuthzDenied(Arc<str>),
    #[error("{0}")]
    Jwt(JwtError),
    /// The connection was allowed when it opened, but is denied now.
    #[error("closed because policy changed: {0}")]
    PolicyChanged(Arc<str>),
    /// Not a valid HBONE CONNECT request.
    #[error("malformed request: {0}")]
    Malformed(MalformedRequest),
    #[error("handshake with the client failed: {0}")]
    ClientHandshake(Arc<str>),
    /// The client's certificate, or one in its chain, is revoked.
    #[error("{0}")]
    Revoked(Arc<str>),
    #[error("protocol error on the client's tunnel: {0}")]
    ClientProtocol(TunnelError),
    #[error("invalid HTTP from the client: {0}")]
    ClientHttp(Arc<str>),
    #[error("{0}")]
    BodyTooLarge(BodyLimit),
    /// The client sent no valid TLS ClientHello.
    #[error("invalid TLS from the client: {0}")]
    ClientTls(Arc<str>),
    #[error("no certificate for this waypoint: {0}")]
    Certificate(Arc<str>),
    #[error("limit of {0} connections reached")]
    ConnectionLimit(usize),
    #[error("no endpoint available for {name}: {reason}")]
    NoEndpoint { name: Arc<str>, reason: NoEndpoint },
    #[error("workload {workload} cannot be reached from here: {reason}")]
    Unreachable {
        workload: Arc<str>,
        reason: &'static str,
    },
    #[error("cannot resolve endpoint host {host}: {error}")]
    Unresolved { host: Arc<str>, error: Arc<str> },
    #[error("cannot connect to {to}: {error}")]
    Connect {
        to: SocketAddr,
        error: Arc<io::Error>,
    },
    #[error("refusing to connect to {to}: {reason}")]
    ForbiddenAddress {
        to: SocketAddr,
        reason: ForbiddenAddress,
    },
    #[error("connecting to {to} timed out after {limit:?}")]
    ConnectTimeout { to: SocketAddr, limit: Duration },
    #[error("{0}")]
    Tunnel(OpenError),
    /// The TLS handshake with an endpoint, or the verification of its certificate, failed.
    #[error("TLS with {server} at {to}: {reason}")]
    Tls {
        to: SocketAddr,
        server: Arc<str>,
        fault: TlsFault,
        reason: Arc<str>,
    },
    #[error("cannot originate TLS to {server}: {reason}")]
    TlsSettings { server: Arc<str>, reason: Arc<str> },
    /// The route's rate limit is exceeded.
    #[error("rate limit of {0} exceeded")]
    RateLimited(Arc<str>),
    /// A route of the endpoint's Linkerd Server answers in its place.
    #[error("redirected")]
    Redirected {
        status: StatusCode,
        location: http::HeaderValue,
    },
    /// Routing selected no usable backend.
    #[error("{reason}")]
    Routing { flag: Flag, reason: Arc<str> },
    /// The connection was accepted by this listener of an ingress gateway, which does not serve the request.
    #[error("misdirected request: its host needs another TLS handshake than that of listener {0}")]
    Misdirected(Arc<str>),
    /// The upstream connection failed, or the endpoint sent invalid HTTP.
    #[error("{to}: {error}")]
    Http { to: SocketAddr, error: Arc<str> },
    #[error("limit of {0} in-flight requests to the endpoint reached")]
    EndpointOverflow(usize),
    /// A circuit breaker of the destination is open.
    #[error("{0}")]
    CircuitBreaker(#[from] Overflow),
    #[error("route timeout exceeded")]
    Timeout,
    /// An established upstream connection failed.
    #[error("connection broke: {0}")]
    UpstreamReset(Arc<str>),
    #[error("client disconnected: {0}")]
    ClientGone(Arc<str>),
    /// A plugin, or its fail strategy, ended the request or connection.
    #[error("plugin {name} {fault}: {reason}")]
    Plugin {
        name: Arc<str>,
        fault: PluginFault,
        reason: Arc<str>,
    },
    /// The waypoint is shutting down.
    #[error("closed by drain")]
    Drained,
}

/// Why access is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Denial {
    pub text: Arc<str>,
    pub cause: Arc<Cause>,
}

impl Denial {
    pub fn new(cause: impl Into<Cause>, text: impl Display) -> Self {
        Self {
            text: text.to_string().into(),
            cause: Arc::new(cause.into()),
        }
    }

    /// By a check that no policy configures.
    pub fn other(text: impl Display) -> Self {
        Self::new(Code::Denied, text)
    }
}

/// What went wrong in the TLS handshake with an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsFault {
    NameMismatch,
    Untrusted,
    NotTls,
    Other,
}

/// How a plugin ended a request or connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PluginFault {
    #[error("is not loaded")]
    NotLoaded,
    /// Its VM trapped, on this stream or on another.
    #[error("failed")]
    Trapped,
    #[error("timed out")]
    PauseTimeout,
    #[error("cannot buffer the client's data")]
    RequestTooLarge,
    #[error("cannot buffer the endpoint's data")]
    ResponseTooLarge,
    #[error("cannot hold more data")]
    OverBudget,
    #[error("made the message invalid")]
    InvalidMessage,
    #[error("closed the stream")]
    Closed,
    #[error("responded")]
    Replied,
}

impl PluginFault {
    /// The metric label.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::NotLoaded => "not_loaded",
            Self::Trapped => "trap",
            Self::PauseTimeout => "pause_timeout",
            Self::RequestTooLarge | Self::ResponseTooLarge | Self::OverBudget => "buffer_limit",
            Self::InvalidMessage => "invalid_message",
            Self::Closed => "closed",
            Self::Replied => "replied",
        }
    }

    fn status(self) -> StatusCode {
        match self {
            Self::NotLoaded | Self::ResponseTooLarge | Self::InvalidMessage => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
            Self::Trapped | Self::OverBudget | Self::Closed | Self::Replied => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::PauseTimeout => StatusCode::GATEWAY_TIMEOUT,
            Self::RequestTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        }
    }

    fn flag(self) -> Flag {
        match self {
            Self::NotLoaded => Flag::NoFilterConfig,
            Self::Closed | Self::Replied => Flag::None,
            Self::Trapped
            | Self::PauseTimeout
            | Self::RequestTooLarge
            | Self::ResponseTooLarge
            | Self::OverBudget
            | Self::InvalidMessage => Flag::PluginError,
        }
    }
}

/// gRPC's standard mapping from HTTP status to gRPC status.
pub(crate) fn grpc_status_for(status: StatusCode) -> u8 {
    match status.as_u16() {
        400 => 13,
        401 => 16,
        403 => 7,
        404 => 12,
        429 | 502 | 503 | 504 => 14,
        _ => 2,
    }
}

/// The `response_flags` label, with Envoy's codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Flag {
    None,
    /// No route matches.
    NoRoute,
    /// A VirtualService's destination could not be resolved.
    NoCluster,
    /// No endpoint is available.
    NoHealthyUpstream,
    /// Connecting to the endpoint failed.
    UpstreamConnectionFailure,
    /// The endpoint terminated an established connection.
    UpstreamConnectionTermination,
    /// A request or attempt timeout expired.
    UpstreamTimeout,
    /// The request and all its retries failed.
    UpstreamRetryLimit,
    /// A circuit breaker or another concurrency limit was reached.
    Overflow,
    /// The route's rate limit is exceeded.
    RateLimited,
    /// The call to the server that the route's rate limit names has failed.
    RateLimitServiceError,
    /// The client disconnected before the response was complete.
    DownstreamConnectionTermination,
    /// The client violated the protocol.
    DownstreamProtocolError,
    /// An authorization policy denies it.
    Denied,
    /// The ext_authz server denied it, or the check failed.
    ExternalAuthorization,
    /// Authentication of the client failed, or the waypoint has no certificate.
    Identity,
    /// Fault injection aborted the request.
    FaultInjected,
    /// A plugin that fails closed is not loaded.
    NoFilterConfig,
    /// A plugin failed or exceeded a limit.
    PluginError,
}

impl Flag {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::None => "-",
            Self::NoRoute => "NR",
            Self::NoCluster => "NC",
            Self::NoHealthyUpstream => "UH",
            Self::UpstreamConnectionFailure => "UF",
            Self::UpstreamConnectionTermination => "UC",
            Self::UpstreamTimeout => "UT",
            Self::UpstreamRetryLimit => "URX",
            Self::Overflow => "UO",
            Self::RateLimited => "RL",
            Self::RateLimitServiceError => "RLSE",
            Self::DownstreamConnectionTermination => "DC",
            Self::DownstreamProtocolError => "DPE",
            Self::Denied => "DENY",
            Self::ExternalAuthorization => "UAEX",
            Self::Identity => "IDENTITY_ERROR",
            Self::FaultInjected => "FI",
            Self::NoFilterConfig => "NFCF",
            Self::PluginError => "PLUGIN_ERROR",
        }
    }

    /// The cause, where no more is known than the flag.
    pub(crate) fn code(self) -> Code {
        match self {
            Self::None | Self::FaultInjected | Self::NoFilterConfig | Self::PluginError => {
                Code::LocalReply
            }
            Self::NoRoute => Code::NoRoute,
            Self::NoCluster => Code::InvalidRoute,
            Self::NoHealthyUpstream => Code::NoUsableEndpoint,
            Self::UpstreamConnectionFailure | Self::UpstreamRetryLimit => Code::ConnectFailed,
            Self::UpstreamConnectionTermination => Code::BackendProtocol,
            Self::UpstreamTimeout => Code::Timeout,
            Self::Overflow => Code::Overflow,
            Self::RateLimited | Self::RateLimitServiceError => Code::RateLimited,
            Self::DownstreamConnectionTermination => Code::Closed,
            Self::DownstreamProtocolError => Code::InvalidRequest,
            Self::Denied => Code::Denied,
            Self::ExternalAuthorization => Code::ExternalAuthorization,
            Self::Identity => Code::Certificate,
        }
    }

    /// The flag's bit in Envoy's attribute `response.flags`, or 0 if Envoy has none.
    pub(crate) fn envoy_bit(self) -> u64 {
        1 << match self {
            Self::None | Self::Denied | Self::Identity | Self::PluginError => return 0,
            Self::NoHealthyUpstream => 1,
            Self::UpstreamTimeout => 2,
            Self::UpstreamConnectionFailure => 5,
            Self::UpstreamConnectionTermination => 6,
            Self::Overflow => 7,
            Self::NoRoute => 8,
            Self::FaultInjected => 10,
            Self::RateLimited => 11,
            Self::ExternalAuthorization => 12,
            Self::RateLimitServiceError => 13,
            Self::DownstreamConnectionTermination => 14,
            Self::UpstreamRetryLimit => 15,
            Self::DownstreamProtocolError => 18,
            Self::NoFilterConfig => 21,
            Self::NoCluster => 24,
        }
    }

    /// Whether a request with it is added to the recent failures. Requests for unknown pages would displace all others, and plugins
    /// add their own.
    pub(crate) fn is_listed(self) -> bool {
        !matches!(
            self,
            Self::None
                | Self::NoRoute
                | Self::FaultInjected
                | Self::DownstreamConnectionTermination
                | Self::NoFilterConfig
                | Self::PluginError
        )
    }

    /// Whether access was denied. Denials are always written to the access log.
    pub(crate) fn is_denial(self) -> bool {
        matches!(
            self,
            Self::Denied
                | Self::ExternalAuthorization
                | Self::Identity
                | Self::RateLimited
                | Self::RateLimitServiceError
        )
    }
}

impl Failure {
    pub fn client_gone(error: impl Display) -> Self {
        Self::ClientGone(error.to_string().into())
    }

    pub(crate) fn upstream_reset(error: impl Display) -> Self {
        Self::UpstreamReset(error.to_string().into())
    }

    pub(crate) fn no_route(reason: impl Display) -> Self {
        Self::Routing {
            flag: Flag::NoRoute,
            reason: reason.to_string().into(),
        }
    }

    pub(crate) fn no_endpoint(service: &Service, reason: NoEndpoint) -> Self {
        let name = format!("service {}", service.key()).into();
        Self::NoEndpoint { name, reason }
    }

    pub fn cause(&self) -> Cause {
        let code = match self {
            Self::Denied(denial) => return Cause::clone(&denial.cause),
            Self::PolicyChanged(_) => Code::PolicyChanged,
            Self::Jwt(JwtError::Expired | JwtError::NotYetValid) => Code::TokenOutOfDate,
            Self::Jwt(JwtError::Issuer | JwtError::Audience) => Code::TokenNotAccepted,
            Self::Jwt(
                JwtError::JwksUnavailable | JwtError::NoMatchingKey | JwtError::Signature,
            ) => Code::TokenNotVerified,
            Self::Jwt(JwtError::Missing) => Code::TokenMissing,
            Self::Jwt(_) => Code::TokenMalformed,
            Self::Unserved(UnservedError::NoPort { .. }) => Code::UnknownPort,
            Self::Unserved(_) => Code::NotServed,
            Self::NoEndpoint { reason, .. } => reason.code(),
            Self::Tunnel(error) => proxy_core::explain::tunnel_code(error),
            Self::Tls {
                fault: TlsFault::NameMismatch,
                ..
            } => Code::BackendNameMismatch,
            Self::Tls {
                fault: TlsFault::Untrusted,
                ..
            } => Code::BackendUntrusted,
            Self::Tls {
                fault: TlsFault::NotTls,
                ..
            } => Code::BackendNotTls,
            Self::TlsSettings { .. } => Code::BackendTlsSettings,
            Self::Drained => Code::Closed,
            other => other.flag().code(),
        };
        code.into()
    }

    pub fn flag(&self) -> Flag {
        match self {
            Self::Unserved(_) | Self::Misdirected(_) => Flag::NoRoute,
            Self::Denied(_) | Self::PolicyChanged(_) => Flag::Denied,
            Self::ExtAuthzDenied(_) => Flag::ExternalAuthorization,
            Self::Malformed(_)
            | Self::ClientProtocol(_)
            | Self::ClientHttp(_)
            | Self::BodyTooLarge(_)
            | Self::ClientTls(_) => Flag::DownstreamProtocolError,
            Self::Jwt(_) | Self::ClientHandshake(_) | Self::Revoked(_) | Self::Certificate(_) => {
                Flag::Identity
            }
            Self::ConnectionLimit(_) | Self::EndpointOverflow(_) | Self::CircuitBreaker(_) => {
                Flag::Overflow
            }
            Self::RateLimited(_) => Flag::RateLimited,
            Self::Timeout => Flag::UpstreamTimeout,
            Self::Routing { flag, .. } => *flag,
            Self::NoEndpoint { .. } | Self::Unreachable { .. } => Flag::NoHealthyUpstream,
            Self::Unresolved { .. }
            | Self::Connect { .. }
            | Self::ForbiddenAddress { .. }
            | Self::ConnectTimeout { .. }
            | Self::Tunnel(_)
            | Self::Tls { .. }
            | Self::TlsSettings { .. } => Flag::UpstreamConnectionFailure,
            Self::UpstreamReset(_) | Self::Http { .. } => Flag::UpstreamConnectionTermination,
            Self::ClientGone(_) => Flag::DownstreamConnectionTermination,
            Self::Plugin { fault, .. } => fault.flag(),
            Self::Drained | Self::Redirected { .. } => Flag::None,
        }
    }

    /// The response status for the CONNECT or the request.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Unserved(
                UnservedError::NotBound { .. }
                | UnservedError::UnknownAddress(_)
                | UnservedError::UnknownHost(_)
                | UnservedError::NoPort { .. },
            )
            | Self::Routing { .. } => StatusCode::NOT_FOUND,
            // As in Envoy. A new token of the same kind would not help.
            Self::Jwt(JwtError::Audience) => StatusCode::FORBIDDEN,
            Self::Jwt(_) => StatusCode::UNAUTHORIZED,
            Self::Misdirected(_) => StatusCode::MISDIRECTED_REQUEST,
            Self::Denied(_) | Self::ExtAuthzDenied(_) | Self::PolicyChanged(_) => {
                StatusCode::FORBIDDEN
            }
            Self::Malformed(_)
            | Self::ClientProtocol(_)
            | Self::ClientHttp(_)
            | Self::ClientTls(_) => StatusCode::BAD_REQUEST,
            Self::BodyTooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Redirected { status, .. } => *status,
            Self::RateLimited(_) => StatusCode::TOO_MANY_REQUESTS,
            Self::Timeout => StatusCode::GATEWAY_TIMEOUT,
            Self::Plugin { fault, .. } => fault.status(),
            Self::Unserved(
                UnservedError::OwnPodMissing(_)
                | UnservedError::SettingsMissing
                | UnservedError::ServiceConfigMissing(_)
                | UnservedError::GuardMissing(_)
                | UnservedError::Rejected(_),
            )
            | Self::ClientHandshake(_)
            | Self::Revoked(_)
            | Self::Certificate(_)
            | Self::ConnectionLimit(_)
            | Self::EndpointOverflow(_)
            | Self::CircuitBreaker(_)
            | Self::Http { .. }
            | Self::NoEndpoint { .. }
            | Self::Unreachable { .. }
            | Self::Unresolved { .. }
            | Self::Connect { .. }
            | Self::ForbiddenAddress { .. }
            | Self::ConnectTimeout { .. }
            | Self::Tunnel(_)
            | Self::Tls { .. }
            | Self::TlsSettings { .. }
            | Self::UpstreamReset(_)
            | Self::ClientGone(_)
            | Self::Drained => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    /// Whether a policy or the dial guard denied it.
    pub(crate) fn is_forbidden(&self) -> bool {
        matches!(self, Self::Denied(_) | Self::ForbiddenAddress { .. })
    }

    /// The `reason` label, if the failure ejects a whole remote cluster or gateway.
    pub(crate) fn outage_reason(&self, domain: &FailureDomain) -> Option<&'static str> {
        let error = match self {
            Self::ConnectTimeout { .. } => ConnectError::Timeout,
            Self::Connect { error, .. } => ConnectError::Io(error),
            Self::Tunnel(error) => ConnectError::Tunnel(error),
            _ => return None,
        };
        error.outage_reason(domain)
    }

    /// Whether the endpoint's ztunnel has denied the connection, which is final.
    pub(crate) fn is_denied_by_endpoint(&self) -> bool {
        matches!(
            self,
            Self::Tunnel(
                OpenError::Rejected {
                    status: 401 | 403,
                    ..
                } | OpenError::InnerTunnel {
                    source: InnerTunnelError::Rejected {
                        status: 401 | 403,
                        ..
                    },
                    ..
                }
            )
        )
    }

    /// Whether connecting to this particular endpoint failed. Nothing was sent, so another endpoint may be tried.
    pub(crate) fn is_connect_failure(&self) -> bool {
        match self {
            Self::Unresolved { .. }
            | Self::Connect { .. }
            | Self::ForbiddenAddress { .. }
            | Self::ConnectTimeout { .. }
            | Self::Tls { .. } => true,
            _ if self.is_denied_by_endpoint() => false,
            Self::Tunnel(error) => !matches!(
                error,
                OpenError::Certificate { .. }
                    | OpenError::CertificateTimeout { .. }
                    | OpenError::Request { .. }
                    | OpenError::PoolClosed
            ),
            _ => false,
        }
    }
}
