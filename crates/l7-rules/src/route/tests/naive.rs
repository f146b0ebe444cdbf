// SPDX-License-Identifier: Apache-2.0
//! Property test against a naive matcher, which collects all matching rules, sorts them by precedence and takes the
//! first.

use std::cmp::Reverse;

use proptest::prelude::*;
use proptest::sample::select;

use super::*;

/// The precedence of a matching path (greater wins); `None` if it does not match.
fn path_rank(wire: &HttpMatch, path: &str) -> Option<(u8, usize, usize)> {
    let full_match = |expression: &str, value: &str| {
        crate::test_regex::is_match(format!("^(?:{expression})$"), value)
    };
    if let Some(grpc) = &wire.grpc {
        let parts: Vec<_> = path.split('/').collect();
        let (service, method) = (grpc.service.len(), grpc.method.len());
        let part = |expected: &str, given: &str| match (expected, grpc.regex) {
            ("", _) => !given.is_empty(),
            (expected, true) => full_match(expected, given),
            (expected, false) => expected == given,
        };
        return match parts[..] {
            _ if service == 0 && method == 0 => Some((0, 0, 0)),
            ["", s, ..] if service > 0 && method == 0 && !grpc.regex => {
                part(&grpc.service, s).then_some((2, service + 1, 0))
            }
            ["", s, m] if part(&grpc.service, s) && part(&grpc.method, m) => {
                let is_exact = !grpc.regex && service > 0;
                Some(if is_exact {
                    (3, path.len(), 0)
                } else {
                    (1, service, method)
                })
            }
            _ => None,
        };
    }
    match wire.path.as_ref().and_then(|path| path.kind.as_ref()) {
        None => Some((0, 0, 0)),
        Some(Path::Exact(exact)) => (exact == path).then_some((3, path.len(), 0)),
        Some(Path::Prefix(prefix)) => {
            let prefix = prefix.trim_end_matches('/');
            let rest = path.strip_prefix(prefix)?;
            let rank = if prefix.is_empty() { 0 } else { 2 };
            (rest.is_empty() || rest.starts_with('/')).then_some((rank, prefix.len(), 0))
        }
        Some(Path::Start(start)) => path
            .starts_with(start.as_str())
            .then_some((1, start.len(), 0)),
        Some(Path::Regex(expression)) => {
            full_match(expression, path).then_some((1, expression.len(), 0))
        }
    }
}

fn conditions_match(wire: &HttpMatch, input: &TestRequest) -> bool {
    let value = |matcher: &ValueMatch, given: Option<String>| match (&matcher.value, given) {
        (Some(Value::Exact(exact)), Some(given)) => *exact == given,
        _ => false,
    };
    let header = |matcher: &ValueMatch| {
        let lines: Vec<_> = input
            .headers
            .get_all(matcher.name.as_str())
            .iter()
            .map(|v| v.to_str().unwrap())
            .collect();
        value(matcher, (!lines.is_empty()).then(|| lines.join(",")))
    };
    let parameter = |matcher: &ValueMatch| {
        let query = input.uri.query().unwrap_or_default();
        let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        value(
            matcher,
            pairs
                .find(|(name, _)| *name == matcher.name)
                .map(|(_, value)| value.to_owned()),
        )
    };
    (wire.method.is_empty() || wire.method == input.method.as_str())
        && wire.headers.iter().all(header)
        && wire.query.iter().all(parameter)
}

/// The route name and rule index of the best match.
fn find(routes: &[HttpRoute], input: &TestRequest) -> Option<(String, usize)> {
    let mut found = Vec::new();
    for route in routes {
        for (index, rule) in route.rules.iter().enumerate() {
            let everything = [HttpMatch::default()];
            let matches = if rule.matches.is_empty() {
                &everything[..]
            } else {
                &rule.matches
            };
            for wire in matches {
                if let Some(rank) =
                    path_rank(wire, input.uri.path()).filter(|_| conditions_match(wire, input))
                {
                    let conditions = (
                        !wire.method.is_empty(),
                        wire.headers.len(),
                        wire.query.len(),
                    );
                    let name = format!("{}/{}", route.namespace, route.name);
                    found.push((Reverse((rank, conditions)), route.created, name, index));
                }
            }
        }
    }
    found.sort();
    let (.., name, index) = found.into_iter().next()?;
    Some((name, index))
}

