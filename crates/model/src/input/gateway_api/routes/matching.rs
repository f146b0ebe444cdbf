// SPDX-License-Identifier: Apache-2.0
//! Parses HTTPRoute and GRPCRoute matches. An invalid match makes its rule invalid. It matches nothing, unless it is [`widened`].

use std::collections::BTreeSet;

use kinds::{PathMatchType, ValueMatchType};
use proto::waypoint as wire;
use serde_json::Value;

use crate::input::route::{RouteErrors, re2, values};

/// The maximum number of matches of one rule, and of a whole route.
const MAX_MATCHES: usize = 64;
pub(crate) const MAX_ROUTE_MATCHES: usize = 128;
/// The maximum number of headers, or of query parameters, in one match.
const MAX_VALUES: usize = 16;
const MAX_PATH: usize = 1024;
const MAX_HEADER: usize = 4096;
const MAX_QUERY: usize = 1024;

const PATTERN_CHARACTERS: [char; 11] = ['*', '+', '?', '(', '[', '{', '|', '^', '$', '\\', ' '];

const METHODS: [&str; 9] = [
    "GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH",
];

/// Parses the matches of the HTTPRoute rule at `at`.
pub(crate) fn http(
    matches: &[kinds::HTTPRouteMatch],
    at: &str,
    errors: &mut RouteErrors,
) -> Vec<wire::HttpMatch> {
    errors.check_len(MAX_MATCHES, matches.len(), &format!("{at}.matches"));
    let indexed = matches.iter().take(MAX_MATCHES).enumerate();
    indexed
        .filter_map(|(position, spec)| {
            http_match(spec, &format!("{at}.matches[{position}]"), errors)
        })
        .collect()
}

fn http_match(
    spec: &kinds::HTTPRouteMatch,
    at: &str,
    errors: &mut RouteErrors,
) -> Option<wire::HttpMatch> {
    let before = errors.0.len();
    errors.add_unknown(at, &spec.unknown_fields);
    let path = spec.path.as_ref().and_then(|path| {
        let value = path.value.as_deref().unwrap_or("/");
        path_match(path.match_type.as_ref(), value)
            .map_err(|message| errors.add(format!("{at}.path"), message))
            .ok()
    });
    let method = spec.method.clone().unwrap_or_default();
    if !method.is_empty() && !METHODS.contains(&method.as_str()) {
        errors.add(
            format!("{at}.method"),
            format!("{method:?} is not a supported method"),
        );
    }
    let headers = headers(&spec.headers, at, errors);
    let query = values(
        &spec.query_params,
        &format!("{at}.queryParams"),
        errors,
        check_query,
    );
    (errors.0.len() == before).then(|| wire::HttpMatch {
        path: path.map(|kind| wire::PathMatch { kind: Some(kind) }),
        headers,
        query: dedup_by_name(query, |name| name.to_owned()),
        method,
        ..wire::HttpMatch::default()
    })
}

/// Matches for all that the invalid matches of a rule may have meant, so that no open rule serves the requests of a guarded one.
pub(crate) fn widened(matches: &[kinds::HTTPRouteMatch]) -> Vec<wire::HttpMatch> {
    let is_invalid =
        |spec: &&kinds::HTTPRouteMatch| http_match(spec, "", &mut RouteErrors::default()).is_none();
    let mut all = Vec::new();
    for spec in matches.iter().take(MAX_MATCHES).filter(is_invalid) {
        let path = spec.path.as_ref().and_then(|path| {
            let known = path
                .match_type
                .as_ref()
                .filter(|kind| !matches!(kind, PathMatchType::Unknown(_)));
            let value = path
                .value
                .as_deref()
                .filter(|value| *value != "/" && !value.contains(PATTERN_CHARACTERS))?;
            path_match(known, value).ok()
        });
        if matches!(path, None | Some(wire::path_match::Kind::Regex(_))) {
            all.extend(for_paths_in(&serde_json::json!(spec)));
        }
        all.push(overriding(path));
    }
    all
}

