// SPDX-License-Identifier: Apache-2.0

use proto::waypoint::Cors as Wire;

use super::*;

fn list(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

fn wire(origins: &str, methods: &str, headers: &str, credentials: bool) -> Wire {
    Wire {
        allow_origins: list(origins),
        allow_credentials: credentials,
        allow_methods: list(methods),
        allow_headers: list(headers),
        ..Wire::default()
    }
}

/// The five CORS policies of the Gateway API conformance suite.
fn route(name: &str) -> Cors {
    let mut c1 = wire(
        "https://www.foo.com https://*.bar.com",
        "GET OPTIONS",
        "x-header-1 x-header-2",
        true,
    );
    c1.expose_headers = list("x-header-3 x-header-4");
    c1.max_age = 3600;
    let wire = match name {
        "C1" => c1,
        "C2" => wire("https://www.foo.com", "*", "", false),
        "C3" => wire("*", "PUT", "", false),
        "C4" => wire("https://*.foo.com", "*", "*", true),
        _ => wire("https://*.foo.com", "*", "*", false),
    };
    Cors::compile(&wire, Dialect::default()).unwrap()
}

/// The CORS response headers without their `access-control-` prefix, or the verdict if there are none.
fn outcome(cors: &Cors, method: &str, origin: &str, requested: &[(&str, &str)]) -> String {
    let mut headers = HeaderMap::new();
    if !origin.is_empty() {
        headers.insert("origin", origin.parse().unwrap());
    }
    for (name, value) in requested {
        let name: HeaderName = format!("access-control-request-{name}").parse().unwrap();
        headers.insert(name, value.parse().unwrap());
    }
    let render = |headers: &HeaderMap| {
        let lines = headers.iter().filter_map(|(name, value)| {
            let name = name.as_str().strip_prefix("access-control-")?;
            Some(format!("{name}: {}", value.to_str().unwrap()))
        });
        let mut lines: Vec<_> = lines.collect();
        lines.sort();
        lines.join("; ")
    };
    match cors.check(&method.parse().unwrap(), &headers) {
        CorsVerdict::Ignored => "plain".into(),
        CorsVerdict::Rejected => "refused".into(),
        CorsVerdict::Preflight(response) => render(&response),
        CorsVerdict::Granted(grant) => {
            let mut response = HeaderMap::new();
            cors.grant(&grant, &mut response);
            render(&response)
        }
    }
}

#[track_caller]
fn check(route_name: &str, method: &str, origin: &str, requested: &[(&str, &str)], expected: &str) {
    let actual = outcome(&route(route_name), method, origin, requested);
    assert_eq!(actual, expected, "{route_name} {method} {origin}");
}

#[test]
fn conformance_cases() {
    const GET: &[(&str, &str)] = &[("method", "GET")];
    const POST: &[(&str, &str)] = &[("method", "POST")];
    const PUT: &[(&str, &str)] = &[("method", "PUT"), ("headers", "x-header-1, x-header-2")];
    for origin in [
        "https://www.foo.com",
        "https://www.bar.com",
        "https://xpto.www.bar.com",
    ] {
        let expected = format!(
            "allow-credentials: true; allow-headers: x-header-1, x-header-2; allow-methods: GET, OPTIONS; \
             allow-origin: {origin}; expose-headers: x-header-3, x-header-4; max-age: 3600"
        );
        check("C1", "OPTIONS", origin, GET, &expected);
        let plain = format!(
            "allow-credentials: true; allow-origin: {origin}; expose-headers: x-header-3, x-header-4"
        );
        check("C1", "GET", origin, &[], &plain);
    }
    check("C1", "OPTIONS", "https://foobar.com", GET, "refused");
    check("C1", "GET", "https://foobar.com", &[], "plain");
    let expected = "allow-methods: *; allow-origin: https://www.foo.com; max-age: 5";
    check("C2", "OPTIONS", "https://www.foo.com", POST, expected);
    for origin in ["https://foobar.com", "https://foobar.com:12345"] {
        check(
            "C3",
            "OPTIONS",
            origin,
            PUT,
            &format!("allow-methods: PUT; allow-origin: {origin}; max-age: 5"),
        );
        check("C3", "PUT", origin, &[], &format!("allow-origin: {origin}"));
    }
    check(
        "C4",
        "OPTIONS",
        "https://other.foo.com",
        PUT,
        "allow-credentials: true; allow-headers: x-header-1, x-header-2; allow-methods: PUT; \
         allow-origin: https://other.foo.com; max-age: 5",
    );
    check(
        "C5",
        "OPTIONS",
        "https://other.foo.com",
        PUT,
        "allow-headers: *; allow-methods: *; allow-origin: https://other.foo.com; max-age: 5",
    );
    check(
        "C5",
        "OPTIONS",
        "https://other.foo.com",
        POST,
        "allow-methods: *; allow-origin: https://other.foo.com; max-age: 5",
    );
    check(
        "C4",
        "GET",
        "https://other.foo.com",
        &[],
        "allow-credentials: true; allow-origin: https://other.foo.com",
    );
    check(
        "C5",
        "GET",
        "https://other.foo.com",
        &[],
        "allow-origin: https://other.foo.com",
    );
}

#[test]
fn only_real_preflights_get_a_preflight_response() {
    check("C1", "OPTIONS", "", &[("method", "GET")], "plain");
    // A plain OPTIONS request, not a preflight.
    check("C3", "OPTIONS", "https://a", &[], "allow-origin: https://a");
    check(
        "C3",
        "GET",
        "https://a",
        &[("method", "GET")],
        "allow-origin: https://a",
    );
}

#[test]
fn origins_are_compared_whole() {
    let allows = |pattern: &str, origin: &str| {
        let cors = Cors::compile(&wire(pattern, "", "", false), Dialect::default()).unwrap();
        cors.allows(&origin.parse().unwrap())
    };
    for (pattern, origin, expected) in [
        ("https://a.com", "https://a.com", true),
        ("https://a.com", "https://A.COM:443", true),
        ("https://a.com:443", "https://a.com", true),
        ("http://a.com", "http://a.com:80", true),
        ("https://a.com", "http://a.com", false),
        ("https://a.com", "https://a.com:8443", false),
        ("https://a.com:8443", "https://a.com:8443", true),
        ("https://a.com", "https://a.com.evil.org", false),
        ("https://a.com", "https://xa.com", false),
        ("https://*.a.com", "https://b.a.com", true),
        ("https://*.a.com", "https://c.b.a.com", true),
        ("https://*.a.com", "https://a.com", false),
        ("https://*.a.com", "https://.a.com", false),
        ("https://*.a.com", "https://xa.com", false),
        ("https://*.a.com", "https://evil.org/x.a.com", false),
        ("https://*.a.com", "https://evil.org@b.a.com", false),
        ("https://*", "https://anything.org", true),
        ("https://*", "https://anything.org:8443", false),
        ("https://*:8443", "https://anything.org:8443", true),
        ("https://a.*", "https://a.org", true),
        ("https://ab*ba", "https://aba", false),
        ("https://[fd00::1]:8443", "https://[fd00::1]:8443", true),
        ("https://a.com", "null", false),
        ("*", "null", true),
        ("", "https://a.com", false),
    ] {
        assert_eq!(allows(pattern, origin), expected, "{pattern} {origin}");
    }
}

#[test]
fn invalid_filter_reports_the_cause() {
    let error = |wire: Wire| {
        Cors::compile(&wire, Dialect::default())
            .unwrap_err()
            .to_string()
    };
    for origin in [
        "a.com",
        "https://",
        "://a",
        "https://a.com/x",
        "https://*.*.com",
        "https://a b",
        "https://a:x",
    ] {
        assert_eq!(
            error(Wire {
                allow_origins: vec![origin.into()],
                ..Wire::default()
            }),
            format!("{origin:?} is not an origin")
        );
    }
    assert_eq!(
        error(wire("* https://a", "", "", false)),
        "* cannot be combined with other origins"
    );
    assert_eq!(
        error(wire("*", "GET *", "", false)),
        "* cannot be combined with other methods"
    );
    assert_eq!(
        error(wire("*", "", "* a", false)),
        "* cannot be combined with other headers"
    );
    let invalid = Wire {
        allow_headers: vec!["a b".into()],
        ..Wire::default()
    };
    assert_eq!(error(invalid), "\"a b\" is not a valid entry in headers");
}

#[test]
fn wildcard_expose_headers_applies_only_without_credentials() {
    for (credentials, expected) in [(false, true), (true, false)] {
        let mut wire = wire("*", "", "", credentials);
        wire.expose_headers = list("*");
        let actual = outcome(
            &Cors::compile(&wire, Dialect::default()).unwrap(),
            "GET",
            "https://a",
            &[],
        );
        assert_eq!(actual.contains("expose-headers: *"), expected);
    }
}

#[test]
fn origins_match_by_regex_and_unmatched_preflights_can_be_forwarded() {
    const GET: &[(&str, &str)] = &[("method", "GET")];
    let mut config = wire("https://exact.com", "GET", "", false);
    config.origin_patterns = list(r"https://[a-c]\.example http://.*");
    let cors = Cors::compile(&config, Dialect::default()).unwrap();
    let origin = |origin: &str| outcome(&cors, "GET", origin, &[]);
    for good in ["https://exact.com", "https://b.example", "http://any:81"] {
        assert_eq!(origin(good), format!("allow-origin: {good}"));
    }
    assert_eq!(origin("https://d.example"), "plain");
    assert_eq!(
        origin("https://b.example.org"),
        "plain",
        "must match the whole origin"
    );
    assert_eq!(
        outcome(&cors, "OPTIONS", "https://d.example", GET),
        "refused"
    );
    config.forward_preflights = true;
    let cors = Cors::compile(&config, Dialect::default()).unwrap();
    assert_eq!(outcome(&cors, "OPTIONS", "https://d.example", GET), "plain");
    config.origin_patterns = list("(");
    let bad = Cors::compile(&config, Dialect::default()).unwrap_err();
    assert_eq!(bad.to_string(), "origin \"(\": unclosed group");
}

#[test]
fn istio_joins_a_list_without_spaces() {
    let list = ["PUT".to_owned(), "GET".to_owned()];
    let list = AllowList::compile(&list, "methods", Dialect::Istio).unwrap();
    assert_eq!(list.header_value(None, false).unwrap(), "PUT,GET");
}
