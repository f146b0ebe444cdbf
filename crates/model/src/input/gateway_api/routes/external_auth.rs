// SPDX-License-Identifier: Apache-2.0
//! Parses the ExternalAuth filter. Any mistake in it makes its rule respond with 500.

use std::sync::Arc;
use std::time::Duration;

use proto::waypoint as wire;
use proto::waypoint::authorizer::Protocol;

use super::matching::is_uri_path;
use crate::input::route::{BackendRef, Filter, RouteErrors, reference, values};

const MAX_HEADERS: usize = 64;
const MAX_BODY_BYTES: u32 = 1 << 20;
/// The API has no field for it.
const TIMEOUT: Duration = Duration::from_secs(10);

/// `allowedResponseHeaders` must not list these, because they could smuggle a request.
const CONTROL_HEADERS: [&str; 14] = [
    "authority",
    "connection",
    "content-length",
    "expect",
    "host",
    "http2-settings",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

pub(super) fn parse(
    spec: &kinds::ExternalAuthFilter,
    at: &str,
    namespace: &Arc<str>,
    errors: &mut RouteErrors,
) -> Filter {
    let at = format!("{at}.externalAuth");
    errors.add_unknown(&at, &spec.unknown_fields);
    let mut authorizer = wire::Authorizer {
        timeout: TIMEOUT.try_into().ok(),
        body: spec
            .forward_body
            .as_ref()
            .and_then(|spec| body(spec, &at, errors)),
        ..wire::Authorizer::default()
    };

    match (spec.protocol.as_str(), &spec.http, &spec.grpc) {
        ("HTTP", settings, None) => {
            let settings = settings.clone().unwrap_or_default();
            authorizer.protocol = Some(Protocol::Http(http(
                &settings,
                &format!("{at}.http"),
                errors,
            )));
        }
        ("GRPC", None, settings) => {
            let settings = settings.clone().unwrap_or_default();
            let at = format!("{at}.grpc");
            errors.add_unknown(&at, &settings.unknown_fields);
            authorizer.protocol = Some(Protocol::Grpc(()));
            authorizer.grpc_request_headers = header_names(
                &settings.allowed_headers,
                &format!("{at}.allowedHeaders"),
                errors,
            );
        }
        ("HTTP", ..) => errors.add(format!("{at}.grpc"), "needs the protocol GRPC"),
        ("GRPC", ..) => errors.add(format!("{at}.http"), "needs the protocol HTTP"),
        (other, ..) => errors.add(
            format!("{at}.protocol"),
            format!("{other:?} is neither HTTP nor GRPC"),
        ),
    }

    let field = format!("{at}.backendRef");
    errors.add_unknown(&field, &spec.backend_ref.unknown_fields);
    Filter::ExternalAuth {
        target: BackendRef {
            field,
            reference: reference::parse(&spec.backend_ref, namespace),
        },
        authorizer: Box::new(authorizer),
    }
}

fn http(spec: &kinds::HttpAuthConfig, at: &str, errors: &mut RouteErrors) -> wire::HttpAuthorizer {
    errors.add_unknown(at, &spec.unknown_fields);
    let path = &spec.path;
    if !(path.is_empty() || path.starts_with('/') && is_uri_path(path)) {
        errors.add(
            format!("{at}.path"),
            format!("{path:?} is not a valid path"),
        );
    }

    for (position, name) in spec
        .allowed_response_headers
        .iter()
        .take(MAX_HEADERS)
        .enumerate()
    {
        if CONTROL_HEADERS
            .iter()
            .any(|control| control.eq_ignore_ascii_case(name))
        {
            errors.add(
                format!("{at}.allowedResponseHeaders[{position}]"),
                format!("{name:?} is a control header, and must not be copied"),
            );
        }
    }

    let mut patterns = |names: &[String], field: &str| {
        let names = header_names(names, &format!("{at}.{field}"), errors).into_iter();
        let exact = |name| wire::Pattern {
            kind: Some(wire::pattern::Kind::Exact(name)),
        };
        names.map(exact).collect()
    };
    wire::HttpAuthorizer {
        // The request's own path follows it.
        path_prefix: path.trim_end_matches('/').to_owned(),
        request_headers: patterns(&spec.allowed_headers, "allowedHeaders"),
        upstream_on_allow: patterns(&spec.allowed_response_headers, "allowedResponseHeaders"),
        gateway_api: true,
        ..wire::HttpAuthorizer::default()
    }
}

fn header_names(names: &[String], at: &str, errors: &mut RouteErrors) -> Vec<String> {
    errors.check_len(MAX_HEADERS, names.len(), at);
    let mut valid = Vec::new();
    for (position, name) in names.iter().take(MAX_HEADERS).enumerate() {
        // Whoever writes `*` expects a wildcard, and would trust headers that the client has set.
        if values::is_token(name) && !name.contains('*') {
            valid.push(name.to_ascii_lowercase());
        } else {
            errors.add(
                format!("{at}[{position}]"),
                format!("{name:?} is not the exact name of a header"),
            );
        }
    }
    valid
}

/// A longer body gets 413. The API also speaks of truncating it, which would hide its rest from the authorizer.
fn body(
    spec: &kinds::ForwardBodyConfig,
    at: &str,
    errors: &mut RouteErrors,
) -> Option<wire::AuthorizerBody> {
    let at = format!("{at}.forwardBody");
    errors.add_unknown(&at, &spec.unknown_fields);
    let Ok(max_bytes @ ..=MAX_BODY_BYTES) = u32::try_from(spec.max_size) else {
        errors.add(
            format!("{at}.maxSize"),
            format!("{} is not a size from 0 to {MAX_BODY_BYTES}", spec.max_size),
        );
        return None;
    };
    (max_bytes > 0).then(|| wire::AuthorizerBody {
        max_bytes,
        ..wire::AuthorizerBody::default()
    })
}