/// An [`overriding`] prefix for each text in a value that may be a path or a pattern of paths. A match for any path is
/// not enough, because it loses to every prefix but `/`.
pub(crate) fn for_paths_in(value: &Value) -> Vec<wire::HttpMatch> {
    let (mut pending, mut prefixes) = (vec![value], BTreeSet::new());
    while let Some(value) = pending.pop() {
        match value {
            Value::Object(fields) => pending.extend(fields.values()),
            Value::Array(items) => pending.extend(items),
            Value::String(text) => {
                let Some((before, rest)) = text.split_once('/') else {
                    continue;
                };
                let path = if before.contains(PATTERN_CHARACTERS) || before.is_empty() {
                    rest
                } else {
                    text
                };
                let literal = path.split(PATTERN_CHARACTERS).next().unwrap_or_default();

                // A pattern may continue its last segment.
                if literal != path {
                    prefixes.extend(literal.rsplit_once('/').map(|(parent, _)| parent));
                }
                prefixes.insert(literal.trim_end_matches(['.', '/']));
            }
            _ => {}
        }
    }

    let valid = prefixes.into_iter().filter(|prefix| !prefix.is_empty());
    let valid = valid.filter_map(|prefix| path_match(None, &format!("/{prefix}")).ok());
    valid
        .take(2 * MAX_ROUTE_MATCHES)
        .map(Some)
        .map(overriding)
        .collect()
}

/// A match that takes precedence over one with only the same path, even an older one. `None` is any path.
pub(crate) fn overriding(path: Option<wire::path_match::Kind>) -> wire::HttpMatch {
    let any_host = wire::ValueMatch {
        name: ":authority".to_owned(),
        value: Some(wire::value_match::Value::Regex(".*".to_owned())),
        ..wire::ValueMatch::default()
    };
    let path = path.unwrap_or_else(|| wire::path_match::Kind::Regex(".*".to_owned()));
    wire::HttpMatch {
        path: Some(wire::PathMatch { kind: Some(path) }),
        headers: vec![any_host],
        ..wire::HttpMatch::default()
    }
}

/// Parses the matches of the GRPCRoute rule at `at`.
pub(crate) fn grpc(
    matches: &[kinds::GRPCRouteMatch],
    at: &str,
    errors: &mut RouteErrors,
) -> Vec<wire::HttpMatch> {
    errors.check_len(MAX_MATCHES, matches.len(), &format!("{at}.matches"));
    let indexed = matches.iter().take(MAX_MATCHES).enumerate();
    indexed
        .filter_map(|(position, spec)| {
            grpc_match(spec, &format!("{at}.matches[{position}]"), errors)
        })
        .collect()
}

fn grpc_match(
    spec: &kinds::GRPCRouteMatch,
    at: &str,
    errors: &mut RouteErrors,
) -> Option<wire::HttpMatch> {
    let before = errors.0.len();
    errors.add_unknown(at, &spec.unknown_fields);
    let grpc = spec.method.as_ref().and_then(|method| {
        grpc_method(method)
            .map_err(|message| errors.add(format!("{at}.method"), message))
            .ok()
    });
    let headers = headers(&spec.headers, at, errors);
    (errors.0.len() == before).then(|| wire::HttpMatch {
        headers,
        grpc,
        ..wire::HttpMatch::default()
    })
}

fn grpc_method(method: &kinds::GRPCMethodMatch) -> Result<wire::GrpcMethodMatch, String> {
    let mut service = method.service.clone().unwrap_or_default();
    let mut name = method.method.clone().unwrap_or_default();
    if service.is_empty() && name.is_empty() {
        return Err("names neither a service nor a method".to_owned());
    }
    let regex = match &method.match_type {
        None | Some(ValueMatchType::Exact) => false,
        Some(ValueMatchType::RegularExpression) => true,
        Some(ValueMatchType::Unknown(other)) => return Err(unknown_type(other)),
    };
    let is_identifier = |text: &str| {
        let mut bytes = text.bytes();
        bytes
            .next()
            .is_some_and(|b| b.is_ascii_alphabetic() || b == b'_')
            && bytes.all(|b| b.is_ascii_alphanumeric() || b == b'_')
    };
    let is_service_name = |text: &str| {
        text.strip_prefix('.')
            .unwrap_or(text)
            .split('.')
            .all(is_identifier)
    };
    for (field, text) in [("service", &mut service), ("method", &mut name)] {
        let length = text.len();
        if length > MAX_PATH {
            return Err(format!(
                "the {field} has {length} bytes, at most {MAX_PATH} are allowed"
            ));
        }
        if regex {
            *text = re2::translate(text)?;
        } else if !text.is_empty()
            && !(if field == "service" {
                is_service_name(text)
            } else {
                is_identifier(text)
            })
        {
            return Err(format!("{text:?} is not a valid gRPC {field} name"));
        }
    }
    Ok(wire::GrpcMethodMatch {
        service,
        method: name,
        regex,
    })
}

