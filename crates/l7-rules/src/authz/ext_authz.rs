// SPDX-License-Identifier: Apache-2.0
//! External authorization for CUSTOM policies and ExternalAuth filters: Envoy's ext_authz protocol, over gRPC or HTTP. No I/O.
//!
//! Compiles a [`proto::waypoint::Authorizer`], encodes a [`CheckInput`] as a [`CheckCall`], and decodes the
//! authorizer's response as a [`CheckResult`].
//!
//! ```text
//! input ─► call ─► (sent by the proxy) ─► result: allowed, with header mutations ─ denied, with a response
//!                                      └► error ─► on_error: deny, or fail open
//! ```

mod check_result;
mod grpc;
mod http;

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use ::http::header::{self, HeaderMap, HeaderName};
use ::http::{StatusCode, request, response};
use bytes::Bytes;
use proto::waypoint as wire;

pub use self::check_result::{CheckResult, DeniedResponse, HeaderMutations};
use self::http::HttpCheckConfig;
use crate::format::Variables;
use crate::provider::ProviderService;
pub use crate::provider::{CheckCall, CheckError};

/// Maximum bytes read from the body of an authorizer's response.
pub const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// Maximum bytes of a request body that are buffered for a check.
const MAX_BUFFERED_BYTES: u32 = 1 << 20;

/// Istio's default for an ext_authz extension provider. Envoy's own default, 200 ms, does not apply.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);

/// An external authorization service. Istio calls it a provider: an entry of `meshConfig.extensionProviders`, which
/// CUSTOM policies refer to by name.
#[derive(Debug)]
pub struct Authorizer {
    pub name: Box<str>,
    /// Its configuration, or why that is invalid.
    pub config: Result<ExtAuthzConfig, Box<str>>,
}

/// How to call an authorizer.
#[derive(Debug)]
pub struct ExtAuthzConfig {
    pub service: ProviderService,
    pub on_error: OnError,
    /// Set if the request body is included in the check.
    pub body: Option<BodyLimit>,
    protocol: Protocol,
}

/// What happens to a request when the check ends in an error, such as a timeout, rather than in an allow or a deny.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnError {
    FailOpen,
    Deny(StatusCode),
}

/// How much of the request body is included in a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BodyLimit {
    pub max_bytes: usize,
    /// Whether a longer body is truncated. If not, the request gets a 413.
    pub allow_partial: bool,
    /// gRPC only: sends the body in `raw_body` rather than as UTF-8 text in `body` (Istio's `packAsBytes`).
    pack_as_bytes: bool,
}

#[derive(Debug)]
enum Protocol {
    /// With the only request headers that a check includes; empty for all.
    Grpc(Box<[String]>),
    Http(HttpCheckConfig),
}

/// The request attributes that are sent to an authorizer.
#[derive(Debug, Clone, Copy)]
pub struct CheckInput<'r> {
    pub head: &'r request::Parts,
    pub authority: &'r str,
    /// Normalized.
    pub path_and_query: &'r str,
    pub body: Option<&'r BufferedBody>,
    pub source: CheckPeer<'r>,
    pub destination: CheckPeer<'r>,
    pub time: SystemTime,
    /// The same request, for the variables in added headers.
    pub variables: Option<&'r dyn Variables>,
}

/// The part of a request body that is included in a check.
#[derive(Debug, Clone)]
pub struct BufferedBody {
    pub bytes: Bytes,
    /// False if the body was truncated.
    pub complete: bool,
}

/// The source or destination of the checked request.
#[derive(Debug, Clone, Copy)]
pub struct CheckPeer<'r> {
    pub address: SocketAddr,
    /// A SPIFFE ID; empty if unknown.
    pub principal: &'r str,
}

/// Indicates to the authorizer whether the body was truncated.
const PARTIAL_BODY: HeaderName = HeaderName::from_static("x-envoy-auth-partial-body");

impl Authorizer {
    /// Compiles an authorizer. An invalid configuration is kept as an error, and requests that need it are denied.
    pub fn compile(authorizer: &wire::Authorizer) -> Self {
        let invalid_reason = authorizer.invalid.as_str();
        let config = match invalid_reason {
            "" => ExtAuthzConfig::compile(authorizer).map_err(Into::into),
            reason => Err(reason.into()),
        };
        Self {
            name: authorizer.name.as_str().into(),
            config,
        }
    }
}

