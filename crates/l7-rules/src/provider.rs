// SPDX-License-Identifier: Apache-2.0
//! Calls to an extension provider that decides about a request: an authorizer or a rate limit server. No I/O.

use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::uri::PathAndQuery;
use http::{Method, StatusCode, response};
use prost::Message;

use crate::validate::path;

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const TRAILERS: HeaderValue = HeaderValue::from_static("trailers");
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// Where a provider is, and how long to wait for it.
#[derive(Debug)]
pub struct ProviderService {
    /// If empty: the proxy's own if it has the hostname, or else the only one that has it. If several others have it, the
    /// call ends in an error.
    pub namespace: Box<str>,
    pub hostname: Box<str>,
    pub port: u16,
    /// Timeout of one call, including the response.
    pub timeout: Duration,
}

/// Why a check produced no decision.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    #[error("it returned status {0}")]
    Status(u16),
    #[error("it returned gRPC status {code}: {message}")]
    Grpc { code: String, message: String },
    #[error("malformed response: {0}")]
    Malformed(&'static str),
    #[error("it requested an invalid change of header {0:?}")]
    Header(String),
    #[error("it requested a query parameter change, which is not supported")]
    Query,
    #[error("cannot build the check request: {0}")]
    Encode(&'static str),
}

/// The HTTP request that is sent to a provider.
#[derive(Debug, Clone)]
pub struct CheckCall {
    pub method: Method,
    pub path: PathAndQuery,
    /// Includes `host`.
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl ProviderService {
    pub(crate) fn compile(
        namespace: &str,
        hostname: &str,
        port: u32,
        timeout: Duration,
    ) -> Result<Self, String> {
        let valid_port = u16::try_from(port).ok().filter(|port| *port > 0);
        let port = valid_port.ok_or_else(|| format!("{port} is not a valid port"))?;
        if hostname.is_empty() {
            return Err("hostname is empty".to_owned());
        }
        if timeout.is_zero() {
            return Err("timeout must be positive".to_owned());
        }
        Ok(Self {
            namespace: namespace.into(),
            hostname: hostname.into(),
            port,
            timeout,
        })
    }
}

/// Encodes a unary gRPC call.
pub(crate) fn grpc_call(
    service: &ProviderService,
    method: &'static str,
    message: &impl Message,
) -> CheckCall {
    let length = message.encoded_len();
    let mut body = Vec::with_capacity(5 + length);
    body.push(0);
    let length = u32::try_from(length).expect("broken invariant: headers and bodies are bounded");
    body.extend_from_slice(&length.to_be_bytes());
    message
        .encode(&mut body)
        .expect("broken invariant: encoding into a Vec cannot fail");

    let mut headers = HeaderMap::new();
    let host = format!("{}:{}", service.hostname, service.port);
    if let Ok(host) = HeaderValue::try_from(host) {
        headers.insert(header::HOST, host);
    }
    headers.insert(header::CONTENT_TYPE, GRPC);
    headers.insert(header::TE, TRAILERS);
    // `grpc-timeout` allows at most eight digits.
    let milliseconds = service.timeout.as_millis().clamp(1, 99_999_999);
    if let Ok(timeout) = HeaderValue::try_from(format!("{milliseconds}m")) {
        headers.insert(TIMEOUT, timeout);
    }
    CheckCall {
        method: Method::POST,
        path: PathAndQuery::from_static(method),
        headers,
        body: body.into(),
    }
}

/// The message in the response to a unary gRPC call.
pub(crate) fn grpc_reply<'b>(
    head: &response::Parts,
    body: &'b [u8],
    trailers: Option<&HeaderMap>,
) -> Result<&'b [u8], CheckError> {
    if head.status != StatusCode::OK {
        return Err(CheckError::Status(head.status.as_u16()));
    }

    // A trailers-only response has its status in the headers.
    let candidates = [trailers, Some(&head.headers)];
    let metadata = candidates
        .into_iter()
        .flatten()
        .find(|metadata| metadata.contains_key(STATUS));
    let metadata = metadata.ok_or(CheckError::Malformed("missing gRPC status"))?;
    let text = |name: &HeaderName| {
        let value = metadata.get(name).map(HeaderValue::as_bytes);
        String::from_utf8_lossy(value.unwrap_or_default()).into_owned()
    };
    let code = text(&STATUS);
    if code != "0" {
        let mut message = percent_decode(&text(&MESSAGE));
        message.truncate(message.floor_char_boundary(256));
        return Err(CheckError::Grpc { code, message });
    }

    let malformed = CheckError::Malformed;
    let (prefix, message) = body
        .split_at_checked(5)
        .ok_or(malformed("missing gRPC message"))?;
    let length = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]);
    if prefix[0] != 0 {
        return Err(malformed("unexpected compressed message"));
    }
    if usize::try_from(length) != Ok(message.len()) {
        return Err(malformed("expected exactly one message"));
    }
    Ok(message)
}

/// Percent-decodes a `grpc-message`. Invalid escapes are kept as they are.
fn percent_decode(text: &str) -> String {
    let (mut bytes, mut rest) = (Vec::new(), text.as_bytes());
    while let Some(&first) = rest.first() {
        let (byte, length) = path::escape(rest).map_or((first, 1), |byte| (byte, 3));
        bytes.push(byte);
        rest = &rest[length..];
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
