// SPDX-License-Identifier: Apache-2.0
//! Local replies: responses that the waypoint generates itself, with a status, a response flag and a short body.

use std::sync::Arc;

use admin_api::cause::{Cause, Code};
use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderValue};
use http::{HeaderName, Response, StatusCode};
use l7_rules::authz::ext_authz::DeniedResponse;
use l7_rules::authz::jwt::JwtError;
use l7_rules::gateway_policy::{ErrorPage, ErrorSource};
use l7_rules::rate_limit::RateLimitStatus;
use l7_rules::route::{DirectResponse, LocalAction, RouteError};
use l7_rules::validate::InvalidRequest;
use l7_rules::validate::path::PathError;

use super::gateway_policy::describe_page;
use crate::body::AnyBody;
use crate::failure::{Denial, Failure, Flag, PluginFault, grpc_status_for};
use crate::telemetry::request_record::RequestRecord;

const OVERLOADED: HeaderName = HeaderName::from_static("x-envoy-overloaded");
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
const INVALID_ROUTE: &[u8] = b"invalid route configuration\n";
/// Maximum length of the `grpc-message` header.
const MAX_GRPC_MESSAGE_BYTES: usize = 1024;

pub(crate) struct LocalReply {
    status: StatusCode,
    headers: Box<HeaderMap>,
    flag: Flag,
    /// For the access log.
    reason: String,
    /// Set if it says more than the flag.
    cause: Option<Box<Cause>>,
    grpc_status: Option<u8>,
    /// Overrides the default body, which describes the flag.
    body: Option<Bytes>,
    kind: ReplyKind,
    source: ErrorSource,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ReplyKind {
    Error,
    /// It has no body and no gRPC status.
    Success,
    /// The stream is reset instead.
    #[cfg(feature = "wasm")]
    Reset,
}

impl LocalReply {
    pub(crate) fn new(status: StatusCode, flag: Flag, reason: impl Into<String>) -> Self {
        Self {
            status,
            headers: Box::default(),
            flag,
            reason: reason.into(),
            cause: None,
            grpc_status: None,
            body: None,
            kind: ReplyKind::Error,
            source: ErrorSource::Gateway,
        }
    }

    fn for_failure(failure: &Failure) -> Self {
        Self::new(failure.status(), failure.flag(), failure.to_string()).with_cause(failure.cause())
    }

    pub(crate) fn with_cause(mut self, cause: Cause) -> Self {
        self.cause = Some(Box::new(cause));
        self
    }

    fn take_cause(&mut self) -> Cause {
        self.cause
            .take()
            .map_or_else(|| self.flag.code().into(), |cause| *cause)
    }

    /// A reply that is not an error, such as a redirect or a CORS preflight.
    pub(crate) fn success(status: StatusCode, headers: HeaderMap, reason: &str) -> Self {
        Self {
            headers: Box::new(headers),
            kind: ReplyKind::Success,
            ..Self::new(status, Flag::None, reason)
        }
    }

    /// The reply for a route action that needs no endpoint. Records its rule.
    pub(crate) fn for_route(action: LocalAction<'_>, record: &mut RequestRecord) -> Self {
        let (rule, reply) = match action {
            LocalAction::Redirect {
                rule,
                status,
                location,
                edits,
            } => {
                let mut headers = HeaderMap::new();
                headers.insert(header::LOCATION, location);
                edits.apply(&mut headers);
                let reply = Self::success(status, headers, "redirected");
                (Some(rule), reply)
            }
            LocalAction::Preflight {
                status,
                rule,
                headers,
            } => (Some(rule), Self::success(status, headers, "preflight")),
            LocalAction::Direct {
                rule,
                response,
                edits,
            } => {
                let mut headers = HeaderMap::new();
                edits.apply(&mut headers);
                (Some(rule), Self::direct(response, headers))
            }
            LocalAction::Reject { rule, reason } => {
                let mut reply = Self::route_error(reason);
                let objects = rule.map(|rule| super::simulate::route_object(&rule.name));
                let cause = Cause::new(reply.take_cause().code, objects);
                (rule, reply.with_cause(cause))
            }
        };
        if let Some(rule) = rule {
            record.set_route(Arc::clone(&rule.text));
        }
        reply
    }