impl ExtAuthzConfig {
    fn compile(authorizer: &wire::Authorizer) -> Result<Self, String> {
        let service = ProviderService::compile(
            &authorizer.namespace,
            &authorizer.hostname,
            authorizer.port,
            authorizer
                .timeout
                .map_or(Ok(DEFAULT_TIMEOUT), Duration::try_from)
                .unwrap_or_default(),
        )?;
        let on_error = match (authorizer.fail_open, authorizer.status_on_error) {
            (true, _) => OnError::FailOpen,
            (false, 0) => OnError::Deny(StatusCode::FORBIDDEN),
            (false, status) => {
                let code = u16::try_from(status).ok();
                let code = code.and_then(|code| StatusCode::from_u16(code).ok());
                let code = code.filter(|code| !code.is_informational());
                OnError::Deny(code.ok_or_else(|| format!("{status} is not a valid status code"))?)
            }
        };
        let body = authorizer.body.as_ref().map(|body| match body.max_bytes {
            max_bytes @ 1..=MAX_BUFFERED_BYTES => Ok(BodyLimit {
                max_bytes: max_bytes as usize,
                allow_partial: body.allow_partial,
                pack_as_bytes: body.as_bytes,
            }),
            max_bytes => Err(format!(
                "cannot buffer {max_bytes} bytes of the request body"
            )),
        });
        Ok(Self {
            service,
            on_error,
            body: body.transpose()?,
            protocol: match &authorizer.protocol {
                Some(wire::authorizer::Protocol::Grpc(())) => {
                    Protocol::Grpc(authorizer.grpc_request_headers.as_slice().into())
                }
                Some(wire::authorizer::Protocol::Http(http)) => {
                    Protocol::Http(HttpCheckConfig::compile(http)?)
                }
                None => return Err("unsupported protocol".to_owned()),
            },
        })
    }

    /// Whether it uses gRPC, and therefore HTTP/2.
    pub fn is_grpc(&self) -> bool {
        matches!(self.protocol, Protocol::Grpc(_))
    }

    /// Encodes a check.
    ///
    /// # Errors
    /// If the path or host cannot be encoded.
    pub fn encode(&self, input: &CheckInput<'_>) -> Result<CheckCall, CheckError> {
        match &self.protocol {
            Protocol::Grpc(headers) => Ok(grpc::encode(self, headers, input)),
            Protocol::Http(config) => config.encode(input),
        }
    }

    /// Encodes the check of a TCP connection, which only gRPC can describe.
    pub fn encode_connection(
        &self,
        source: CheckPeer<'_>,
        destination: CheckPeer<'_>,
    ) -> CheckCall {
        grpc::encode_connection(self, source, destination)
    }

    /// Decodes the authorizer's response.
    ///
    /// # Errors
    /// If the response is an error or is malformed.
    pub fn decode(
        &self,
        head: &response::Parts,
        body: Bytes,
        trailers: Option<&HeaderMap>,
    ) -> Result<CheckResult, CheckError> {
        match &self.protocol {
            Protocol::Grpc(_) => grpc::decode(head, &body, trailers),
            Protocol::Http(config) => config.decode(head, body),
        }
    }
}

/// Whether a header is hop-by-hop or specific to one message, so that it must not be copied to another.
fn is_reserved_header(name: &HeaderName) -> bool {
    const RESERVED: [HeaderName; 12] = [
        header::CONNECTION,
        header::CONTENT_LENGTH,
        header::EXPECT,
        header::HOST,
        header::TE,
        header::TRAILER,
        header::TRANSFER_ENCODING,
        header::UPGRADE,
        HeaderName::from_static("http2-settings"),
        HeaderName::from_static("keep-alive"),
        HeaderName::from_static("proxy-connection"),
        HeaderName::from_static("x-envoy-auth-headers-to-remove"),
    ];
    RESERVED.contains(name)
}

#[cfg(test)]
mod tests;
