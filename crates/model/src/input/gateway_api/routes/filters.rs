// SPDX-License-Identifier: Apache-2.0
//! Parses the Gateway API filters of a rule or backend.

use std::collections::BTreeSet;
use std::sync::Arc;

use attributes::format::{self, Piece, Use};
use kinds::{FilterType, Kind, PathModifierType, check_subdomain};
use proto::waypoint as wire;
use proto::waypoint::{http_filter, path_rewrite};

use super::{external_auth, matching};
use crate::input::kubernetes::service::port_number;
use crate::input::route::{BackendRef, ErrorReason, Filter, Route, RouteErrors, reference, values};
use crate::object::Problem;

/// The maximum number of filters of a rule or backend.
const MAX_FILTERS: usize = 16;
/// The maximum length of each list of a header modifier.
const MAX_HEADERS: usize = 16;
const MAX_CORS: usize = 64;
const MAX_CORS_METHODS: usize = 9;
pub(crate) const DEFAULT_MAX_AGE: u32 = 5;
const MAX_PATH: usize = 1024;

/// The properties of the enclosing route and rule that filters depend on.
#[derive(Clone, Copy)]
pub(crate) struct FilterContext<'a> {
    /// The route's namespace.
    pub(crate) namespace: &'a Arc<str>,
    /// The route's kind.
    pub(crate) kind: Kind,
    /// Whether the rule has a prefix to replace.
    pub(crate) prefix: PrefixMatch,
}

/// Whether a rule has exactly one prefix match, as `ReplacePrefixMatch` requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PrefixMatch {
    Single,
    None,
}

/// Parses the filters at the field path `at`.
pub(crate) fn parse(
    filters: &[kinds::RouteFilter],
    at: &str,
    context: FilterContext<'_>,
    errors: &mut RouteErrors,
) -> Vec<Filter> {
    let at = format!("{at}.filters");
    errors.check_len(MAX_FILTERS, filters.len(), &at);
    let mut parsed = Vec::new();
    let mut seen = Vec::new();
    for (position, spec) in filters.iter().take(MAX_FILTERS).enumerate() {
        let at = format!("{at}[{position}]");
        errors.add_unknown(&at, &spec.unknown_fields);
        let Some(kind) = &spec.filter_type else {
            errors.add(format!("{at}.type"), "is required");
            continue;
        };
        let repeatable = matches!(kind, FilterType::RequestMirror | FilterType::ExtensionRef);
        if !repeatable && seen.contains(kind) {
            let message = format!("{kind} is duplicated");
            errors.add_with_reason(ErrorReason::IncompatibleFilters, &at, message);
        }
        // Skipping it would let every request pass.
        if spec.external_auth.is_some() && *kind != FilterType::ExternalAuth {
            errors.add(format!("{at}.externalAuth"), "needs the type ExternalAuth");
        }
        seen.push(kind.clone());
        parsed.extend(filter(spec, kind, &at, context, errors));
    }
    if seen.contains(&FilterType::RequestRedirect) && seen.contains(&FilterType::UrlRewrite) {
        let message = "RequestRedirect and URLRewrite exclude each other";
        errors.add_with_reason(ErrorReason::IncompatibleFilters, &at, message);
    }
    move_host_to_rewrite(&mut parsed);
    parsed
}

/// Turns a request header modifier that sets Host into a rewrite of the authority, as Istio does. A rewrite's own host wins.
fn move_host_to_rewrite(filters: &mut Vec<Filter>) {
    let (mut host, mut rewrite) = (None, None);
    let redirects = filters.iter().any(Filter::redirects);
    for filter in filters.iter_mut() {
        let Filter::Resolved(filter) = filter else {
            continue;
        };
        match &mut filter.kind {
            Some(http_filter::Kind::RequestHeaders(headers)) => {
                let at = headers
                    .set
                    .iter()
                    .position(|header| header.name.eq_ignore_ascii_case("host"));
                host = at.map(|at| headers.set.remove(at).value);
            }
            Some(http_filter::Kind::Rewrite(found)) => rewrite = Some(found),
            _ => {}
        }
    }
    match (host.filter(|_| !redirects), rewrite) {
        (Some(host), Some(rewrite)) if rewrite.hostname.is_empty() => rewrite.hostname = host,
        (Some(hostname), None) => filters.push(Filter::resolved(http_filter::Kind::Rewrite(
            wire::Rewrite {
                hostname,
                path: None,
            },
        ))),
        _ => {}
    }
}