fn any_path() -> impl Strategy<Value = String> {
    let segments = prop::collection::vec(select(vec!["a", "b", "ab", "pkg.S", ""]), 1..4);
    segments.prop_map(|segments| format!("/{}", segments.join("/")))
}

fn any_conditions() -> impl Strategy<Value = String> {
    let path = prop_oneof![
        2 => Just(String::new()),
        4 => any_path().prop_map(|path| format!("={path}")),
        6 => any_path(),
        2 => select(vec!["~/a/.*", "~/[ab]+", "~.*b", "~/a|/b/?", "~(/a)*"]).prop_map(str::to_owned),
        2 => select(vec!["grpc:a/b", "grpc:pkg.S/", "grpc:/b", "grpc:~a.?/", "grpc:~/b", "grpc:~a|b/a|b", "grpc:a/"])
            .prop_map(str::to_owned),
    ];
    let method = select(vec!["", "", "GET", "POST"]);
    let headers = prop::sample::subsequence(vec!["x:1", "y:1", "x:1,2"], 0..3);
    let query = prop::sample::subsequence(vec!["?p=1", "?q=2"], 0..3);
    (path, method, headers, query)
        .prop_filter("two conditions for one header", |(_, _, headers, _)| {
            !(headers.contains(&"x:1") && headers.contains(&"x:1,2"))
        })
        .prop_map(|(path, method, headers, query)| {
            format!("{path} {method} {} {}", headers.join(" "), query.join(" "))
        })
}

pub(crate) fn any_routes() -> impl Strategy<Value = Vec<HttpRoute>> {
    let rules = prop::collection::vec(prop::collection::vec(any_conditions(), 0..3), 1..5);
    let route = (rules, 0..3_i64).prop_map(|(rules, created)| {
        let rules = rules.into_iter().map(|matches| HttpRule {
            matches: matches.iter().map(|text| conditions(text)).collect(),
            ..rule("-> v1")
        });
        (rules.collect::<Vec<_>>(), created)
    });
    prop::collection::vec(route, 1..4).prop_map(|routes| {
        // Names are in reverse order, so the result must come from names and creation times, not from position.
        let named = routes
            .into_iter()
            .enumerate()
            .map(|(at, (rules, created))| HttpRoute {
                rate_limit: None,
                created,
                ..super::route(["c", "b", "a"][at], rules)
            });
        named.collect()
    })
}

pub(crate) fn any_request() -> impl Strategy<Value = String> {
    let query = select(vec!["", "?p=1", "?q=2&p=1", "?p=2&p=1", "?p=1&q=2"]);
    let headers = prop::sample::subsequence(vec!["x:1", "y:1", "x:2", "z:1"], 0..4);
    (
        select(vec!["GET", "POST", "PUT"]),
        any_path(),
        query,
        headers,
    )
        .prop_map(|(method, path, query, headers)| {
            format!("{method} {path}{query} {}", headers.join(" "))
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]
    #[test]
    fn table_agrees_with_a_linear_scan(
        routes in any_routes(),
        requests in prop::collection::vec(any_request(), 1..8),
    ) {
        let table = HttpTable::compile(&routes);
        for request in requests {
            let input = TestRequest::new(&request);
            let found = table.find(&input.request()).map(|hit| {
                let name = &hit.rule.name;
                let index: usize = name.rule.trim_start_matches('#').parse().unwrap();
                (format!("{}/{}", name.namespace, name.route), index)
            });
            prop_assert_eq!(found, find(&routes, &input), "{}", request);
        }
    }
}
