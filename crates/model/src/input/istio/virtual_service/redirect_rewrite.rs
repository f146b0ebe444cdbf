// SPDX-License-Identifier: Apache-2.0
//! The `redirect` and `rewrite` of a VirtualService rule.

use kinds::virtual_service as vs;
use proto::waypoint as wire;
use proto::waypoint::path_rewrite::Kind;
use proto::waypoint::{http_filter, path_match};

use super::ScopedMatch;
use crate::input::route::{Filter, RouteErrors, re2, values};

const MAX_URI: usize = 4096;

type Matches = [ScopedMatch<wire::HttpMatch>];

pub(super) fn redirect(
    rule: &vs::HttpRoute,
    matches: &Matches,
    at: &str,
    errors: &mut RouteErrors,
) -> Option<Filter> {
    let spec = rule.redirect.as_ref()?;
    let at = format!("{at}.redirect");
    errors.add_unknown(&at, &spec.unknown_fields);
    if rule.rewrite.is_some() {
        errors.add(&at, "cannot be combined with rewrite");
    }
    let scheme = spec.scheme.clone().unwrap_or_default();
    if !matches!(scheme.as_str(), "" | "http" | "https") {
        errors.add(
            format!("{at}.scheme"),
            format!("{scheme:?} is neither http nor https"),
        );
    }
    let authority = nonempty(spec.authority.as_deref())
        .map(values::authority)
        .transpose();
    let authority = authority.map_err(|reason| errors.add(format!("{at}.authority"), reason));
    let (hostname, named_port) = authority.ok().flatten().unwrap_or_default();
    let status = match spec.redirect_code {
        None | Some(0) => 301,
        Some(code @ (301 | 302 | 303 | 307 | 308)) => u32::try_from(code).unwrap_or_default(),
        Some(code) => {
            errors.add(
                format!("{at}.redirectCode"),
                format!("{code} is not one of 301, 302, 303, 307 and 308"),
            );
            0
        }
    };
    let path = match (
        nonempty(spec.uri.as_deref()),
        nonempty(spec.prefix_rewrite.as_deref()),
    ) {
        (None, None) => None,
        (Some(text), None) => Some(Kind::Full(uri(text, &format!("{at}.uri"), errors))),
        (None, Some(text)) => Some(replace_match(
            text,
            matches,
            &format!("{at}.prefixRewrite"),
            errors,
        )),
        (Some(_), Some(_)) => {
            errors.add(format!("{at}.uri"), "cannot be combined with prefixRewrite");
            None
        }
    };
    let port = super::port(spec.port, &at, errors)
        .ok()
        .flatten()
        .or(named_port);
    let mut redirect = wire::Redirect {
        scheme,
        hostname: hostname.to_owned(),
        path: path.map(|kind| wire::PathRewrite { kind: Some(kind) }),
        port: port.unwrap_or_default().into(),
        status,
    };
    match &spec.derive_port {
        Some(vs::DerivePort::Unknown(other)) => errors.add(
            format!("{at}.derivePort"),
            format!("{other:?} is not known"),
        ),
        Some(vs::DerivePort::RequestPort) if port.is_none() => {
            return Some(Filter::RedirectToRequestPort(redirect));
        }
        Some(vs::DerivePort::ProtocolDefault) if port.is_none() => {
            redirect.port = if redirect.scheme == "https" { 443 } else { 80 };
        }
        _ => {}
    }
    Some(Filter::resolved(http_filter::Kind::Redirect(redirect)))
}

/// `host` is the one that the rule sets as a header; `rewrite.authority` wins over it.
pub(super) fn rewrite(
    rule: &vs::HttpRoute,
    host: Option<String>,
    matches: &Matches,
    at: &str,
    errors: &mut RouteErrors,
) -> Option<wire::Rewrite> {
    let host = host.filter(|_| rule.redirect.is_none());
    let Some(spec) = &rule.rewrite else {
        return host.map(|hostname| wire::Rewrite {
            hostname,
            path: None,
        });
    };
    let at = format!("{at}.rewrite");
    errors.add_unknown(&at, &spec.unknown_fields);
    let authority = nonempty(spec.authority.as_deref());
    if let Some(Err(reason)) = authority.map(values::authority) {
        errors.add(format!("{at}.authority"), reason);
    }
    let path = match (nonempty(spec.uri.as_deref()), &spec.uri_regex_rewrite) {
        (None, None) => None,
        (Some(text), None) => Some(replace_match(text, matches, &format!("{at}.uri"), errors)),
        (None, Some(regex)) => Some(regex_rewrite(
            regex,
            &format!("{at}.uriRegexRewrite"),
            errors,
        )),
        (Some(_), Some(_)) => {
            errors.add(
                format!("{at}.uri"),
                "cannot be combined with uriRegexRewrite",
            );
            None
        }
    };
    Some(wire::Rewrite {
        hostname: authority.map(str::to_owned).or(host).unwrap_or_default(),
        path: path.map(|kind| wire::PathRewrite { kind: Some(kind) }),
    })
}

fn nonempty(text: Option<&str>) -> Option<&str> {
    text.filter(|text| !text.is_empty())
}

/// Replaces what the rule matched: a prefix, or else the whole path.
fn replace_match(text: &str, matches: &Matches, at: &str, errors: &mut RouteErrors) -> Kind {
    // A single space is the usual way to replace a prefix by nothing.
    let text = uri(text.trim(), at, errors);
    if text.contains('#') {
        errors.add(at, format!("{text:?} has a fragment"));
    }
    let matches_whole_path = |scoped: &ScopedMatch<wire::HttpMatch>| {
        let path = scoped.condition.path.as_ref();
        scoped.condition.prefix_length == 0
            && path.is_some_and(|path| !matches!(path.kind, Some(path_match::Kind::Start(_))))
    };
    // Full and Prefix are equivalent here, and a waypoint without `Dialect` support accepts only Full.
    if !matches.is_empty() && matches.iter().all(matches_whole_path) {
        return Kind::Full(text);
    }
    Kind::Prefix(text)
}

/// Checks a path that may have a query and a fragment.
fn uri(text: &str, at: &str, errors: &mut RouteErrors) -> String {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"\"<>`".contains(&byte);
    if text.len() > MAX_URI || !text.bytes().all(is_allowed) {
        errors.add(at, format!("{text:?} is not a valid path"));
    }
    text.to_owned()
}

fn regex_rewrite(spec: &vs::RegexRewrite, at: &str, errors: &mut RouteErrors) -> Kind {
    let pattern = re2::translate(&spec.r#match);
    let groups = pattern
        .clone()
        .and_then(|pattern| values::count_groups(&pattern));
    match groups.map(|groups| values::check_substitution(&spec.rewrite, groups)) {
        Ok(Ok(())) => {}
        Ok(Err(reason)) => errors.add(format!("{at}.rewrite"), reason),
        Err(reason) => errors.add(format!("{at}.match"), reason),
    }
    Kind::Regex(wire::RegexRewrite {
        pattern: pattern.unwrap_or_else(|_| spec.r#match.clone()),
        substitution: spec.rewrite.clone(),
    })
}