/// Which message a header modifier changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Request,
    Response,
}

fn filter(
    filter: &kinds::RouteFilter,
    kind: &FilterType,
    at: &str,
    context: FilterContext<'_>,
    errors: &mut RouteErrors,
) -> Option<Filter> {
    let for_grpc = matches!(
        kind,
        FilterType::RequestHeaderModifier
            | FilterType::ResponseHeaderModifier
            | FilterType::RequestMirror
            | FilterType::ExtensionRef
    );
    if context.kind == Kind::GRPCRoute && !for_grpc {
        errors.add(
            format!("{at}.type"),
            format!("{kind} is not supported in a GRPCRoute"),
        );
        return None;
    }
    let missing = |errors: &mut RouteErrors| {
        errors.add(at, format!("{kind} has no configuration"));
        None
    };
    let resolved = |kind| Some(Filter::resolved(kind));
    match kind {
        FilterType::RequestHeaderModifier => match &filter.request_header_modifier {
            Some(headers) => resolved(http_filter::Kind::RequestHeaders(modifier(
                headers,
                Side::Request,
                at,
                errors,
            ))),
            None => missing(errors),
        },
        FilterType::ResponseHeaderModifier => match &filter.response_header_modifier {
            Some(headers) => resolved(http_filter::Kind::ResponseHeaders(modifier(
                headers,
                Side::Response,
                at,
                errors,
            ))),
            None => missing(errors),
        },
        FilterType::RequestRedirect => match &filter.request_redirect {
            Some(spec) => resolved(http_filter::Kind::Redirect(redirect(
                spec, at, context, errors,
            ))),
            None => missing(errors),
        },
        FilterType::UrlRewrite => match &filter.url_rewrite {
            Some(spec) => resolved(http_filter::Kind::Rewrite(rewrite(
                spec, at, context, errors,
            ))),
            None => missing(errors),
        },
        FilterType::Cors => match &filter.cors {
            Some(spec) => resolved(http_filter::Kind::Cors(cors(spec, at, errors))),
            None => missing(errors),
        },
        FilterType::RequestMirror => match &filter.request_mirror {
            Some(spec) => mirror(spec, at, context, errors),
            None => missing(errors),
        },
        FilterType::ExtensionRef => {
            let extension = filter.extension_ref.clone().unwrap_or_default();
            let (kind, name) = (extension.kind, extension.name);
            Some(Filter::Extension {
                field: format!("{at}.extensionRef"),
                name: format!("{kind} {name} of group {}", extension.group),
            })
        }
        FilterType::ExternalAuth => match &filter.external_auth {
            Some(spec) => Some(external_auth::parse(spec, at, context.namespace, errors)),
            None => missing(errors),
        },
        FilterType::Unknown(_) => {
            errors.add(format!("{at}.type"), format!("{kind} is not supported"));
            None
        }
    }
}

