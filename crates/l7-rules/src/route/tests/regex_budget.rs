// SPDX-License-Identifier: Apache-2.0
//! The limit on the memory of a namespace's regular expressions.

use proto::waypoint as wire;

use crate::route::{RegexPool, Service};

fn table(namespace: &str, expressions: impl Iterator<Item = String>) -> wire::RouteTable {
    let rules = expressions.map(|expression| wire::HttpRule {
        matches: vec![wire::HttpMatch {
            path: Some(wire::PathMatch {
                kind: Some(wire::path_match::Kind::Regex(expression)),
            }),
            ..wire::HttpMatch::default()
        }],
        ..wire::HttpRule::default()
    });
    wire::RouteTable {
        client_namespace: namespace.into(),
        http: vec![wire::HttpRoute {
            namespace: namespace.into(),
            rules: rules.collect(),
            ..wire::HttpRoute::default()
        }],
        ..wire::RouteTable::default()
    }
}

#[test]
fn a_namespace_over_its_budget_loses_only_its_own_further_rules() {
    let large = |number| format!("/{number}/[a-z]{{3000}}");
    let tables = vec![
        table("greedy", (0..130).map(large)),
        table("repeats", (0..200).map(|_| large(0))),
        table(
            "shop",
            (0..200).map(|number| format!(r"/v{number}/users/[0-9a-f]{{32}}/\w+")),
        ),
    ];
    let service = Service::compile(&wire::Service {
        namespace: "shop".into(),
        hostname: "app".into(),
        ports: vec![wire::Port {
            number: 80,
            tables,
            ..wire::Port::default()
        }],
        ..wire::Service::default()
    });
    let service = service.unwrap();
    let rejected: Vec<_> = service.problems().collect();
    let names: Vec<_> = rejected
        .iter()
        .map(|(rule, _)| (&*rule.namespace, &*rule.rule))
        .collect();
    assert_eq!(names, [("greedy", "#128"), ("greedy", "#129")]);
    assert!(rejected[0].1.contains("32 MiB in total"), "{rejected:?}");
}

/// Compiles a service of `shop`, and returns the namespace of each refused rule.
fn refused(pool: &mut RegexPool, host: &str, tables: Vec<wire::RouteTable>) -> Vec<String> {
    let service = wire::Service {
        namespace: "shop".into(),
        hostname: host.into(),
        ports: vec![wire::Port {
            number: 80,
            tables,
            ..wire::Port::default()
        }],
        ..wire::Service::default()
    };
    let service = Service::compile_in(pool, host, &service).unwrap();
    let problems = service.problems();
    problems
        .map(|(rule, _)| rule.namespace.to_string())
        .collect()
}

#[test]
fn the_routes_of_a_namespace_for_foreign_services_share_one_budget() {
    let large = |namespace, numbers: std::ops::Range<usize>| {
        table(
            namespace,
            numbers.map(|number| format!("/{number}/[a-z]{{3000}}")),
        )
    };
    let pool = &mut RegexPool::default();
    assert!(refused(pool, "a", vec![large("acme", 0..127)]).is_empty());
    let tables = || {
        vec![
            large("acme", 126..130),
            large("shop", 130..132),
            large("other", 132..134),
        ]
    };

    // One expression is shared with the first service, and one more fits.
    assert_eq!(refused(pool, "b", tables()), ["acme", "acme"]);
    assert!(pool.has_refused("b") && !pool.has_room_for("b"));
    assert!(
        refused(pool, "a", vec![large("acme", 0..127)]).is_empty(),
        "an update is charged twice"
    );

    pool.remove("a");
    assert!(pool.has_room_for("b"));
    assert!(refused(pool, "b", tables()).is_empty());
    assert!(!pool.has_refused("b"));
}
