// SPDX-License-Identifier: Apache-2.0
//! Tests of rules that are evaluated in order, as in VirtualServices.

use super::*;

/// `^start` is a string prefix match on the path. `!name:value` is an inverted header match, which with `!!` compares a
/// missing header as an empty one.
fn ordered(rules: &[(&str, &str)]) -> HttpTable {
    let ordered = |(spec, backend): &(&str, &str)| {
        let mut wire = HttpMatch::default();
        for token in spec.split_whitespace() {
            match (token.strip_prefix('^'), token.strip_prefix('!')) {
                (Some(start), _) => wire.path = path(Path::Start(start.into())),
                (None, Some(header)) => wire.headers.push(ValueMatch {
                    inverted: true,
                    missing_as_empty: header.starts_with('!'),
                    ..conditions(header.trim_start_matches('!')).headers.remove(0)
                }),
                (None, None) => {
                    let more = conditions(token);
                    wire.path = more.path.or(wire.path);
                    wire.headers.extend(more.headers);
                }
            }
        }
        HttpRule {
            matches: vec![wire],
            ..rule(&format!("-> {backend}"))
        }
    };
    HttpTable::in_order(&[route("r", rules.iter().map(ordered))])
}

fn goes_to(table: &HttpTable, request: &str) -> String {
    outcome(table, request)
}

#[test]
fn first_matching_rule_wins_regardless_of_specificity() {
    let table = ordered(&[
        ("^/a", "first"),
        ("=/a/b", "exact"),
        ("x:1", "header"),
        ("^/b/", "below"),
        ("", "rest"),
    ]);
    assert_eq!(goes_to(&table, "/a/b"), "first");
    assert_eq!(
        goes_to(&table, "/ab x:1"),
        "first",
        "the prefix matches by bytes, not by segments"
    );
    assert_eq!(goes_to(&table, "/c x:1"), "header");
    assert_eq!(goes_to(&table, "/b/c"), "below");
    assert_eq!(goes_to(&table, "/b"), "rest");
}

#[test]
fn header_matches_can_be_inverted() {
    let table = ordered(&[("!x~.*", "without"), ("!x:1", "other"), ("", "rest")]);
    assert_eq!(goes_to(&table, "/"), "without");
    assert_eq!(goes_to(&table, "/ x:2"), "other");
    assert_eq!(goes_to(&table, "/ x:1"), "rest");
    let both = ordered(&[("x~.* !x:1", "some-other"), ("", "rest")]);
    assert_eq!(goes_to(&both, "/ x:2"), "some-other");
    assert_eq!(goes_to(&both, "/ x:1"), "rest");
    assert_eq!(goes_to(&both, "/"), "rest");
}

#[test]
fn a_missing_header_can_be_compared_as_an_empty_one() {
    let table = ordered(&[("!!x~.*", "never"), ("!!x~a*", "other"), ("!!x:1", "not-1")]);
    assert_eq!(goes_to(&table, "/"), "not-1");
    assert_eq!(goes_to(&table, "/ x:b"), "other");
}

