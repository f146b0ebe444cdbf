// SPDX-License-Identifier: Apache-2.0
//! ext_authz over HTTP. The check uses the request's own method and path. Status 200 allows, 1xx and 5xx are errors,
//! and any other status denies.

use ::attributes::format::Use;
use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::uri::PathAndQuery;
use http::{StatusCode, response};
use proto::waypoint as wire;

use super::check_result::{AppendAction, HeaderMutation};
use super::{
    CheckCall, CheckError, CheckInput, CheckResult, DeniedResponse, HeaderMutations, PARTIAL_BODY,
    is_reserved_header,
};
use crate::authz::rbac::{Case, Pattern};
use crate::format::Format;
use crate::validate;

const HEADERS_TO_REMOVE: HeaderName = HeaderName::from_static("x-envoy-auth-headers-to-remove");

/// Which request headers are sent to the authorizer, and which of its response headers are used.
#[derive(Debug)]
pub(super) struct HttpCheckConfig {
    path_prefix: Box<str>,
    /// The client's headers that the check includes, besides `Authorization`.
    request_headers: HeaderNameMatcher,
    /// Headers that are set on every check (Istio's `includeAdditionalHeadersInCheck`).
    additional_headers: Box<[(HeaderName, AddedValue)]>,
    /// The authorizer's response headers that are set on an allowed request to the upstream.
    upstream_on_allow: HeaderNameMatcher,
    /// The authorizer's response headers that a denied client receives. `None`: all of them.
    downstream_on_deny: Option<HeaderNameMatcher>,
    /// The authorizer's response headers that are appended to the upstream's response to an allowed client.
    downstream_on_allow: HeaderNameMatcher,
    /// Whether it is an ExternalAuth filter.
    is_gateway_api: bool,
    /// The request headers that only the authorizer may set.
    reserved_for_authorizer: Box<[HeaderName]>,
}

#[derive(Debug)]
enum AddedValue {
    Fixed(HeaderValue),
    Formatted(Format),
}

/// Matches header names, ignoring case. Reuses the string matcher of RBAC, which has the same exact, prefix and suffix
/// forms.
#[derive(Debug)]
struct HeaderNameMatcher(Box<[Pattern]>);

impl HeaderNameMatcher {
    fn compile(patterns: &[wire::Pattern]) -> Result<Self, String> {
        let compiled = patterns.iter();
        let compiled = compiled.map(|pattern| Pattern::compile(pattern, Case::Insensitive));
        compiled.collect::<Result<_, _>>().map(Self)
    }

    fn matches(&self, name: &HeaderName) -> bool {
        let mut patterns = self.0.iter();
        patterns.any(|pattern| pattern.matches(name.as_str(), Case::Insensitive))
    }
}

impl HttpCheckConfig {
    pub(super) fn compile(http: &wire::HttpAuthorizer) -> Result<Self, String> {
        let additional = http.added_headers.iter().map(|added| {
            let (name, value) = (
                added.name.parse::<HeaderName>(),
                HeaderValue::from_bytes(added.value.as_bytes()),
            );
            match (name, value) {
                (Ok(name), Ok(value)) => Ok(match &*added.format {
                    "" => (name, AddedValue::Fixed(value)),
                    text => (
                        name,
                        AddedValue::Formatted(Format::compile(text, Use::Header)),
                    ),
                }),
                _ => Err(format!("{:?} is not a valid header", added.name)),
            }
        });
        let on_deny = HeaderNameMatcher::compile(&http.downstream_on_deny)?;
        let request_headers = HeaderNameMatcher::compile(&http.request_headers)?;

        // A backend would take the client's value for the authorizer's, whenever that sets none.
        let mut reserved_for_authorizer = Vec::new();
        for pattern in &http.upstream_on_allow {
            if let Some(wire::pattern::Kind::Exact(name)) = &pattern.kind
                && http.gateway_api
                && let Ok(name) = name.parse::<HeaderName>()
                && name != header::AUTHORIZATION
                && !request_headers.matches(&name)
            {
                reserved_for_authorizer.push(name);
            }
        }

        Ok(Self {
            path_prefix: http.path_prefix.as_str().into(),
            request_headers,
            is_gateway_api: http.gateway_api,
            reserved_for_authorizer: reserved_for_authorizer.into(),
            additional_headers: additional.collect::<Result<_, String>>()?,
            upstream_on_allow: HeaderNameMatcher::compile(&http.upstream_on_allow)?,
            downstream_on_deny: (!http.downstream_on_deny.is_empty()).then_some(on_deny),
            downstream_on_allow: HeaderNameMatcher::compile(&http.downstream_on_allow)?,
        })
    }

