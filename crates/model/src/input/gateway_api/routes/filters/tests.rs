// SPDX-License-Identifier: Apache-2.0

use serde_json::{Value, json};

use super::*;

fn parse_json(filters: Value, kind: Kind, prefix: PrefixMatch) -> (Vec<Filter>, Vec<String>) {
    let filters: Vec<kinds::RouteFilter> = serde_json::from_value(filters).expect("filters");
    let context = FilterContext {
        namespace: &"x".into(),
        kind,
        prefix,
    };
    let mut errors = RouteErrors::default();
    let parsed = parse(&filters, "r", context, &mut errors);
    (parsed, errors.0.iter().map(ToString::to_string).collect())
}

#[track_caller]
fn assert_errors(filters: Value, expected: &[&str]) {
    let (_, errors) = parse_json(filters, Kind::HTTPRoute, PrefixMatch::None);
    assert_eq!(errors, expected);
}

fn filter_json(kind: &str, field: &str, value: Value) -> Value {
    json!({"type": kind, field: value})
}

#[test]
fn incompatible_filters_are_rejected() {
    let redirect = filter_json("RequestRedirect", "requestRedirect", json!({}));
    let rewrite = filter_json("URLRewrite", "urlRewrite", json!({}));
    assert_errors(
        json!([redirect.clone(), rewrite]),
        &["r.filters: RequestRedirect and URLRewrite exclude each other"],
    );
    assert_errors(
        json!([redirect.clone(), redirect]),
        &["r.filters[1]: RequestRedirect is duplicated"],
    );
    let mirror = filter_json(
        "RequestMirror",
        "requestMirror",
        json!({"backendRef": {"name": "a", "port": 80}}),
    );
    assert_errors(json!([mirror.clone(), mirror]), &[]);
}

#[test]
fn a_header_allows_one_action_and_the_first_duplicate_wins() {
    let headers = json!({
        "set": [{"name": "A", "value": "1"}, {"name": "a", "value": "2"}],
        "add": [{"name": "b", "value": "1"}], "remove": ["c", "C"]});
    let (parsed, errors) = parse_json(
        json!([filter_json(
            "RequestHeaderModifier",
            "requestHeaderModifier",
            headers
        )]),
        Kind::GRPCRoute,
        PrefixMatch::None,
    );
    assert_eq!(errors, [""; 0]);
    let [
        Filter::Resolved(wire::HttpFilter {
            kind: Some(http_filter::Kind::RequestHeaders(parsed)),
        }),
    ] = &parsed[..]
    else {
        panic!("{parsed:?}")
    };
    assert_eq!(
        (parsed.set.len(), parsed.add.len(), parsed.remove.len()),
        (1, 1, 1)
    );
    assert_errors(
        json!([filter_json(
            "ResponseHeaderModifier",
            "responseHeaderModifier",
            json!({
            "set": [{"name": "a", "value": "1"}, {"name": "x", "value": "a\r\nb: c"}],
            "add": [{"name": "A", "value": "1"}], "remove": ["a b"]})
        )]),
        &[
            "r.filters[0].set[1]: the value of x is not a valid header value",
            "r.filters[0].add[0]: A has more than one action",
            "r.filters[0].remove[0]: \"a b\" is not a valid header name",
        ],
    );
}

#[test]
fn routes_cannot_modify_framing_or_client_identity_headers() {
    let value = |name: &str| json!({"name": name, "value": "1"});
    let headers = json!({
        "set": [{"name": "Host", "value": "a/b"}, value("X-Forwarded-Client-Cert")],
        "add": [value("Transfer-Encoding")], "remove": ["TE", "x-forwarded-for"]});
    let filter = filter_json("RequestHeaderModifier", "requestHeaderModifier", headers);
    assert_errors(
        json!([filter]),
        &[
            "r.filters[0].set[0]: \"a/b\" is not a host with an optional port",
            "r.filters[0].set[1]: x-forwarded-client-cert identifies the client and cannot be modified",
            "r.filters[0].add[0]: transfer-encoding is a hop-by-hop or framing header",
            "r.filters[0].remove[0]: te is a hop-by-hop or framing header",
        ],
    );
}