fn path_match(
    match_type: Option<&PathMatchType>,
    value: &str,
) -> Result<wire::path_match::Kind, String> {
    use wire::path_match::Kind;
    if value.len() > MAX_PATH {
        return Err(format!(
            "has {} bytes, at most {MAX_PATH} are allowed",
            value.len()
        ));
    }
    match match_type {
        Some(PathMatchType::Exact) => check_path(value).map(|()| Kind::Exact(value.to_owned())),
        None | Some(PathMatchType::PathPrefix) => {
            check_path(value)?;
            // Prefixes match by path segment, so `/a/` is the same as `/a`.
            let trimmed = value.strip_suffix('/').filter(|rest| !rest.is_empty());
            Ok(Kind::Prefix(trimmed.unwrap_or(value).to_owned()))
        }
        Some(PathMatchType::RegularExpression) => re2::translate(value).map(Kind::Regex),
        Some(PathMatchType::Unknown(other)) => Err(unknown_type(other)),
    }
}

/// Checks that the value is a normalized path, which a request can have.
pub(crate) fn check_path(value: &str) -> Result<(), String> {
    let error = |message: &str| Err(format!("{value:?} {message}"));
    if !value.starts_with('/') {
        return error("does not begin with a slash");
    }
    let lower = value.to_ascii_lowercase();
    let unnormalized = ["//", "/./", "/../", "%2f"]
        .iter()
        .any(|part| lower.contains(part));
    if unnormalized || value.ends_with("/.") || value.ends_with("/..") {
        return error("must not contain //, /./, /../ or %2F");
    }
    if !is_uri_path(value) {
        return error("has characters that are not allowed in a path");
    }
    Ok(())
}

/// Whether all characters are allowed in a path (RFC 3986, 3.3).
pub(crate) fn is_uri_path(text: &str) -> bool {
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        let is_valid = match byte {
            b'%' => {
                let mut hex = || bytes.next().is_some_and(|b| b.is_ascii_hexdigit());
                hex() && hex()
            }
            _ => byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=:@/".contains(&byte),
        };
        if !is_valid {
            return false;
        }
    }
    true
}

fn headers(
    specs: &[kinds::RouteValueMatch],
    at: &str,
    errors: &mut RouteErrors,
) -> Vec<wire::ValueMatch> {
    let parsed = values(specs, &format!("{at}.headers"), errors, check_header);
    dedup_by_name(parsed, str::to_ascii_lowercase)
}

fn values(
    specs: &[kinds::RouteValueMatch],
    at: &str,
    errors: &mut RouteErrors,
    check: impl Fn(&kinds::RouteValueMatch) -> Result<(), String>,
) -> Vec<wire::ValueMatch> {
    errors.check_len(MAX_VALUES, specs.len(), at);
    let mut parsed = Vec::new();
    for (position, spec) in specs.iter().take(MAX_VALUES).enumerate() {
        match check(spec).and_then(|()| value_match(spec)) {
            Ok(matcher) => parsed.push(matcher),
            Err(message) => errors.add(format!("{at}[{position}]"), message),
        }
    }
    parsed
}

fn check_header(spec: &kinds::RouteValueMatch) -> Result<(), String> {
    if !values::is_token(&spec.name) {
        return Err(format!("{:?} is not a valid header name", spec.name));
    }
    check_length(&spec.value, MAX_HEADER)
}

fn check_query(spec: &kinds::RouteValueMatch) -> Result<(), String> {
    if spec.name.is_empty() || spec.name.len() > 256 {
        return Err(format!(
            "{:?} is not a valid query parameter name",
            spec.name
        ));
    }
    check_length(&spec.value, MAX_QUERY)
}

fn check_length(value: &str, max: usize) -> Result<(), String> {
    match value.len() {
        0 => Err("has no value".to_owned()),
        length if length > max => Err(format!(
            "its value has {length} bytes, at most {max} are allowed"
        )),
        _ => Ok(()),
    }
}

fn value_match(spec: &kinds::RouteValueMatch) -> Result<wire::ValueMatch, String> {
    use wire::value_match::Value;
    let value = match &spec.match_type {
        None | Some(ValueMatchType::Exact) => Value::Exact(spec.value.clone()),
        Some(ValueMatchType::RegularExpression) => Value::Regex(re2::translate(&spec.value)?),
        Some(ValueMatchType::Unknown(other)) => return Err(unknown_type(other)),
    };
    Ok(wire::ValueMatch {
        name: spec.name.clone(),
        value: Some(value),
        inverted: false,
        missing_as_empty: false,
    })
}

fn unknown_type(text: &str) -> String {
    format!("type {text:?} is not known")
}

