// SPDX-License-Identifier: Apache-2.0
//! Translates the matches and filters of a validated route rule for a sidecar, inbound or outbound.

use linkerd2_proxy_api::grpc_route::{GrpcFailureInjector, GrpcRouteMatch, GrpcRpcMatch};
use linkerd2_proxy_api::http_route::{
    self as api, header_match, host_match, path_match, path_modifier, query_param_match,
};
use linkerd2_proxy_api::http_types::{Headers, headers};
use proto::waypoint::value_match::Value;
use proto::waypoint::{self as wire, http_filter, path_rewrite};

use crate::convert;

const GRPC_PERMISSION_DENIED: u32 = 7;
const GRPC_INTERNAL: u32 = 13;

/// A filter that a sidecar has, at least for outbound HTTP.
#[derive(Debug, Clone)]
pub(crate) enum Filter {
    RequestHeaders(api::RequestHeaderModifier),
    ResponseHeaders(api::ResponseHeaderModifier),
    Redirect(api::RequestRedirect),
    Fail(Failure),
}

/// The response to every request.
#[derive(Debug, Clone)]
pub(crate) enum Failure {
    /// 500, with the reason.
    Invalid(String),
    /// 403, with the reason.
    Forbidden(String),
}

impl Failure {
    pub(crate) fn unsupported(filter: &str) -> Self {
        Self::Invalid(format!(
            "a Linkerd sidecar cannot apply the route's {filter} filter"
        ))
    }

    pub(crate) fn http(self) -> api::HttpFailureInjector {
        let (status, message) = match self {
            Self::Invalid(reason) => (500, reason),
            Self::Forbidden(reason) => (403, reason),
        };
        api::HttpFailureInjector {
            status,
            message,
            ratio: None,
        }
    }

    pub(crate) fn grpc(self) -> GrpcFailureInjector {
        let (code, message) = match self {
            Self::Invalid(reason) => (GRPC_INTERNAL, reason),
            Self::Forbidden(reason) => (GRPC_PERMISSION_DENIED, reason),
        };
        GrpcFailureInjector {
            code,
            message,
            ratio: None,
        }
    }
}

/// The filters of a rule. An invalid rule fails its requests.
pub(crate) fn rule_filters(rule: &wire::HttpRule) -> Vec<Filter> {
    match rule.invalid.as_str() {
        "" => filters(&rule.filters),
        reason => vec![Filter::Fail(Failure::Invalid(reason.to_owned()))],
    }
}

/// A filter that a sidecar lacks fails the request, except for a mirror, on which no response depends.
pub(crate) fn filters(filters: &[wire::HttpFilter]) -> Vec<Filter> {
    let filter = |filter: &wire::HttpFilter| {
        Some(match filter.kind.as_ref()? {
            http_filter::Kind::RequestHeaders(modifier) => {
                Filter::RequestHeaders(request_headers(modifier))
            }
            http_filter::Kind::ResponseHeaders(modifier) => {
                let api::RequestHeaderModifier { add, set, remove } = request_headers(modifier);
                Filter::ResponseHeaders(api::ResponseHeaderModifier { add, set, remove })
            }
            http_filter::Kind::Redirect(to) => Filter::Redirect(redirect(to)),
            // The model turns a modifier of the Host header into this.
            http_filter::Kind::Rewrite(wire::Rewrite {
                hostname,
                path: None,
            }) => {
                let host = wire::Header {
                    name: "host".to_owned(),
                    value: hostname.clone(),
                };
                Filter::RequestHeaders(request_headers(&wire::HeaderModifier {
                    set: (!hostname.is_empty()).then_some(host).into_iter().collect(),
                    ..wire::HeaderModifier::default()
                }))
            }
            http_filter::Kind::Mirror(_) => return None,
            http_filter::Kind::Rewrite(_) => Filter::Fail(Failure::unsupported("URLRewrite")),
            http_filter::Kind::Cors(_) => Filter::Fail(Failure::unsupported("CORS")),
            http_filter::Kind::ExternalAuth(_) => {
                Filter::Fail(Failure::unsupported("ExternalAuth"))
            }
            http_filter::Kind::Unknown(_) | http_filter::Kind::Restricted(_) => {
                Filter::Fail(Failure::unsupported("ExtensionRef"))
            }
        })
    };
    filters.iter().filter_map(filter).collect()
}

fn request_headers(modifier: &wire::HeaderModifier) -> api::RequestHeaderModifier {
    let header = |header: &wire::Header| headers::Header {
        name: header.name.clone(),
        value: header.value.clone().into_bytes(),
    };
    let list = |list: &[wire::Header]| Headers {
        headers: list.iter().map(header).collect(),
    };
    api::RequestHeaderModifier {
        add: Some(list(&modifier.add)),
        set: Some(list(&modifier.set)),
        remove: modifier.remove.clone(),
    }
}

