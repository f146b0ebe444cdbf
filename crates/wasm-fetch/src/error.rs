// SPDX-License-Identifier: Apache-2.0
//! Why a module could not be fetched.
//!
//! The texts go into the status of an object that a tenant reads. They contain no response body, file content,
//! credential, or query of a URL.

use std::time::Duration;

use http::StatusCode;
use http_client::Error;

/// A failed fetch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FetchError {
    #[error("invalid URL: {0}")]
    InvalidUrl(&'static str),
    #[error("cannot read the file {path}: {reason}")]
    File { path: String, reason: String },
    #[error(transparent)]
    Http(Error),
    #[error("{0} (WASM_INSECURE_REGISTRIES lists the hosts that need no valid certificate)")]
    Tls(Error),
    #[error("{host} answered {status}")]
    Status { host: String, status: StatusCode },
    #[error("{host} sent {problem}")]
    InvalidResponse { host: String, problem: &'static str },
    #[error("not fetched within {0:?} (WASM_FETCH_TIMEOUT)")]
    Deadline(Duration),
    #[error("larger than {0} bytes (ISTIO_WASM_MAX_BINARY_SIZE_BYTES)")]
    TooLarge(usize),
    #[error("invalid archive: {0}")]
    Archive(&'static str),
    #[error("the content is not a Wasm module")]
    NotWasm,
    #[error("sha256 is {actual}, expected {expected}")]
    Digest { expected: String, actual: String },
    /// What the control plane says, or why it cannot be asked.
    #[error("{0}")]
    ControlPlane(String),
}

/// Names the setting that concerns the failure, if there is one.
impl From<Error> for FetchError {
    fn from(error: Error) -> Self {
        match error {
            Error::InvalidUrl(problem) => Self::InvalidUrl(problem),
            Error::TooLarge(limit) => Self::TooLarge(limit),
            Error::Tls { .. } => Self::Tls(error),
            _ => Self::Http(error),
        }
    }
}

impl FetchError {
    /// Whether the server says that it has no module with the requested digest.
    pub fn is_gone(&self) -> bool {
        match self {
            Self::Status { status, .. } => *status == StatusCode::NOT_FOUND,
            Self::Digest { .. } => true,
            _ => false,
        }
    }

    /// Whether the server has sent something that turned out to be unusable.
    pub fn is_in_content(&self) -> bool {
        matches!(
            self,
            Self::TooLarge(_) | Self::Archive(_) | Self::NotWasm | Self::Digest { .. }
        )
    }

    /// Whether the same request may succeed a moment later.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Http(Error::Connect { .. } | Error::Transfer { .. }) => true,
            Self::Status { status, .. } => matches!(status.as_u16(), 408 | 429 | 500 | 502..=504),
            _ => false,
        }
    }
}