fn modifier(
    headers: &kinds::HeaderFilter,
    side: Side,
    at: &str,
    errors: &mut RouteErrors,
) -> wire::HeaderModifier {
    errors.add_unknown(at, &headers.unknown_fields);
    let mut modified: BTreeSet<String> = BTreeSet::new();
    let mut list = |entries: &[kinds::HeaderValue], field: &str, errors: &mut RouteErrors| {
        errors.check_len(MAX_HEADERS, entries.len(), &format!("{at}.{field}"));
        let mut in_list = BTreeSet::new();
        let mut parsed = Vec::new();
        for (position, header) in entries.iter().take(MAX_HEADERS).enumerate() {
            let at = format!("{at}.{field}[{position}]");
            let name = header.name.to_ascii_lowercase();
            let sets_host = name == "host" && field == "set" && side == Side::Request;
            if !values::is_token(&name) {
                errors.add(at, format!("{:?} is not a valid header name", header.name));
            } else if sets_host && let Err(message) = values::authority(&header.value) {
                errors.add(at, message);
            } else if !sets_host && let Some(reason) = values::protected_header_reason(&name) {
                errors.add(at, format!("{name} {reason}"));
            } else if !values::is_header_value(&header.value) {
                errors.add(
                    at,
                    format!("the value of {} is not a valid header value", header.name),
                );
            } else if in_list.insert(name.clone()) {
                if !modified.insert(name) {
                    errors.add(at, format!("{} has more than one action", header.name));
                }
                parsed.push(wire::Header {
                    name: header.name.clone(),
                    value: header.value.clone(),
                });
            }
        }
        parsed
    };
    let mut set = list(&headers.set, "set", errors);
    let mut add = list(&headers.add, "add", errors);
    errors.check_len(MAX_HEADERS, headers.remove.len(), &format!("{at}.remove"));
    let mut removed = BTreeSet::new();
    let mut remove = Vec::new();
    for (position, name) in headers.remove.iter().take(MAX_HEADERS).enumerate() {
        let at = format!("{at}.remove[{position}]");
        let lower = name.to_ascii_lowercase();
        if !values::is_token(name) {
            errors.add(at, format!("{name:?} is not a valid header name"));
        } else if let Some(reason) = values::protected_header_reason(&lower) {
            errors.add(at, format!("{lower} {reason}"));
        } else if removed.insert(lower.clone()) {
            if !modified.insert(lower) {
                errors.add(at, format!("{name} has more than one action"));
            }
            remove.push(name.clone());
        }
    }

    // A header that is set loses its old values, also if its variables have no value.
    let mut templates = take_formats(&mut set);
    remove.extend(templates.iter().map(|template| template.name.clone()));
    templates.extend(take_formats(&mut add));
    wire::HeaderModifier {
        set,
        add,
        remove,
        templates,
    }
}

/// Istio fills in Envoy's variables here too. The Gateway API has only text, so a value without a known variable stays as it is.
fn take_formats(headers: &mut Vec<wire::Header>) -> Vec<wire::HeaderTemplate> {
    let formats = headers.extract_if(.., |header| {
        let pieces = format::parse(&header.value, Use::Log, values::check_regex);
        pieces
            .iter()
            .any(|piece| matches!(piece, Piece::Variable { .. }))
    });
    let template = |wire::Header { name, value }| wire::HeaderTemplate {
        name,
        format: value,
    };
    formats.map(template).collect()
}

/// The variables in a route's headers that never have a value.
pub(crate) fn unsupported_variables(route: &Route) -> Vec<Problem> {
    let rules = route.http_rules();
    let filters = rules.flat_map(|rule| {
        rule.filters
            .iter()
            .chain(rule.backends.iter().flat_map(|backend| &backend.filters))
    });
    let mut problems = Vec::new();
    for filter in filters {
        if let Filter::Resolved(wire::HttpFilter {
            kind: Some(kind), ..
        }) = filter
            && let http_filter::Kind::RequestHeaders(headers)
            | http_filter::Kind::ResponseHeaders(headers) = kind
        {
            for wire::HeaderTemplate { name, format, .. } in &headers.templates {
                let pieces = format::parse(format, Use::Header, values::check_regex);
                problems.extend(format::unsupported(&pieces).map(|variable| {
                    Problem::new(
                        "spec.rules",
                        format!("in the header {name}, {variable}, and is empty"),
                    )
                    .of_kind(kinds::ProblemKind::NoEffect)
                }));
            }
        }
    }
    problems
}

