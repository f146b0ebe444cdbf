// SPDX-License-Identifier: Apache-2.0
//! Parses the matches of a VirtualService HTTP rule. An invalid match matches nothing, and makes its rule invalid. A
//! match that can apply at no proxy is dropped.

use kinds::virtual_service as vs;
use proto::waypoint as wire;
use regex::escape;
use wire::path_match::Kind;
use wire::value_match::Value;

use super::{HostContext, MAX_MATCHES, ScopedMatch, port};
use crate::input::route::{RouteErrors, re2, values};

const MAX_TEXT: usize = 4096;
const MAX_VALUES: usize = 64;
const PSEUDO_HEADERS: [&str; 4] = [":authority", ":method", ":path", ":scheme"];

/// Parses the matches of the rule at `at`.
pub(super) fn parse(
    matches: &[vs::HttpMatch],
    at: &str,
    context: HostContext<'_>,
    errors: &mut RouteErrors,
    warnings: &mut RouteErrors,
) -> Vec<ScopedMatch<wire::HttpMatch>> {
    let indexed = matches.iter().take(MAX_MATCHES).enumerate();
    indexed
        .filter_map(|(position, spec)| {
            parse_match(
                spec,
                &format!("{at}.match[{position}]"),
                context,
                errors,
                warnings,
            )
        })
        .collect()
}

/// Whether a header name refers to a JWT claim, such as `@request.auth.claims[roles]` or
/// `@request.auth.claims.realm.name`. Routing sees only the claims of verified tokens.
fn is_claim(name: &str) -> bool {
    let Some(path) = name.strip_prefix("@request.auth.claims") else {
        return false;
    };
    let is_segment = |segment: &str| !segment.is_empty() && !segment.contains(['[', ']']);
    match (path.strip_prefix('.'), path.strip_prefix('[')) {
        (Some(path), _) => path.split('.').all(is_segment),
        (None, Some(path)) => path
            .strip_suffix(']')
            .is_some_and(|path| path.split("][").all(is_segment)),
        (None, None) => false,
    }
}

fn parse_match(
    spec: &vs::HttpMatch,
    at: &str,
    context: HostContext<'_>,
    errors: &mut RouteErrors,
    warnings: &mut RouteErrors,
) -> Option<ScopedMatch<wire::HttpMatch>> {
    let before = errors.0.len();
    errors.add_unknown(at, &spec.unknown_fields);
    let port = port(spec.port, at, errors).ok()?;
    let path = spec.uri.as_ref().and_then(|uri| {
        let parsed =
            parse_matcher(uri).and_then(|matcher| path_match(matcher, spec.ignore_uri_case));
        parsed.unwrap_or_else(|reason| {
            errors.add(format!("{at}.uri"), reason);
            None
        })
    });
    let prefix_length = match spec.uri.as_ref().map(parse_matcher) {
        Some(Ok(Matcher::Prefix(prefix))) if spec.ignore_uri_case && path.is_some() => prefix.len(),
        _ => 0,
    };
    let mut headers = value_matches(&spec.headers, &format!("{at}.headers"), false, errors);
    headers.extend(value_matches(
        &spec.without_headers,
        &format!("{at}.withoutHeaders"),
        true,
        errors,
    ));
    let mut method = String::new();
    for (input, field, name) in [
        (&spec.authority, "authority", "host"),
        (&spec.method, "method", ":method"),
    ] {
        match input
            .as_ref()
            .map(|input| parse_matcher(input).and_then(value_match))
        {
            None => {}
            Some(Ok(Value::Exact(exact))) if field == "method" && values::is_token(&exact) => {
                method = exact
            }
            Some(Ok(value)) => headers.push(wire::ValueMatch {
                name: name.to_owned(),
                value: Some(value),
                inverted: false,
                missing_as_empty: false,
            }),
            Some(Err(reason)) => errors.add(format!("{at}.{field}"), reason),
        }
    }
    for header in &headers {
        let name = header.name.as_str();
        if !values::is_token(name) && !is_claim(name) && !PSEUDO_HEADERS.contains(&name) {
            errors.add(
                format!("{at}.headers"),
                format!("{:?} is not a valid header name", header.name),
            );
        }
    }
    let query = value_matches(
        &spec.query_params,
        &format!("{at}.queryParams"),
        false,
        errors,
    );
    if errors.0.len() > before {
        return None;
    }
    let scheme_matches = |actual: &str| {
        spec.scheme
            .as_ref()
            .is_none_or(|scheme| match parse_matcher(scheme) {
                Ok(Matcher::Exact(text)) => text == actual,
                Ok(Matcher::Prefix(text)) => actual.starts_with(text),
                Ok(Matcher::Any) => true,
                Ok(Matcher::Regex(pattern)) => {
                    re2::translate(pattern).is_ok_and(|pattern| values::matches(&pattern, actual))
                }
                Err(_) => false,
            })
    };
    if let Some(Ok(Matcher::Exact(uri) | Matcher::Prefix(uri))) =
        spec.uri.as_ref().map(parse_matcher)
        && path.is_some()
        && !uri.starts_with('/')
    {
        warnings.add(
            format!("{at}.uri"),
            format!("{uri:?} does not begin with a slash, so it matches no request"),
        );
    }
    let schemes = ["http", "https"].map(scheme_matches);
    let source = (spec.gateways.as_slice(), &spec.source_labels);
    Some(ScopedMatch {
        proxies: context.proxies(source, schemes, at, warnings)?,
        port,
        client_namespace: spec
            .source_namespace
            .clone()
            .filter(|name| !name.is_empty()),
        condition: wire::HttpMatch {
            path: path.map(|kind| wire::PathMatch { kind: Some(kind) }),
            headers,
            query,
            method,
            grpc: None,
            condition: None,
            prefix_length: u32::try_from(prefix_length).unwrap_or_default(),
        },
    })
}