    /// A route's direct response.
    fn direct(response: &DirectResponse, headers: HeaderMap) -> Self {
        Self {
            headers: Box::new(headers),
            body: Some(response.body.clone()),
            source: ErrorSource::Application,
            ..Self::new(response.status, Flag::None, "direct response")
        }
    }

    pub(crate) fn malformed(reason: &str) -> Self {
        let flag = Flag::DownstreamProtocolError;
        Self::new(StatusCode::BAD_REQUEST, flag, reason)
    }

    /// A 502 for an invalid upstream response.
    pub(crate) fn bad_gateway(reason: &str) -> Self {
        let flag = Flag::UpstreamConnectionTermination;
        Self::new(StatusCode::BAD_GATEWAY, flag, reason)
    }

    /// A denial by policy. Only the log names the policy; the body does not.
    pub(crate) fn denied(denial: &Denial) -> Self {
        Self {
            cause: Some(Box::new(Cause::clone(&denial.cause))),
            body: Some(Bytes::from_static(b"RBAC: access denied")),
            ..Self::new(StatusCode::FORBIDDEN, Flag::Denied, &*denial.text)
        }
    }

    /// A denial by ext_authz, with the authorizer's status, headers and body.
    pub(crate) fn ext_authz_denied(denied: DeniedResponse, reason: impl Into<String>) -> Self {
        Self {
            headers: Box::new(denied.headers),
            body: Some(denied.body),
            source: ErrorSource::Application,
            ..Self::new(denied.status, Flag::ExternalAuthorization, reason)
        }
    }

    /// The response to an invalid JWT, with the reason in the body. `realm` is the requested URL.
    pub(crate) fn unauthorized(error: JwtError, realm: &str) -> Self {
        let mut headers = HeaderMap::new();
        // RFC 6750 §3.1: no error code if the request has no token.
        let code = if error == JwtError::Missing {
            ""
        } else {
            ", error=\"invalid_token\""
        };
        let challenge = format!("Bearer realm=\"{realm}\"{code}");
        if let Ok(challenge) = HeaderValue::from_bytes(challenge.as_bytes()) {
            headers.insert(header::WWW_AUTHENTICATE, challenge);
        }
        let failure = Failure::Jwt(error);
        Self {
            headers: Box::new(headers),
            body: Some(error.to_string().into()),
            ..Self::for_failure(&failure)
        }
    }

    /// A 429 with the rate limit headers.
    pub(crate) fn rate_limited(failure: &Failure, status: RateLimitStatus) -> Self {
        let mut headers = HeaderMap::new();
        status.write_headers(&mut headers);
        Self {
            headers: Box::new(headers),
            ..Self::for_failure(failure)
        }
    }

    pub(crate) fn route_error(reason: RouteError<'_>) -> Self {
        let flag = match reason {
            RouteError::NoRoute => Flag::NoRoute,
            RouteError::NoCluster(_) => Flag::NoCluster,
            RouteError::NoHost => Flag::DownstreamProtocolError,
            RouteError::Fault(_) => Flag::FaultInjected,
            _ => Flag::None,
        };
        let body: Option<&[u8]> = match reason {
            // Envoy's text, which fault injection tests look for.
            RouteError::Fault(_) => Some(b"fault filter abort"),
            // The reason may name objects and files, which clients must not see.
            RouteError::InvalidRule(_) | RouteError::InvalidBackend(_) => Some(INVALID_ROUTE),
            _ => None,
        };
        let code = match reason {
            RouteError::Origin => Code::Denied,
            _ if flag == Flag::None => Code::InvalidRoute,
            _ => flag.code(),
        };
        Self {
            cause: Some(Box::new(code.into())),
            body: body.map(Bytes::from_static),
            grpc_status: reason.grpc_status(),
            ..Self::new(reason.status(), flag, reason.to_string())
        }
    }

