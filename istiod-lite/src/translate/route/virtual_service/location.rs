// SPDX-License-Identifier: Apache-2.0
//! The `redirect` and `rewrite` of a VirtualService rule.

use cluster::kinds::virtual_service as vs;
use proto::waypoint::{self as wire, http_filter, path_match, path_rewrite::Kind};

use super::super::{Faults, Filter, re2, values};
use super::Scoped;

const MAX_URI: usize = 4096;

type Matches = [Scoped<wire::HttpMatch>];

pub(super) fn redirect(
    rule: &vs::HttpRoute,
    matches: &Matches,
    at: &str,
    own: &mut Faults,
) -> Option<Filter> {
    let given = rule.redirect.as_ref()?;
    let at = format!("{at}.redirect");
    own.unknown(&at, &given.unknown_fields);
    if rule.rewrite.is_some() {
        own.add(&at, "cannot be combined with rewrite");
    }
    let scheme = given.scheme.clone().unwrap_or_default();
    if !matches!(scheme.as_str(), "" | "http" | "https") {
        own.add(
            format!("{at}.scheme"),
            format!("{scheme:?} is neither http nor https"),
        );
    }
    let authority = nonempty(given.authority.as_deref())
        .map(values::authority)
        .transpose();
    let authority = authority.map_err(|words| own.add(format!("{at}.authority"), words));
    let (hostname, named_port) = authority.ok().flatten().unwrap_or_default();
    let status = match given.redirect_code {
        None | Some(0) => 301,
        Some(code @ (301 | 302 | 303 | 307 | 308)) => u32::try_from(code).unwrap_or_default(),
        Some(code) => {
            own.add(
                format!("{at}.redirectCode"),
                format!("{code} is none of 301, 302, 303, 307 and 308"),
            );
            0
        }
    };
    let path = match (
        nonempty(given.uri.as_deref()),
        nonempty(given.prefix_rewrite.as_deref()),
    ) {
        (None, None) => None,
        (Some(text), None) => Some(Kind::Full(uri(text, &format!("{at}.uri"), own))),
        (None, Some(text)) => Some(replace_match(
            text,
            matches,
            &format!("{at}.prefixRewrite"),
            own,
        )),
        (Some(_), Some(_)) => {
            own.add(format!("{at}.uri"), "cannot be combined with prefixRewrite");
            None
        }
    };
    let port = super::port(given.port, &at, own)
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
    match &given.derive_port {
        Some(vs::DerivePort::Unknown(other)) => own.add(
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
    Some(Filter::ready(http_filter::Kind::Redirect(redirect)))
}

/// `host` is the one that the rule sets as a header; `rewrite.authority` wins over it.
pub(super) fn rewrite(
    rule: &vs::HttpRoute,
    host: Option<String>,
    matches: &Matches,
    at: &str,
    own: &mut Faults,
) -> Option<wire::Rewrite> {
    let host = host.filter(|_| rule.redirect.is_none());
    let Some(given) = &rule.rewrite else {
        return host.map(|hostname| wire::Rewrite {
            hostname,
            path: None,
        });
    };
    let at = format!("{at}.rewrite");
    own.unknown(&at, &given.unknown_fields);
    let authority = nonempty(given.authority.as_deref());
    if let Some(Err(words)) = authority.map(values::authority) {
        own.add(format!("{at}.authority"), words);
    }
    let path = match (nonempty(given.uri.as_deref()), &given.uri_regex_rewrite) {
        (None, None) => None,
        (Some(text), None) => Some(replace_match(text, matches, &format!("{at}.uri"), own)),
        (None, Some(regex)) => Some(by_regex(regex, &format!("{at}.uriRegexRewrite"), own)),
        (Some(_), Some(_)) => {
            own.add(format!("{at}.uri"), "goes with no uriRegexRewrite");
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
fn replace_match(text: &str, matches: &Matches, at: &str, own: &mut Faults) -> Kind {
    // A single space is the usual way to replace a prefix by nothing.
    let text = uri(text.trim(), at, own);
    if text.contains('#') {
        own.add(at, format!("{text:?} has a fragment"));
    }
    let is_whole = |one: &Scoped<wire::HttpMatch>| {
        let path = one.condition.path.as_ref();
        one.condition.prefix_length == 0
            && path.is_some_and(|path| !matches!(path.kind, Some(path_match::Kind::Start(_))))
    };
    // Both mean the same here, and a waypoint that knows no dialects takes only this one.
    if !matches.is_empty() && matches.iter().all(is_whole) {
        return Kind::Full(text);
    }
    Kind::Prefix(text)
}

/// Checks a path that may have a query and a fragment.
fn uri(text: &str, at: &str, own: &mut Faults) -> String {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"\"<>`".contains(&byte);
    if text.len() > MAX_URI || !text.bytes().all(is_allowed) {
        own.add(at, format!("{text:?} is no path"));
    }
    text.to_owned()
}

fn by_regex(given: &vs::RegexRewrite, at: &str, own: &mut Faults) -> Kind {
    let pattern = re2::translate(&given.r#match);
    let groups = pattern.clone().and_then(|pattern| values::groups(&pattern));
    match groups.map(|groups| values::substitution(&given.rewrite, groups)) {
        Ok(Ok(())) => {}
        Ok(Err(words)) => own.add(format!("{at}.rewrite"), words),
        Err(words) => own.add(format!("{at}.match"), words),
    }
    Kind::Regex(wire::RegexRewrite {
        pattern: pattern.unwrap_or_else(|_| given.r#match.clone()),
        substitution: given.rewrite.clone(),
    })
}
