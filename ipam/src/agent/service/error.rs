// SPDX-License-Identifier: Apache-2.0

//! The error of a request.

use std::fmt::Display;

use http::StatusCode;
use ipam_core::node::Error;
use tracing::warn;

use crate::agent::metrics;

/// A failed request.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(in crate::agent) struct ApiError {
    pub(in crate::agent) status: StatusCode,
    pub(in crate::agent) message: String,
}

impl ApiError {
    pub(in crate::agent) fn new(status: StatusCode, message: impl Display) -> Self {
        Self {
            status,
            message: format!("{message:#}"),
        }
    }

    pub(super) fn invalid(message: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(super) fn internal(message: impl Display) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        match error {
            Error::UnknownAttachment(_) => Self::new(StatusCode::NOT_FOUND, error),
            _ => Self::internal(error),
        }
    }
}

/// Logs and counts a failed allocation.
pub(super) fn refuse(owner: &str, reason: impl Display) -> ApiError {
    let error = ApiError::new(StatusCode::BAD_GATEWAY, reason);
    warn!(owner, %error, "failed to allocate an address");
    metrics::count_failure();
    error
}