    pub(super) fn encode(&self, input: &CheckInput<'_>) -> Result<CheckCall, CheckError> {
        let path = format!("{}{}", self.path_prefix, input.path_and_query);
        let path = PathAndQuery::try_from(path).map_err(|_| CheckError::Encode("invalid path"))?;
        let host = HeaderValue::from_bytes(input.authority.as_bytes());
        let host = host.map_err(|_| CheckError::Encode("invalid host"))?;
        let mut headers = HeaderMap::new();
        for (name, value) in &input.head.headers {
            let is_forwarded = *name == header::AUTHORIZATION || self.request_headers.matches(name);
            if is_forwarded && !is_reserved_header(name) {
                headers.append(name, value.clone());
            }
        }
        for (name, value) in &self.additional_headers {
            let value = match value {
                AddedValue::Fixed(value) => Some(value.clone()),
                AddedValue::Formatted(format) => input
                    .variables
                    .and_then(|request| request.header_value(format)),
            };

            // The authorizer would take the client's value for the proxy's.
            match value.filter(|value| !value.is_empty()) {
                Some(value) => headers.insert(name, value),
                None => headers.remove(name),
            };
        }
        headers.insert(header::HOST, host);
        let mut body = Bytes::new();
        if let Some(buffered) = input.body {
            let partial = if buffered.complete { "false" } else { "true" };
            headers.insert(PARTIAL_BODY, HeaderValue::from_static(partial));
            body = buffered.bytes.clone();
        }
        if self.is_gateway_api {
            headers.insert(header::CONTENT_LENGTH, body.len().into());
        }
        Ok(CheckCall {
            method: input.head.method.clone(),
            path,
            headers,
            body,
        })
    }

    pub(super) fn decode(
        &self,
        head: &response::Parts,
        body: Bytes,
    ) -> Result<CheckResult, CheckError> {
        if head.status.is_server_error() || head.status.is_informational() {
            return Err(CheckError::Status(head.status.as_u16()));
        }
        // The headers that `Connection` names are hop-by-hop too.
        let mut headers = head.headers.clone();
        validate::remove_hop_by_hop(&mut headers);
        let response_headers = || headers.iter().filter(|(name, _)| !is_reserved_header(name));
        if head.status != StatusCode::OK {
            let is_forwarded = |name: &HeaderName| match &self.downstream_on_deny {
                None => true,
                Some(names) => {
                    matches!(*name, header::WWW_AUTHENTICATE | header::LOCATION)
                        || names.matches(name)
                }
            };
            let forwarded = response_headers().filter(|(name, _)| is_forwarded(name));
            return Ok(CheckResult::Denied(DeniedResponse {
                status: head.status,
                headers: forwarded
                    .map(|(name, value)| (name.clone(), value.clone()))
                    .collect(),
                body,
            }));
        }
        let removed = head.headers.get_all(HEADERS_TO_REMOVE).iter();
        let removed = removed.filter_map(|value| value.to_str().ok());
        let removed = removed.flat_map(|value| value.split(','));
        let removed = removed.filter_map(|name| name.trim().parse::<HeaderName>().ok());
        let removed = removed.chain(self.reserved_for_authorizer.iter().cloned());
        let mut upstream: Vec<HeaderMutation> = Vec::new();
        for (name, value) in
            response_headers().filter(|(name, _)| self.upstream_on_allow.matches(name))
        {
            // The authorizer's values for a name, taken together, replace the client's.
            let is_first = upstream.iter().all(|mutation| mutation.name != *name);
            upstream.push(HeaderMutation {
                name: name.clone(),
                value: value.clone(),
                action: if is_first {
                    AppendAction::Set
                } else {
                    AppendAction::Append
                },
            });
        }
        let downstream =
            response_headers().filter(|(name, _)| self.downstream_on_allow.matches(name));
        Ok(CheckResult::Allowed(HeaderMutations {
            remove: removed.filter(|name| !is_reserved_header(name)).collect(),
            upstream,
            downstream: downstream
                .map(|(name, value)| HeaderMutation {
                    name: name.clone(),
                    value: value.clone(),
                    action: AppendAction::Append,
                })
                .collect(),
        }))
    }
}