fn redirect(redirect: &wire::Redirect) -> api::RequestRedirect {
    let replace = redirect
        .path
        .as_ref()
        .and_then(|path| match path.kind.as_ref()? {
            path_rewrite::Kind::Full(path) => Some(path_modifier::Replace::Full(path.clone())),
            // A sidecar rejects a prefix without a leading slash.
            path_rewrite::Kind::Prefix(prefix) if prefix.is_empty() => {
                Some(path_modifier::Replace::Prefix("/".to_owned()))
            }
            path_rewrite::Kind::Prefix(prefix) => {
                Some(path_modifier::Replace::Prefix(prefix.clone()))
            }
            path_rewrite::Kind::Regex(_) => None,
        });
    api::RequestRedirect {
        scheme: (!redirect.scheme.is_empty()).then(|| redirect.scheme.as_str().into()),
        host: redirect.hostname.clone(),
        path: replace.map(|replace| api::PathModifier {
            replace: Some(replace),
        }),
        port: redirect.port,
        status: redirect.status,
    }
}

/// The labels of `*.suffix`, from the right. `None` for a name without a wildcard.
pub(crate) fn reverse_labels(hostname: &str) -> Option<Vec<String>> {
    let suffix = hostname.strip_prefix("*.")?;
    Some(suffix.rsplit('.').map(str::to_owned).collect())
}

pub(crate) fn hosts(hostnames: &[String]) -> Vec<api::HostMatch> {
    let host = |name: &String| api::HostMatch {
        r#match: Some(match reverse_labels(name) {
            Some(reverse_labels) => {
                host_match::Match::Suffix(host_match::Suffix { reverse_labels })
            }
            None => host_match::Match::Exact(name.clone()),
        }),
    };
    hostnames.iter().map(host).collect()
}

/// At least one match.
pub(crate) fn http_matches(rule: &wire::HttpRule) -> Vec<api::HttpRouteMatch> {
    match rule.matches.as_slice() {
        [] => vec![http_match(&wire::HttpMatch::default())],
        matches => matches.iter().map(http_match).collect(),
    }
}

fn http_match(of: &wire::HttpMatch) -> api::HttpRouteMatch {
    use wire::path_match::Kind;
    let path = match of.path.as_ref().and_then(|path| path.kind.clone()) {
        None => path_match::Kind::Prefix("/".to_owned()),
        Some(Kind::Exact(path)) => path_match::Kind::Exact(path),
        Some(Kind::Prefix(prefix) | Kind::Start(prefix)) => path_match::Kind::Prefix(prefix),
        Some(Kind::Regex(regex)) => path_match::Kind::Regex(regex),
    };
    let query = |of: &wire::ValueMatch| api::QueryParamMatch {
        name: of.name.clone(),
        value: of.value.clone().map(|value| match value {
            Value::Exact(text) => query_param_match::Value::Exact(text),
            Value::Regex(regex) => query_param_match::Value::Regex(regex),
        }),
    };
    api::HttpRouteMatch {
        path: Some(api::PathMatch { kind: Some(path) }),
        headers: of.headers.iter().map(header_match).collect(),
        query_params: of.query.iter().map(query).collect(),
        method: (!of.method.is_empty()).then(|| convert::method(&of.method)),
    }
}

fn header_match(of: &wire::ValueMatch) -> api::HeaderMatch {
    api::HeaderMatch {
        name: of.name.clone(),
        value: of.value.clone().map(|value| match value {
            Value::Exact(text) => header_match::Value::Exact(text.into_bytes()),
            Value::Regex(regex) => header_match::Value::Regex(regex),
        }),
    }
}

/// At least one match. A sidecar has no regular expressions for methods, so it compares one literally, as under Linkerd.
pub(crate) fn grpc_matches(rule: &wire::HttpRule) -> Vec<GrpcRouteMatch> {
    let grpc_match = |of: &wire::HttpMatch| {
        let wire::GrpcMethodMatch {
            service, method, ..
        } = of.grpc.clone().unwrap_or_default();
        GrpcRouteMatch {
            rpc: Some(GrpcRpcMatch { service, method }),
            headers: of.headers.iter().map(header_match).collect(),
        }
    };
    match rule.matches.as_slice() {
        [] => vec![grpc_match(&wire::HttpMatch::default())],
        matches => matches.iter().map(grpc_match).collect(),
    }
}
