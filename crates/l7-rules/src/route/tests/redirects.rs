// SPDX-License-Identifier: Apache-2.0
//! Redirect tests, from the Gateway API specification and its conformance suite.

use proto::waypoint::http_filter::Kind;
use proto::waypoint::{PathRewrite, Redirect, Rewrite, path_rewrite};

use super::*;

pub(super) fn full(path: &str) -> Option<PathRewrite> {
    let kind = Some(path_rewrite::Kind::Full(path.into()));
    Some(PathRewrite { kind })
}

pub(super) fn prefix(path: &str) -> Option<PathRewrite> {
    let kind = Some(path_rewrite::Kind::Prefix(path.into()));
    Some(PathRewrite { kind })
}

/// A table with one rule that has this filter.
pub(super) fn on_rule(matches: &str, kind: Kind) -> HttpTable {
    let mut rule = rule(&format!("{matches} -> v1"));
    rule.filters.push(filter(kind));
    HttpTable::compile(&[route("r", [rule])])
}

/// A table with one rule whose only backend has this filter.
pub(super) fn on_backend(matches: &str, kind: Kind) -> HttpTable {
    let mut rule = rule(&format!("{matches} -> v1"));
    rule.backends[0].filters.push(filter(kind));
    HttpTable::compile(&[route("r", [rule])])
}

