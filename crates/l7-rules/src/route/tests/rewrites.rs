// SPDX-License-Identifier: Apache-2.0
//! Path and host rewrite tests, from the Gateway API specification and its conformance suite.

use proto::waypoint::http_filter::Kind;
use proto::waypoint::{Redirect, Rewrite};

use super::redirects::{full, on_backend, on_rule, prefix, redirected};
use super::*;

/// Gateway API's table for ReplacePrefixMatch, applied to both redirects and rewrites.
#[test]
fn prefixes_are_replaced_by_segments() {
    let cases = [
        ("/foo/bar", "/foo", "/xyz", "/xyz/bar"),
        ("/foo/bar", "/foo", "/xyz/", "/xyz/bar"),
        ("/foo/bar", "/foo/", "/xyz", "/xyz/bar"),
        ("/foo/bar", "/foo/", "/xyz/", "/xyz/bar"),
        ("/foo", "/foo", "/xyz", "/xyz"),
        ("/foo/", "/foo", "/xyz", "/xyz/"),
        ("/foo/bar", "/foo", "", "/bar"),
        ("/foo/", "/foo", "", "/"),
        ("/foo", "/foo", "", "/"),
        ("/foo/", "/foo", "/", "/"),
        ("/foo", "/foo", "/", "/"),
        // The catch-all prefix, and a replacement without a leading slash.
        ("/foo", "/", "/xyz", "/xyz/foo"),
        ("/foo/bar", "/foo", "xyz", "/xyz/bar"),
        ("/foo?a=/foo", "/foo", "/xyz", "/xyz?a=/foo"),
        ("/foo?a", "/foo", "", "/?a"),
    ];
    for (request, matched, replacement, result) in cases {
        let input = TestRequest::new(request);
        let redirect = Redirect {
            path: prefix(replacement),
            ..Redirect::default()
        };
        let (_, location) = redirected(&on_rule(matched, Kind::Redirect(redirect)), &input);
        assert_eq!(
            location,
            format!("http://echo.shop{result}"),
            "{request} {matched} {replacement}"
        );
        let rewrite = Rewrite {
            path: prefix(replacement),
            ..Rewrite::default()
        };
        let table = on_rule(matched, Kind::Rewrite(rewrite));
        assert_eq!(
            rewritten(&table, &input).0,
            result,
            "{request} {matched} {replacement}"
        );
    }
}

/// The path and host of the upstream request.
#[track_caller]
fn rewritten(table: &HttpTable, input: &TestRequest) -> (String, String) {
    let request = input.request();
    match table.route(&request, NOW, &mut rng()) {
        RouteAction::Forward(forward) => {
            let path = forward.path_and_query.as_ref();
            let path = path.or(input.uri.path_and_query()).unwrap();
            let host = forward
                .host()
                .map_or(request.authority, |host| host.to_str().unwrap());
            (path.to_string(), host.into())
        }
        other => panic!("{other:?}"),
    }
}

/// The suite combines some of these with header modifiers, which are tested separately.
#[test]
fn conformance_rewrites() {
    let to = |hostname: &str, path| Rewrite {
        hostname: hostname.into(),
        path,
    };
    let cases = [
        (
            "/prefix/one",
            "/prefix/one/two",
            to("", prefix("/one")),
            "/one/two",
            "rewrite.example",
        ),
        (
            "/strip-prefix",
            "/strip-prefix/three",
            to("", prefix("/")),
            "/three",
            "rewrite.example",
        ),
        (
            "/strip-prefix",
            "/strip-prefix",
            to("", prefix("/")),
            "/",
            "rewrite.example",
        ),
        (
            "/full/one",
            "/full/one/two",
            to("", full("/one")),
            "/one",
            "rewrite.example",
        ),
        (
            "/full/rewrite",
            "/full/rewrite/test",
            to("", full("/test")),
            "/test",
            "rewrite.example",
        ),
        (
            "/prefix/rewrite",
            "/prefix/rewrite/one",
            to("", prefix("/prefix")),
            "/prefix/one",
            "rewrite.example",
        ),
        (
            "/one",
            "/one",
            to("one.example.org", None),
            "/one",
            "one.example.org",
        ),
        ("", "/two", to("example.org", None), "/two", "example.org"),
        (
            "/rewrite-host",
            "/rewrite-host",
            to("test.example.org", None),
            "/rewrite-host",
            "test.example.org",
        ),
        (
            "/full",
            "/full/original",
            to("", full("/rewritten-full")),
            "/rewritten-full",
            "rewrite.example",
        ),
        (
            "/prefix",
            "/prefix/original",
            to("", prefix("/rewritten-prefix")),
            "/rewritten-prefix/original",
            "rewrite.example",
        ),
        // query stays
        (
            "/full",
            "/full/a?b=c",
            to("", full("/one")),
            "/one?b=c",
            "rewrite.example",
        ),
    ];
    for (matches, request, rewrite, path, host) in cases {
        let input = TestRequest::new(&format!("@rewrite.example {request}"));
        let expected = (path.to_owned(), host.to_owned());
        let kind = Kind::Rewrite(rewrite);
        assert_eq!(
            rewritten(&on_rule(matches, kind.clone()), &input),
            expected,
            "{request}"
        );
        assert_eq!(
            rewritten(&on_backend(matches, kind), &input),
            expected,
            "{request} on a backend"
        );
    }
}

#[test]
fn backend_rewrite_overrides_rule_rewrite() {
    let mut rule = rule("/a -> v1");
    rule.filters.push(filter(Kind::Rewrite(Rewrite {
        hostname: "rule".into(),
        path: full("/rule"),
    })));
    let backend = Rewrite {
        hostname: "own".into(),
        path: prefix("/own"),
    };
    rule.backends[0]
        .filters
        .push(filter(Kind::Rewrite(backend)));
    let table = HttpTable::compile(&[route("r", [rule])]);
    assert_eq!(
        rewritten(&table, &TestRequest::new("/a/b")),
        ("/own/b".into(), "own".into())
    );
}
