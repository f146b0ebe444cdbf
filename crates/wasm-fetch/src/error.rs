// SPDX-License-Identifier: Apache-2.0
//! Why a module could not be fetched.
//!
//! The texts go into the status of an object that a tenant reads. They contain no response body, file content,
//! credential, or query of a URL.

use std::time::Duration;

use http::StatusCode;

/// A failed fetch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FetchError {
    #[error("invalid URL: {0}")]
    InvalidUrl(&'static str),
    #[error("cannot read the file {path}: {reason}")]
    File { path: String, reason: String },
    #[error("not connecting to {host}: {reason}")]
    Forbidden { host: String, reason: String },
    #[error("cannot connect to {host}: {reason}")]
    Connect { host: String, reason: String },
    #[error(
        "TLS handshake with {host} failed: {reason} (WASM_INSECURE_REGISTRIES lists the hosts that need no valid certificate)"
    )]
    Tls { host: String, reason: String },
    #[error("request to {host} failed: {reason}")]
    Transfer { host: String, reason: String },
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
}

impl FetchError {
    /// Whether the same request may succeed a moment later.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::Transfer { .. } => true,
            Self::Status { status, .. } => matches!(status.as_u16(), 408 | 429 | 500 | 502..=504),
            _ => false,
        }
    }
}