/// The status and `Location` of the redirect.
#[track_caller]
pub(super) fn redirected(table: &HttpTable, input: &TestRequest) -> (u16, String) {
    match table.route(&input.request(), NOW, &mut rng()) {
        RouteAction::Local(LocalAction::Redirect {
            status, location, ..
        }) => (status.as_u16(), location.to_str().unwrap().into()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn conformance_redirects() {
    let to = |scheme: &str, hostname: &str, port, status, path| Redirect {
        scheme: scheme.into(),
        hostname: hostname.into(),
        path,
        port,
        status,
    };
    let org = "example.org";
    let cases = [
        (
            "/original-prefix",
            "/original-prefix/lemon",
            to("", "", 0, 0, prefix("/replacement-prefix")),
            302,
            "http://echo.shop/replacement-prefix/lemon",
        ),
        (
            "/full",
            "/full/path/original",
            to("", "", 0, 0, full("/full-path-replacement")),
            302,
            "http://echo.shop/full-path-replacement",
        ),
        (
            "/path-and-host",
            "/path-and-host",
            to("", org, 0, 302, prefix("/replacement-prefix")),
            302,
            "http://example.org/replacement-prefix",
        ),
        (
            "/path-and-status",
            "/path-and-status",
            to("", "", 0, 301, prefix("/replacement-prefix")),
            301,
            "http://echo.shop/replacement-prefix",
        ),
        (
            "/full-path-and-host",
            "/full-path-and-host",
            to("", org, 0, 302, full("/replacement-full")),
            302,
            "http://example.org/replacement-full",
        ),
        (
            "/full-path-and-status",
            "/full-path-and-status",
            to("", "", 0, 301, full("/replacement-full")),
            301,
            "http://echo.shop/replacement-full",
        ),
        (
            "/port",
            "/port",
            to("", "", 8083, 0, None),
            302,
            "http://echo.shop:8083/port",
        ),
        (
            "/port-and-host",
            "/port-and-host",
            to("", org, 8083, 0, None),
            302,
            "http://example.org:8083/port-and-host",
        ),
        (
            "/port-and-status",
            "/port-and-status",
            to("", "", 8083, 301, None),
            301,
            "http://echo.shop:8083/port-and-status",
        ),
        (
            "/p",
            "/p",
            to("", org, 8083, 302, None),
            302,
            "http://example.org:8083/p",
        ),
        (
            "/scheme",
            "/scheme",
            to("https", "", 0, 0, None),
            302,
            "https://echo.shop/scheme",
        ),
        (
            "/scheme-and-host",
            "/scheme-and-host",
            to("https", org, 0, 0, None),
            302,
            "https://example.org/scheme-and-host",
        ),
        (
            "/scheme-and-status",
            "/scheme-and-status",
            to("https", "", 0, 301, None),
            301,
            "https://echo.shop/scheme-and-status",
        ),
        (
            "/s",
            "/s",
            to("https", org, 0, 302, None),
            302,
            "https://example.org/s",
        ),
        (
            "/hostname-redirect",
            "/hostname-redirect",
            to("", org, 0, 0, None),
            302,
            "http://example.org/hostname-redirect",
        ),
        (
            "/host-and-status",
            "/host-and-status",
            to("", org, 0, 301, None),
            301,
            "http://example.org/host-and-status",
        ),
        (
            "/see-other",
            "/see-other",
            to("", "", 0, 303, None),
            303,
            "http://echo.shop/see-other",
        ),
        (
            "/temporary",
            "/temporary",
            to("", "", 0, 307, None),
            307,
            "http://echo.shop/temporary",
        ),
        (
            "/permanent",
            "/permanent",
            to("", "", 0, 308, None),
            308,
            "http://echo.shop/permanent",
        ),
        // query stays
        (
            "/q",
            "/q?a=b%20c&d",
            to("", org, 0, 0, None),
            302,
            "http://example.org/q?a=b%20c&d",
        ),
        // query stays
        (
            "/q",
            "/q/x?a=b",
            to("", "", 0, 0, prefix("/z")),
            302,
            "http://echo.shop/z/x?a=b",
        ),
        // query stays
        (
            "/q",
            "/q/x?a=b",
            to("", "", 0, 0, full("/z")),
            302,
            "http://echo.shop/z?a=b",
        ),
    ];
    // The mesh suite has the same cases, but compares only the status.
    for (matches, request, redirect, status, location) in cases {
        let expected = (status, location.to_owned());
        let input = TestRequest::new(request);
        assert_eq!(
            redirected(&on_rule(matches, Kind::Redirect(redirect.clone())), &input),
            expected,
            "{request}"
        );
        // The same filter on a backend.
        assert_eq!(
            redirected(&on_backend(matches, Kind::Redirect(redirect)), &input),
            expected,
            "{request} on a backend"
        );
    }
}

/// The scheme and port of a `Location`.
#[test]
fn location_includes_only_non_default_ports() {
    let cases = [
        (80, "", 0, "http://h/"),
        (80, "", 80, "http://h/"),
        (80, "", 8080, "http://h:8080/"),
        (80, "https", 0, "https://h/"),
        (80, "https", 443, "https://h/"),
        (80, "https", 8443, "https://h:8443/"),
        (8080, "", 0, "http://h:8080/"),
        (8080, "", 80, "http://h/"),
        (8080, "https", 0, "https://h/"),
        (443, "", 0, "https://h/"),
        (443, "", 443, "https://h/"),
        (443, "", 8443, "https://h:8443/"),
        (443, "http", 0, "http://h/"),
        (443, "http", 80, "http://h/"),
        (443, "http", 8080, "http://h:8080/"),
    ];
    for (listener, scheme, port, location) in cases {
        let redirect = Redirect {
            scheme: scheme.into(),
            port,
            ..Redirect::default()
        };
        let mut input = TestRequest::new("/");
        input.port = listener;
        input.scheme = if listener == 443 { "https" } else { "http" };
        // The port in `Host` is ignored.
        for authority in ["h", "h:1234"] {
            input.authority = authority.into();
            let actual = redirected(&on_rule("/", Kind::Redirect(redirect.clone())), &input);
            assert_eq!(
                actual,
                (302, location.to_owned()),
                "{listener} {scheme} {port}"
            );
        }
    }
    let mut input = TestRequest::new("/");
    input.authority = "[fd00::1]:8080".into();
    let actual = redirected(&on_rule("/", Kind::Redirect(Redirect::default())), &input);
    assert_eq!(actual.1, "http://[fd00::1]/");
}

/// Asserts that the filter is invalid with this message, both on a rule and on a backend.
#[track_caller]
fn check_invalid(matches: &str, kind: Kind, expected: &str) {
    for table in [on_rule(matches, kind.clone()), on_backend(matches, kind)] {
        let input = TestRequest::new("/a");
        match table.route(&input.request(), NOW, &mut rng()) {
            RouteAction::Local(LocalAction::Reject {
                reason: RouteError::InvalidRule(cause) | RouteError::InvalidBackend(cause),
                ..
            }) => {
                assert_eq!(cause, expected);
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn invalid_redirects_and_rewrites_return_an_error() {
    let redirect = |change: fn(&mut Redirect)| {
        let mut redirect = Redirect::default();
        change(&mut redirect);
        Kind::Redirect(redirect)
    };
    check_invalid(
        "/",
        redirect(|to| to.scheme = "ftp".into()),
        "redirect: scheme \"ftp\" is neither http nor https",
    );
    check_invalid(
        "/",
        redirect(|to| to.port = 65_536),
        "redirect: 65536 is not a port",
    );
    check_invalid(
        "/",
        redirect(|to| to.status = 200),
        "redirect: 200 is not a redirect status code",
    );
    for host in ["a/b", "a:80", "x@b", "a b", "a\r\nb", "a,b"] {
        let kind = Kind::Redirect(Redirect {
            hostname: host.into(),
            ..Redirect::default()
        });
        check_invalid("/", kind, &format!("redirect: {host:?} is not a host"));
        // A rewrite may name a port.
        let host = host.replace(":80", ":x");
        let kind = Kind::Rewrite(Rewrite {
            hostname: host.clone(),
            path: None,
        });
        check_invalid("/", kind, &format!("rewrite: {host:?} is not a host"));
    }
    for path in ["/a?b", "/a#b", "/a b", "/a\r\nLocation: b"] {
        let kind = Kind::Rewrite(Rewrite {
            path: full(path),
            ..Rewrite::default()
        });
        check_invalid("/", kind, &format!("rewrite: {path:?} is not a path"));
    }
    check_invalid(
        "/",
        redirect(|to| to.path = Some(PathRewrite::default())),
        "redirect: unsupported path modifier type",
    );
    let no_prefix = "prefix replacement requires every match to be a prefix match";
    for matches in ["=/a", "~/.*", "/ or =/b", "grpc:/a or /"] {
        check_invalid(
            matches,
            Kind::Rewrite(Rewrite {
                path: prefix("/b"),
                ..Rewrite::default()
            }),
            no_prefix,
        );
        check_invalid(matches, redirect(|to| to.path = prefix("/b")), no_prefix);
    }
}

#[test]
fn a_redirect_needs_a_host() {
    for authority in ["", "a b", "a@b"] {
        let mut input = TestRequest::new("/");
        input.authority = authority.into();
        let table = on_rule("/", Kind::Redirect(Redirect::default()));
        let action = table.route(&input.request(), NOW, &mut rng());
        assert!(
            matches!(
                action,
                RouteAction::Local(LocalAction::Reject {
                    reason: RouteError::NoHost,
                    ..
                })
            ),
            "{authority:?}: {action:?}"
        );
    }
}

#[test]
fn a_redirect_to_an_invalid_path_is_the_routes_fault() {
    let kind = path_rewrite::Kind::Regex(proto::waypoint::RegexRewrite {
        pattern: "^/".into(),
        substitution: "x".into(),
    });
    let redirect = Redirect {
        path: Some(PathRewrite { kind: Some(kind) }),
        ..Redirect::default()
    };
    let table = on_rule("/", Kind::Redirect(redirect));
    let input = TestRequest::new("/a");
    match table.route(&input.request(), NOW, &mut rng()) {
        RouteAction::Local(LocalAction::Reject {
            reason: RouteError::BadRewrite,
            ..
        }) => {}
        other => panic!("{other:?}"),
    }
}