    /// For a visitor from outside the mesh: the body names only the status, unless a route, a policy or a plugin has set one.
    pub(crate) fn hide_details(&mut self) {
        if self.body.as_ref().is_none_or(|body| *body == INVALID_ROUTE) {
            let phrase = self.status.canonical_reason().unwrap_or("Error");
            self.body = Some(format!("{phrase}\n").into());
        }
    }

    /// Its status and who has written its body, unless it has none.
    pub(crate) fn error(&self) -> Option<(StatusCode, ErrorSource)> {
        (self.kind == ReplyKind::Error).then_some((self.status, self.source))
    }

    pub(crate) fn set_page(&mut self, page: &ErrorPage) {
        describe_page(page, &mut self.headers);
        self.body = Some(page.body.clone());
    }

    /// Adds it to an explanation. A redirect, or a direct response that is no error, is a call that works.
    pub(super) fn describe(mut self, decision: &mut admin_api::explain::Decision) {
        let status = self.status.as_u16();
        decision.status = Some(status);
        if status >= 400 {
            decision.allowed = false;
            decision.cause = self.take_cause();
            decision.reason = self.reason;
            return;
        }
        let location = self.headers.get(header::LOCATION);
        decision.location = location.map(|location| location.to_str().unwrap_or("?").to_owned());
        decision.destination = Some(match &decision.location {
            Some(location) => format!("{status} to {location}"),
            None => self.reason,
        });
    }

    /// Builds the response, and records its flag and reason.
    pub(crate) fn into_response(mut self, record: &mut RequestRecord) -> Response<AnyBody> {
        // As in Envoy, some failures have no flag.
        let has_failed = self.cause.is_some() || self.flag != Flag::None;
        let cause = self.take_cause();
        let (status, flag, reason, body) = (self.status, self.flag, self.reason, self.body);
        record.set_response_flag(flag, reason.clone());
        if flag.is_listed() || status == StatusCode::MISDIRECTED_REQUEST {
            record.push_recent_failure(flag, &reason, cause.clone());
        }
        if has_failed {
            record.set_cause(cause);
        }
        let mut response = Response::new(());
        *response.headers_mut() = *self.headers;
        #[cfg(feature = "wasm")]
        if self.kind == ReplyKind::Reset {
            // hyper discards the headers of a body that fails at once.
            *response.status_mut() = status;
            return response.map(|()| crate::body::failing(reason));
        }
        let headers = response.headers_mut();
        if record.is_grpc() && self.kind == ReplyKind::Error {
            // A gRPC error is a trailers-only response with status 200.
            let code = self.grpc_status.unwrap_or_else(|| grpc_status_for(status));
            let grpc = HeaderValue::from_static("application/grpc");
            headers.insert(header::CONTENT_TYPE, grpc);
            headers.insert(GRPC_STATUS, HeaderValue::from(u16::from(code)));
            let message = match &body {
                None if flag == Flag::None => reason.as_str().into(),
                Some(text) if !text.is_empty() => String::from_utf8_lossy(text.trim_ascii_end()),
                _ => flag_description(flag).into(),
            };
            if let Ok(message) = HeaderValue::from_bytes(
                sanitize_grpc_message(message.get(..MAX_GRPC_MESSAGE_BYTES).unwrap_or(&message))
                    .as_bytes(),
            ) {
                headers.insert(GRPC_MESSAGE, message);
            }
            record.record_response(StatusCode::OK, response.headers());
            return response.map(|()| crate::body::empty());
        }
        *response.status_mut() = status;
        if self.kind == ReplyKind::Success {
            record.record_response(status, response.headers());
            return response.map(|()| crate::body::empty());
        }
        let text = match (body, flag) {
            (Some(body), _) => body,
            (None, Flag::None) => format!("{reason}\n").into(),
            (None, _) => format!("{}: {}\n", flag.as_str(), flag_description(flag)).into(),
        };
        if !text.is_empty() {
            let plain = HeaderValue::from_static("text/plain");
            let headers = response.headers_mut();
            headers.entry(header::CONTENT_TYPE).or_insert(plain);
        }
        record.record_response(status, response.headers());
        if record.method() == http::Method::HEAD {
            // hyper would send the body to an HTTP/2 client, for which that is a protocol error.
            response
                .headers_mut()
                .insert(header::CONTENT_LENGTH, text.len().into());
            return response.map(|()| crate::body::empty());
        }
        response.map(|()| crate::body::text(text))
    }
}

#[cfg(feature = "wasm")]
impl LocalReply {
    pub(crate) fn from_plugin(reply: crate::plugin::runtime::PluginReply) -> Self {
        let reason = reply.failure().to_string();
        Self {
            headers: Box::new(reply.headers),
            body: Some(reply.body),
            source: ErrorSource::Application,
            grpc_status: reply.grpc_status,
            ..Self::new(reply.status, Flag::None, reason)
        }
    }