/// Removes duplicates by name. The first entry wins.
fn dedup_by_name(
    mut matches: Vec<wire::ValueMatch>,
    key: impl Fn(&str) -> String,
) -> Vec<wire::ValueMatch> {
    let mut seen = BTreeSet::new();
    matches.retain(|matcher| seen.insert(key(&matcher.name)));
    matches
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use wire::path_match::Kind;

    use super::*;

    fn parse(spec: Value) -> Result<wire::HttpMatch, Vec<String>> {
        let spec: kinds::HTTPRouteMatch = serde_json::from_value(spec).expect("a match");
        let mut errors = RouteErrors::default();
        let parsed = http(&[spec], "r", &mut errors);
        match parsed.into_iter().next() {
            Some(parsed) => Ok(parsed),
            None => Err(errors.0.iter().map(ToString::to_string).collect()),
        }
    }

    fn path(match_type: &str, value: &str) -> Option<Kind> {
        let parsed = parse(json!({"path": {"type": match_type, "value": value}})).ok()?;
        parsed.path?.kind
    }

    #[test]
    fn only_normalized_paths_are_accepted() {
        assert_eq!(path("Exact", "/a/"), Some(Kind::Exact("/a/".into())));
        assert_eq!(path("PathPrefix", "/a/"), Some(Kind::Prefix("/a".into())));
        assert_eq!(path("PathPrefix", "/"), Some(Kind::Prefix("/".into())));
        assert_eq!(
            path("Exact", "/a%20b@c"),
            Some(Kind::Exact("/a%20b@c".into()))
        );
        let long = format!("/{}", "a".repeat(1024));
        for invalid in [
            "", "a", "//", "/a//b", "/./a", "/a/../b", "/a/.", "/a/..", "/a%2Fb", "/a%2fb", "/a#b",
            "/a?b", "/a b", "/a%2", "/ä", &long,
        ] {
            assert_eq!(path("Exact", invalid), None, "{invalid}");
            assert_eq!(path("PathPrefix", invalid), None, "{invalid}");
        }
        assert_eq!(
            path("RegularExpression", "/a.*"),
            Some(Kind::Regex("/a.*".into()))
        );
        assert_eq!(path("RegularExpression", "("), None);
        assert_eq!(path("Glob", "/a"), None);
    }

    #[test]
    fn the_first_duplicate_name_wins() {
        let header = |name: &str, value: &str| json!({"name": name, "value": value});
        let both = json!({
            "headers": [header("foo", "1"), header("Foo", "2"), header("bar", "3")],
            "queryParams": [header("a", "1"), header("A", "2"), header("a", "3")]});
        let parsed = parse(both).expect("a match");
        let names = |matches: &[wire::ValueMatch]| {
            matches
                .iter()
                .map(|matcher| matcher.name.clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(names(&parsed.headers), ["foo", "bar"]);
        assert_eq!(names(&parsed.query), ["a", "A"]);
    }

    #[test]
    fn an_invalid_match_is_reported_and_matches_nothing() {
        for (spec, expected) in [
            (
                json!({"method": "get"}),
                "r.matches[0].method: \"get\" is not a supported method",
            ),
            (json!({"cookies": []}), "r.matches[0].cookies: is not known"),
            (
                json!({"headers": [{"name": "a b", "value": "1"}]}),
                "r.matches[0].headers[0]: \"a b\" is not a valid header name",
            ),
            (
                json!({"headers": [{"type": "Glob", "name": "a", "value": "1"}]}),
                "r.matches[0].headers[0]: type \"Glob\" is not known",
            ),
            (
                json!({"queryParams": [{"name": "a"}]}),
                "r.matches[0].queryParams[0]: has no value",
            ),
        ] {
            assert_eq!(parse(spec), Err(vec![expected.to_owned()]));
        }
    }

    #[test]
    fn a_grpc_method_has_a_service_or_a_method() {
        let parse = |spec: Value| {
            let spec: kinds::GRPCMethodMatch = serde_json::from_value(spec).expect("a match");
            grpc_method(&spec).ok()
        };
        let exact = parse(json!({"service": "a.b.C", "method": "Do"})).expect("both");
        assert_eq!(
            (exact.service.as_str(), exact.method.as_str(), exact.regex),
            ("a.b.C", "Do", false)
        );
        assert!(
            parse(json!({"type": "RegularExpression", "service": "a.*"})).is_some_and(|m| m.regex)
        );
        for invalid in [
            json!({}),
            json!({"service": ""}),
            json!({"service": "a/b"}),
            json!({"method": "Do/It"}),
            json!({"type": "RegularExpression", "method": "("}),
            json!({"type": "Prefix", "method": "Do"}),
        ] {
            assert_eq!(parse(invalid.clone()), None, "{invalid}");
        }
    }
}