/// A parsed `StringMatch`.
pub(super) enum Matcher<'a> {
    Exact(&'a str),
    Prefix(&'a str),
    Regex(&'a str),
    Any,
}

pub(super) fn parse_matcher(spec: &vs::StringMatch) -> Result<Matcher<'_>, String> {
    if let Some(field) = spec.unknown_fields.keys().next() {
        return Err(format!("{field} is not known"));
    }
    let matcher = match (&spec.exact, &spec.prefix, &spec.regex) {
        (Some(text), None, None) => Matcher::Exact(text),
        (None, Some(text), None) => Matcher::Prefix(text),
        // Istio's notation for a presence match.
        (None, None, Some(text)) if text == "*" => Matcher::Any,
        (None, None, Some(text)) => Matcher::Regex(text),
        (None, None, None) => Matcher::Any,
        _ => return Err("has more than one of exact, prefix and regex".to_owned()),
    };
    match matcher {
        Matcher::Exact(text) | Matcher::Prefix(text) | Matcher::Regex(text)
            if text.len() > MAX_TEXT =>
        {
            Err(format!(
                "has {} bytes, at most {MAX_TEXT} are allowed",
                text.len()
            ))
        }
        matcher => Ok(matcher),
    }
}

/// Converts a URI match. None matches any path.
fn path_match(matcher: Matcher<'_>, ignore_case: bool) -> Result<Option<Kind>, String> {
    Ok(Some(match matcher {
        Matcher::Any | Matcher::Prefix("/" | "") => return Ok(None),
        Matcher::Exact(text) if ignore_case => Kind::Regex(format!("(?i:{})", escape(text))),
        Matcher::Exact(text) => Kind::Exact(text.to_owned()),
        Matcher::Prefix(text) if ignore_case => Kind::Regex(format!("(?i:{}).*", escape(text))),
        Matcher::Prefix(text) => Kind::Start(text.to_owned()),
        // As in Istio, `ignoreUriCase` does not apply to a regex.
        Matcher::Regex(text) => Kind::Regex(re2::translate(text)?),
    }))
}

pub(super) fn value_match(matcher: Matcher<'_>) -> Result<Value, String> {
    Ok(match matcher {
        Matcher::Exact(text) => Value::Exact(text.to_owned()),
        Matcher::Prefix(text) => Value::Regex(format!("(?s:{}.*)", escape(text))),
        Matcher::Any => Value::Regex("(?s:.*)".to_owned()),
        Matcher::Regex(text) => Value::Regex(re2::translate(text)?),
    })
}

fn value_matches(
    specs: &std::collections::BTreeMap<String, vs::StringMatch>,
    at: &str,
    inverted: bool,
    errors: &mut RouteErrors,
) -> Vec<wire::ValueMatch> {
    errors.check_len(MAX_VALUES, specs.len(), at);
    let mut parsed = Vec::new();
    for (name, spec) in specs.iter().take(MAX_VALUES) {
        let matcher = parse_matcher(spec);
        let tests_presence = matches!(matcher, Ok(Matcher::Any));
        match matcher.and_then(value_match) {
            Ok(value) => parsed.push(wire::ValueMatch {
                name: name.clone(),
                value: Some(value),
                inverted,
                missing_as_empty: inverted && !tests_presence,
            }),
            Err(reason) => errors.add(format!("{at}[{name}]"), reason),
        }
    }
    parsed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_is_named_by_its_path() {
        for (name, expected) in [
            ("@request.auth.claims.role", true),
            ("@request.auth.claims.realm.role", true),
            ("@request.auth.claims[realm][a.b]", true),
            ("@request.auth.claims", false),
            ("@request.auth.claims.", false),
            ("@request.auth.claims[]", false),
            ("@request.auth.claims[a]b", false),
            ("@request.auth.claims[a", false),
            ("@request.auth.claimsx", false),
            ("x-role", false),
        ] {
            assert_eq!(is_claim(name), expected, "{name}");
        }
    }
}
