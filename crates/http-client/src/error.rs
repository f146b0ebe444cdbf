// SPDX-License-Identifier: Apache-2.0
//! Why a request failed.

use std::time::Duration;

/// A failed request. `host` is the URL's host and port. Tenants read these texts in the status of their objects.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The caller's URL cannot be requested.
    #[error("invalid URL: {0}")]
    InvalidUrl(&'static str),
    /// The request needs the proxy of this variable, whose value is invalid. The value may contain a password.
    #[error("{0} is not the URL of an HTTP or HTTPS proxy")]
    InvalidProxy(&'static str),
    /// The guard refused the host's addresses.
    #[error("not connecting to {host}: {reason}")]
    Forbidden { host: String, reason: String },
    /// Name resolution, the TCP connection or the proxy failed. Nothing was sent to the server.
    #[error("cannot connect to {host}: {reason}")]
    Connect { host: String, reason: String },
    /// The server does not speak TLS, or its certificate is not trusted.
    #[error("TLS handshake with {host} failed: {reason}")]
    Tls { host: String, reason: String },
    /// The server may or may not have received the request.
    #[error("request to {host} failed: {reason}")]
    Transfer { host: String, reason: String },
    /// A redirect cannot be followed.
    #[error("{host} sent {problem}")]
    Redirect { host: String, problem: &'static str },
    /// The body exceeds the caller's limit.
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
}

/// Why one step of a request failed. The caller adds the step and the host.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StepError {
    #[error("timed out")]
    Timeout,
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("{}", describe(.0))]
    Http(#[from] hyper::Error),
    #[error("the name has no address")]
    NoAddress,
    #[error("CONNECT was answered with {0}")]
    TunnelRefused(http::StatusCode),
}

/// hyper's message leaves out the cause, such as a reset.
fn describe(error: &hyper::Error) -> String {
    match std::error::Error::source(error) {
        _ if error.is_parse() => "the response is not HTTP".to_owned(),
        _ if error.is_canceled() || error.is_incomplete_message() => {
            "the connection closed without a complete response".to_owned()
        }
        Some(cause) if cause.is::<std::io::Error>() => cause.to_string(),
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}

/// Runs one step of a request with a timeout.
pub(crate) async fn timed<T, E: Into<StepError>>(
    timeout: Duration,
    step: impl Future<Output = Result<T, E>>,
) -> Result<T, StepError> {
    match tokio::time::timeout(timeout, step).await {
        Ok(result) => result.map_err(Into::into),
        Err(_) => Err(StepError::Timeout),
    }
}
