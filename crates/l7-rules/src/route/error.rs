// SPDX-License-Identifier: Apache-2.0
//! Routing errors, with their HTTP status, gRPC status, response flag and message.

use http::StatusCode;

use super::fault::Abort;
use crate::pattern::SearchLimit;

/// Why a request or connection is not forwarded to a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RouteError<'t> {
    #[error("no route matches")]
    NoRoute,
    /// The matching rule is invalid or unsupported, for this reason.
    #[error("the route's rule is invalid: {0}")]
    InvalidRule(&'t str),
    /// The selected backend reference is invalid, for this reason.
    #[error("the route's backend is invalid: {0}")]
    InvalidBackend(&'t str),
    /// A VirtualService's destination could not be resolved, for this reason.
    #[error("the route's destination cannot be resolved: {0}")]
    NoCluster(&'t str),
    /// The rule has no backend, or all weights are zero.
    #[error("the route's rule has no backend")]
    NoBackend,
    /// A CORS preflight from a disallowed origin.
    #[error("the route's CORS policy does not allow this origin")]
    Origin,
    /// A redirect needs a host, and the request has none.
    #[error("the request has no host")]
    NoHost,
    #[error("the route's rewrite produced an invalid path")]
    BadRewrite,
    #[error("{SearchLimit}")]
    SearchLimit,
    #[error("aborted by the route's fault injection")]
    Fault(Abort),
}

impl RouteError<'_> {
    /// The HTTP status for the client.
    pub fn status(self) -> StatusCode {
        match self {
            Self::NoRoute => StatusCode::NOT_FOUND,
            Self::NoCluster(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Origin => StatusCode::FORBIDDEN,
            Self::NoHost => StatusCode::BAD_REQUEST,
            Self::InvalidRule(_)
            | Self::InvalidBackend(_)
            | Self::NoBackend
            | Self::BadRewrite
            | Self::SearchLimit => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Fault(abort) => abort.status,
        }
    }

    /// The status for a gRPC client: UNIMPLEMENTED if no route matches, UNAVAILABLE for a misconfigured route. `None`:
    /// derive it from the HTTP status.
    pub fn grpc_status(self) -> Option<u8> {
        const INTERNAL: u8 = 13;
        const PERMISSION_DENIED: u8 = 7;
        const UNAVAILABLE: u8 = 14;
        const UNIMPLEMENTED: u8 = 12;
        Some(match self {
            Self::Fault(abort) => return abort.grpc,
            Self::NoRoute => UNIMPLEMENTED,
            Self::Origin => PERMISSION_DENIED,
            Self::NoHost => INTERNAL,
            Self::InvalidRule(_)
            | Self::InvalidBackend(_)
            | Self::NoBackend
            | Self::BadRewrite
            | Self::SearchLimit
            | Self::NoCluster(_) => UNAVAILABLE,
        })
    }

    /// The response flag for metrics and logs; Envoy's where it has one.
    pub fn flag(self) -> &'static str {
        match self {
            Self::NoRoute => "NR",
            Self::InvalidRule(_) => "invalid_rule",
            Self::InvalidBackend(_) => "invalid_backend",
            Self::NoCluster(_) => "NC",
            Self::NoBackend => "no_backend",
            Self::Origin => "cors_origin",
            Self::NoHost => "DPE",
            Self::BadRewrite => "bad_rewrite",
            Self::SearchLimit => "regex_limit",
            Self::Fault(_) => "FI",
        }
    }
}