#[test]
fn unknown_or_unconfigured_filters_are_rejected() {
    assert_errors(
        json!([{"type": "Teapot"}]),
        &["r.filters[0].type: Teapot is not supported"],
    );
    assert_errors(json!([{}]), &["r.filters[0].type: is required"]);
    assert_errors(
        json!([{"type": "URLRewrite", "requestRedirect": {}}]),
        &["r.filters[0]: URLRewrite has no configuration"],
    );
    assert_errors(
        json!([{"type": "CORS", "cors": {}, "later": 1}]),
        &["r.filters[0].later: is not known"],
    );
    let rewrite = json!([filter_json("URLRewrite", "urlRewrite", json!({}))]);
    let (_, errors) = parse_json(rewrite, Kind::GRPCRoute, PrefixMatch::None);
    assert_eq!(
        errors,
        ["r.filters[0].type: URLRewrite is not supported in a GRPCRoute"]
    );
}

#[test]
fn redirects_and_rewrites_are_checked() {
    assert_errors(
        json!([filter_json(
            "RequestRedirect",
            "requestRedirect",
            json!({
            "scheme": "ftp", "hostname": "a b", "port": 0, "statusCode": 304,
            "path": {"type": "ReplaceFullPath", "replaceFullPath": "a"}})
        )]),
        &[
            "r.filters[0].scheme: \"ftp\" is neither http nor https",
            "r.filters[0].port: 0 is not a port number",
            "r.filters[0].statusCode: 304 is not one of 301, 302, 303, 307 and 308",
            "r.filters[0].hostname: \"a b\" is not a valid RFC 1123 name",
            "r.filters[0].path.replaceFullPath: \"a\" is not a valid path",
        ],
    );
    let prefix = json!([filter_json(
        "URLRewrite",
        "urlRewrite",
        json!({
        "path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": ""}})
    )]);
    let (_, errors) = parse_json(prefix.clone(), Kind::HTTPRoute, PrefixMatch::Single);
    assert_eq!(errors, [""; 0]);
    let (_, errors) = parse_json(prefix, Kind::HTTPRoute, PrefixMatch::None);
    assert_eq!(
        errors,
        [
            "r.filters[0].path: a prefix can be replaced only where the rule has one match, by PathPrefix"
        ]
    );
}

#[test]
fn a_mirror_fraction_must_be_from_0_to_1() {
    let mirror = |fraction: Value| {
        let mut spec = json!({"backendRef": {"name": "a", "port": 80}});
        spec.as_object_mut()
            .expect("an object")
            .extend(fraction.as_object().cloned().unwrap_or_default());
        let (parsed, errors) = parse_json(
            json!([filter_json("RequestMirror", "requestMirror", spec)]),
            Kind::HTTPRoute,
            PrefixMatch::None,
        );
        match &parsed[..] {
            [
                Filter::Mirror {
                    numerator,
                    denominator,
                    ..
                },
            ] if errors.is_empty() => Some((*numerator, *denominator)),
            _ => None,
        }
    };
    assert_eq!(mirror(json!({})), Some((100, 100)));
    assert_eq!(mirror(json!({"percent": 0})), Some((0, 100)));
    assert_eq!(
        mirror(json!({"fraction": {"numerator": 1, "denominator": 3}})),
        Some((1, 3))
    );
    for invalid in [
        json!({"percent": 101}),
        json!({"percent": -1}),
        json!({"fraction": {"numerator": 2, "denominator": 1}}),
        json!({"fraction": {"numerator": 0, "denominator": 0}}),
        json!({"percent": 1, "fraction": {"numerator": 1}}),
    ] {
        assert_eq!(mirror(invalid.clone()), None, "{invalid}");
    }
}

#[test]
fn cors_lists_are_checked() {
    for valid in ["http://a.example", "https://*.a.example:8443", "http://*"] {
        assert!(is_origin(valid), "{valid}");
    }
    for invalid in [
        "a.example",
        "ftp://a",
        "http://a:0",
        "http://a b",
        "http://",
        "null",
    ] {
        assert!(!is_origin(invalid), "{invalid}");
    }
    assert_errors(
        json!([filter_json(
            "CORS",
            "cors",
            json!({
            "allowOrigins": ["*", "http://a"], "allowMethods": ["a b"], "maxAge": 0})
        )]),
        &[
            "r.filters[0].cors.allowOrigins: * cannot be combined with other values",
            "r.filters[0].cors.allowMethods[0]: \"a b\" is not a valid value",
            "r.filters[0].cors.maxAge: 0 is not a positive number of seconds",
        ],
    );
}