    pub(crate) fn reset(failure: Failure) -> Self {
        Self {
            kind: ReplyKind::Reset,
            ..failure.into()
        }
    }

    pub(crate) fn is_reset(&self) -> bool {
        self.kind == ReplyKind::Reset
    }

    pub(crate) fn into_reason(self) -> String {
        self.reason
    }
}

/// The generic text for the client; the details go only to the log.
fn flag_description(flag: Flag) -> &'static str {
    match flag {
        Flag::None => "",
        Flag::NoRoute => "no route",
        Flag::NoCluster => "no cluster",
        Flag::NoHealthyUpstream => "no healthy upstream",
        Flag::UpstreamConnectionFailure => "upstream connection failure",
        Flag::UpstreamConnectionTermination => "upstream connection termination",
        Flag::UpstreamTimeout => "upstream request timeout",
        Flag::UpstreamRetryLimit => "upstream retry limit exceeded",
        Flag::Overflow => "overflow",
        Flag::RateLimited => "too many requests",
        Flag::RateLimitServiceError => "rate limit service error",
        Flag::DownstreamConnectionTermination => "client gone",
        Flag::DownstreamProtocolError => "malformed request",
        Flag::Denied => "access denied",
        Flag::ExternalAuthorization => "not authorized",
        Flag::Identity => "identity error",
        Flag::FaultInjected => "fault injected",
        Flag::NoFilterConfig => "plugin not loaded",
        Flag::PluginError => "plugin error",
    }
}

/// Replaces the characters that `grpc-message` would have to percent-encode.
fn sanitize_grpc_message(text: &str) -> String {
    text.chars()
        .map(|c| match c {
            ' '..='~' if c != '%' => c,
            _ => '?',
        })
        .collect()
}

impl From<InvalidRequest> for LocalReply {
    fn from(error: InvalidRequest) -> Self {
        let flag = match error {
            InvalidRequest::Connect => Flag::NoRoute,
            _ => Flag::DownstreamProtocolError,
        };
        let mut reply = Self::new(error.status(), flag, error.to_string());
        if error.closes_connection() {
            let close = HeaderValue::from_static("close");
            reply.headers.insert(header::CONNECTION, close);
        }
        reply
    }
}

impl From<PathError> for LocalReply {
    fn from(error: PathError) -> Self {
        Self::malformed(&error.to_string())
    }
}

impl From<Failure> for LocalReply {
    fn from(failure: Failure) -> Self {
        if let Failure::Denied(denial) = &failure {
            return Self::denied(denial);
        }
        if let Failure::Redirected { status, location } = failure {
            return Self::success(
                status,
                HeaderMap::from_iter([(header::LOCATION, location)]),
                "redirected",
            );
        }

        let mut reply = Self::for_failure(&failure);
        // Envoy's bodies.
        reply.body = match failure {
            Failure::Plugin {
                fault: PluginFault::Trapped,
                ..
            } => Some(Bytes::new()),
            Failure::Plugin {
                fault: PluginFault::RequestTooLarge,
                ..
            } => Some("Payload Too Large".into()),
            _ => None,
        };
        if reply.flag == Flag::Overflow {
            // Envoy's header, on which some clients back off.
            reply
                .headers
                .insert(OVERLOADED, HeaderValue::from_static("true"));
        }
        reply
    }
}