fn redirect(
    spec: &kinds::RedirectFilter,
    at: &str,
    context: FilterContext<'_>,
    errors: &mut RouteErrors,
) -> wire::Redirect {
    errors.add_unknown(at, &spec.unknown_fields);
    let scheme = spec.scheme.clone().unwrap_or_default();
    if !matches!(scheme.as_str(), "" | "http" | "https") {
        errors.add(
            format!("{at}.scheme"),
            format!("{scheme:?} is neither http nor https"),
        );
    }
    let port = match spec.port {
        None => 0,
        Some(number) => match port_number(number) {
            Some(port) => port.into(),
            None => {
                errors.add(
                    format!("{at}.port"),
                    format!("{number} is not a port number"),
                );
                0
            }
        },
    };
    let status = match spec.status_code {
        None => 302,
        Some(code @ (301 | 302 | 303 | 307 | 308)) => u32::try_from(code).unwrap_or_default(),
        Some(code) => {
            let message = format!("{code} is not one of 301, 302, 303, 307 and 308");
            errors.add(format!("{at}.statusCode"), message);
            302
        }
    };
    wire::Redirect {
        scheme,
        hostname: hostname(spec.hostname.as_deref(), at, errors),
        path: path(spec.path.as_ref(), at, context, errors),
        port,
        status,
    }
}

fn rewrite(
    spec: &kinds::RewriteFilter,
    at: &str,
    context: FilterContext<'_>,
    errors: &mut RouteErrors,
) -> wire::Rewrite {
    errors.add_unknown(at, &spec.unknown_fields);
    wire::Rewrite {
        hostname: hostname(spec.hostname.as_deref(), at, errors),
        path: path(spec.path.as_ref(), at, context, errors),
    }
}

fn hostname(spec: Option<&str>, at: &str, errors: &mut RouteErrors) -> String {
    let hostname = spec.unwrap_or_default();
    if !hostname.is_empty()
        && let Err(reason) = check_subdomain(hostname)
    {
        errors.add(format!("{at}.hostname"), format!("{hostname:?} {reason}"));
    }
    hostname.to_owned()
}

fn path(
    spec: Option<&kinds::PathModifier>,
    at: &str,
    context: FilterContext<'_>,
    errors: &mut RouteErrors,
) -> Option<wire::PathRewrite> {
    let spec = spec?;
    let at = format!("{at}.path");
    let value = |text: &Option<String>, field: &str, errors: &mut RouteErrors| {
        let text = text.clone().unwrap_or_default();
        let is_absolute = text.is_empty() || text.starts_with('/');
        if text.len() > MAX_PATH || !is_absolute || !matching::is_uri_path(&text) {
            errors.add(
                format!("{at}.{field}"),
                format!("{text:?} is not a valid path"),
            );
        }
        text
    };
    let kind = match &spec.modifier_type {
        Some(PathModifierType::ReplaceFullPath) => {
            path_rewrite::Kind::Full(value(&spec.replace_full_path, "replaceFullPath", errors))
        }
        Some(PathModifierType::ReplacePrefixMatch) => {
            if context.prefix == PrefixMatch::None {
                let message =
                    "a prefix can be replaced only where the rule has one match, by PathPrefix";
                errors.add(&at, message);
            }
            let text = value(&spec.replace_prefix_match, "replacePrefixMatch", errors);
            path_rewrite::Kind::Prefix(text)
        }
        Some(PathModifierType::Unknown(other)) => {
            errors.add(format!("{at}.type"), format!("type {other:?} is not known"));
            return None;
        }
        None => {
            errors.add(format!("{at}.type"), "is required");
            return None;
        }
    };
    Some(wire::PathRewrite { kind: Some(kind) })
}