#[test]
fn string_prefix_is_replaced_like_a_path_prefix() {
    let rewritten = |start: &str, to: &str, request: &str| {
        let mut only = rule("-> v1");
        only.matches = vec![HttpMatch {
            path: path(Path::Start(start.into())),
            ..HttpMatch::default()
        }];
        let prefix = proto::waypoint::path_rewrite::Kind::Prefix(to.into());
        only.filters = vec![HttpFilter {
            kind: Some(http_filter::Kind::Rewrite(proto::waypoint::Rewrite {
                hostname: String::new(),
                path: Some(proto::waypoint::PathRewrite { kind: Some(prefix) }),
            })),
        }];
        let table = HttpTable::in_order(&[route("r", [only])]);
        let input = TestRequest::new(request);
        match table.route(&input.request(), NOW, &mut rng()) {
            RouteAction::Forward(forward) => forward
                .path_and_query
                .expect("a rewritten path")
                .to_string(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(rewritten("/api/", "/v2/", "/api/x?y=1"), "/v2/x?y=1");
    assert_eq!(rewritten("/api", "/", "/api/x"), "/x");
    assert_eq!(rewritten("/api", "/v2", "/apis"), "/v2s");
    assert_eq!(rewritten("/", "/v2", "/x"), "/v2/x");
}

#[test]
fn rule_can_respond_directly_or_inject_an_abort() {
    use proto::waypoint::fault::Abort;
    use proto::waypoint::fault::abort::Status;
    use proto::waypoint::{DirectResponse, Fault, Share};

    let mut direct = rule("");
    direct.direct_response = Some(DirectResponse {
        status: 418,
        body: b"short and stout".to_vec(),
    });
    let table = HttpTable::in_order(&[route("r", [direct.clone()])]);
    assert_eq!(outcome(&table, "/"), "418");
    let all = Some(Share {
        numerator: 1,
        denominator: 1,
    });
    let abort = Abort {
        share: all,
        status: Some(Status::Http(503)),
    };
    direct.fault = Some(Fault {
        delay: None,
        abort: Some(abort),
    });
    let table = HttpTable::in_order(&[route("r", [direct.clone()])]);
    assert_eq!(outcome(&table, "/"), "503", "before anything else");
    direct.fault = None;
    direct.direct_response = Some(DirectResponse::default());
    let table = HttpTable::in_order(&[route("r", [direct])]);
    assert_eq!(outcome(&table, "/"), "500");
    let errors: Vec<_> = table
        .problems()
        .map(|(_, errors)| errors.to_owned())
        .collect();
    assert_eq!(errors, ["direct_response: invalid status 0"]);
}

#[test]
fn regex_rewrite_preserves_the_query() {
    let rewritten = |pattern: &str, substitution: &str, request: &str| {
        let mut only = rule("-> v1");
        let regex = proto::waypoint::RegexRewrite {
            pattern: pattern.into(),
            substitution: substitution.into(),
        };
        let kind = proto::waypoint::path_rewrite::Kind::Regex(regex);
        only.filters = vec![HttpFilter {
            kind: Some(http_filter::Kind::Rewrite(proto::waypoint::Rewrite {
                hostname: String::new(),
                path: Some(proto::waypoint::PathRewrite { kind: Some(kind) }),
            })),
        }];
        let table = HttpTable::in_order(&[route("r", [only])]);
        let input = TestRequest::new(request);
        match table.route(&input.request(), NOW, &mut rng()) {
            RouteAction::Forward(forward) => forward.path_and_query.map(|path| path.to_string()),
            RouteAction::Local(LocalAction::Reject { reason, .. }) => Some(reason.to_string()),
            other => panic!("{other:?}"),
        }
    };
    let path = |text: &str| Some(text.to_owned());
    let swapped = rewritten("^/([^/]+)/(.*)$", r"/\2/\1", "/a/b/c?q=1");
    assert_eq!(swapped, path("/b/c/a?q=1"));
    assert_eq!(rewritten("^/e(.*)", r"\1", "/e?a=1"), path("/e?a=1"));
    let no_path = path("the route's rewrite produced an invalid path");
    assert_eq!(rewritten("^/", "", "/a"), no_path);
    assert_eq!(rewritten("b", "#", "/b"), no_path);
    assert_eq!(
        rewritten("^/q/(.*)", r"/i?id=\1", "/q/5?a=1"),
        path("/i?id=5&a=1")
    );
    assert_eq!(
        rewritten("(a", "", "/a"),
        path("the route's rule is invalid: rewrite: path expression \"(a\": unclosed group")
    );
}

#[test]
fn a_request_past_the_search_limit_takes_no_later_route() {
    let table =
        HttpTable::in_order(&[route("r", [rule("~/[ab]*a[ab]{900} -> v1"), rule("-> v2")])]);
    let input = TestRequest::new(&format!("/{}", "a".repeat(10_000)));
    match table.route(&input.request(), NOW, &mut rng()) {
        RouteAction::Local(LocalAction::Reject { reason, .. }) => {
            assert_eq!(reason, RouteError::SearchLimit)
        }
        other => panic!("{other:?}"),
    }
}