fn mirror(
    spec: &kinds::MirrorFilter,
    at: &str,
    context: FilterContext<'_>,
    errors: &mut RouteErrors,
) -> Option<Filter> {
    errors.add_unknown(at, &spec.unknown_fields);
    let at = format!("{at}.requestMirror");
    let fraction = match (spec.percent, &spec.fraction) {
        (Some(_), Some(_)) => Err("has both percent and fraction".to_owned()),
        (Some(percent), None) => parse_fraction(percent, 100),
        (None, Some(fraction)) => {
            parse_fraction(fraction.numerator, fraction.denominator.unwrap_or(100))
        }
        (None, None) => Ok((100, 100)),
    };
    match fraction {
        Ok((numerator, denominator)) => Some(Filter::Mirror {
            target: BackendRef {
                field: format!("{at}.backendRef"),
                reference: reference::parse(&spec.backend_ref, context.namespace),
            },
            numerator,
            denominator,
        }),
        Err(message) => {
            errors.add(&at, message);
            None
        }
    }
}

fn parse_fraction(numerator: i64, denominator: i64) -> Result<(u32, u32), String> {
    let number = |value: i64| u32::try_from(value).ok();
    match (number(numerator), number(denominator)) {
        (Some(part), Some(whole @ 1..)) if part <= whole => Ok((part, whole)),
        _ => Err(format!(
            "{numerator}/{denominator} is not a fraction from 0 to 1"
        )),
    }
}

fn cors(spec: &kinds::CorsFilter, at: &str, errors: &mut RouteErrors) -> wire::Cors {
    errors.add_unknown(at, &spec.unknown_fields);
    let at = format!("{at}.cors");
    let mut list = |entries: &[String], field: &str, max: usize, is_valid: fn(&str) -> bool| {
        let at = format!("{at}.{field}");
        errors.check_len(max, entries.len(), &at);
        if entries.len() > 1 && entries.iter().any(|entry| entry == "*") {
            errors.add(&at, "* cannot be combined with other values");
        }
        for (position, entry) in entries.iter().take(max).enumerate() {
            if entry != "*" && !is_valid(entry) {
                errors.add(
                    format!("{at}[{position}]"),
                    format!("{entry:?} is not a valid value"),
                );
            }
        }
        entries.iter().take(max).cloned().collect()
    };
    let allow_origins = list(&spec.allow_origins, "allowOrigins", MAX_CORS, is_origin);
    let allow_methods = list(
        &spec.allow_methods,
        "allowMethods",
        MAX_CORS_METHODS,
        values::is_token,
    );
    let allow_headers = list(
        &spec.allow_headers,
        "allowHeaders",
        MAX_CORS,
        values::is_token,
    );
    let expose_headers = list(
        &spec.expose_headers,
        "exposeHeaders",
        MAX_CORS,
        values::is_token,
    );
    let max_age = match spec.max_age {
        None => DEFAULT_MAX_AGE,
        Some(seconds) => match u32::try_from(seconds) {
            Ok(seconds @ 1..) => seconds,
            _ => {
                errors.add(
                    format!("{at}.maxAge"),
                    format!("{seconds} is not a positive number of seconds"),
                );
                DEFAULT_MAX_AGE
            }
        },
    };
    wire::Cors {
        allow_origins,
        allow_credentials: spec.allow_credentials == Some(true),
        allow_methods,
        allow_headers,
        expose_headers,
        max_age,
        ..wire::Cors::default()
    }
}

/// Whether the text is `scheme://host` with an optional port. The host may begin with a wildcard.
pub(crate) fn is_origin(text: &str) -> bool {
    let rest = text
        .strip_prefix("http://")
        .or_else(|| text.strip_prefix("https://"));
    let Some(rest) = rest else {
        return false;
    };
    let (host, port) = rest
        .split_once(':')
        .map_or((rest, None), |(h, p)| (h, Some(p)));
    let port = port.is_none_or(|port| port.parse::<u16>().is_ok_and(|port| port != 0));
    let host = host.strip_prefix("*.").unwrap_or(host).to_ascii_lowercase();
    port && (host == "*" || check_subdomain(&host).is_ok())
}

#[cfg(test)]
mod tests;
