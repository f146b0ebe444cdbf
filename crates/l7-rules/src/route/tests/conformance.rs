// SPDX-License-Identifier: Apache-2.0
//! Routing cases from the Gateway API conformance suite: the mesh tests, and the gateway tests that also apply to a
//! mesh.
//!
//! Gateway-only tests are omitted: ReferenceGrant (a mesh route needs none, since its backends are reachable from
//! everywhere), listeners that admit routes by namespace (a mesh route has no listener), and a browser's reuse of a
//! connection for a host with another certificate.

use std::collections::HashMap;

use super::*;

/// Each case is a request and the expected outcome.
#[track_caller]
fn check(table: &HttpTable, cases: &[(&str, &str)]) {
    for (request, expected) in cases {
        assert_eq!(&outcome(table, request), expected, "{request}");
    }
}

#[test]
fn simple_routes() {
    check(
        &table(&["-> v1"]),
        &[("/", "v1"), ("/", "v1"), ("/any?a=b x:y", "v1")],
    );
    let split = table(&["=/v1 -> v1", "=/v2 -> v2"]);
    check(&split, &[("/v1", "v1"), ("/v2", "v2"), ("/", "404")]);
}

#[test]
fn prefixes_and_headers() {
    let table = table(&["/ or version:one -> v1", "/v2 or version:two -> v2"]);
    check(
        &table,
        &[
            ("/", "v1"),
            ("/example", "v1"),
            ("/ version:one", "v1"),
            ("/v2", "v2"),
            ("/v2/example", "v2"),
            ("/ version:two", "v2"),
            ("/v2/", "v2"),
            ("/v2example", "v1"),
            ("/foo/v2/example", "v1"),
            // The mesh suite has the same nine cases.
        ],
    );
}

/// A mesh ignores a route's `hostnames`, so these cases use conditions on `Host` instead.
#[test]
fn several_routes_by_host() {
    let all = route(
        "all",
        [rule(
            "/ host:example.com or / host:example.net or host:example.com version:one \
        or host:example.net version:one -> v1",
        )],
    );
    let com = route(
        "com",
        [rule(
            "/v2 host:example.com or host:example.com version:two -> v2",
        )],
    );
    check(
        &HttpTable::compile(&[all, com]),
        &[
            ("@example.com /", "v1"),
            ("@example.com /example", "v1"),
            ("@example.net /example", "v1"),
            ("@example.com /example version:one", "v1"),
            ("@example.com /v2", "v2"),
            ("@example.net /v2", "v1"),
            ("@example.com /v2/example", "v2"),
            ("@example.com / version:two", "v2"),
            ("@example.org /", "404"),
        ],
    );
    let port = table(&[
        r"host~very\.specific\.com(:\d+)? -> v1",
        r"host~(.+\.)wildcard\.io -> v2",
    ]);
    check(
        &port,
        &[
            ("@very.specific.com:1234 /", "v1"),
            ("@a.b.wildcard.io /", "v2"),
            ("@wildcard.io /", "404"),
        ],
    );
}

#[test]
fn exact_paths() {
    let table = table(&["=/one -> v1", "=/two -> v2"]);
    check(
        &table,
        &[
            ("/one", "v1"),
            ("/two", "v2"),
            ("/", "404"),
            ("/one/example", "404"),
            ("/two/", "404"),
            ("/Two", "404"),
            ("/one?with=query", "v1"),
        ],
    );
}

#[test]
fn longer_paths_first() {
    let table = table(&[
        "=/match -> v1",
        "=/match/exact -> v2",
        "=/match/exact/one -> v3",
        "/match/ -> v3",
        "/match/prefix/ -> v1",
        "/match/prefix/one -> v2",
    ]);
    check(
        &table,
        &[
            ("/match/exact/one", "v3"),
            ("/match/exact", "v2"),
            ("/match", "v1"),
            ("/match/prefix/one/any", "v2"),
            ("/match/prefix/any", "v1"),
            ("/match/any", "v3"),
        ],
    );
}

const HEADERS: [&str; 5] = [
    "version:one -> v1",
    "version:two -> v2",
    "version:two color:orange -> v1",
    "color:blue or color:green -> v1",
    "color:red or color:yellow -> v2",
];

const HEADER_CASES: [(&str, &str); 11] = [
    ("/ version:one", "v1"),
    ("/ version:two", "v2"),
    ("/ version:two color:orange", "v1"),
    ("/ version:two color:blue", "v2"),
    ("/ color:orange", "404"),
    ("/ some-other-header:one", "404"),
    ("/ color:blue", "v1"),
    ("/ color:green", "v1"),
    ("/ color:red", "v2"),
    ("/ color:yellow", "v2"),
    ("/ color:purple", "404"),
];

#[test]
fn headers() {
    check(&table(&HEADERS), &HEADER_CASES);
}

#[test]
fn methods() {
    let table = table(&[
        "POST -> v1",
        "GET -> v2",
        "/path1 GET -> v1",
        "PUT version:one -> v2",
        "/path2 POST version:two -> v3",
        "/path3 PATCH or /path4 DELETE version:three -> v1",
        "/path5 -> v1",
        "PATCH -> v2",
        "version:four -> v3",
    ]);
    check(
        &table,
        &[
            ("POST /", "v1"),
            ("GET /", "v2"),
            ("HEAD /", "404"),
            ("GET /path1", "v1"),
            ("PUT / version:one", "v2"),
            ("POST /path2 version:two", "v3"),
            ("PATCH /path3", "v1"),
            ("DELETE /path4 version:three", "v1"),
            ("PUT /", "404"),
            ("DELETE /path4", "404"),
            ("PATCH /path5", "v1"),
            ("PATCH / version:four", "v2"),
        ],
    );
}

/// The mesh suite has fifteen of these cases.
#[test]
fn query_parameters() {
    let table = table(&[
        "?animal=whale -> v1",
        "?animal=dolphin -> v2",
        "?animal=dolphin ?color=blue or ?ANIMAL=Whale -> v3",
        "/path1 ?animal=whale -> v1",
        "version:one ?animal=whale -> v2",
        "/path2 version:two ?animal=whale -> v3",
        "/path3 ?animal=shark or /path4 version:three ?animal=kraken -> v1",
        "/path5 -> v1",
        "?animal=hydra -> v2",
        "version:four -> v3",
    ]);
    check(
        &table,
        &[
            ("/?animal=whale", "v1"),
            ("/?animal=dolphin", "v2"),
            ("/?animal=dolphin&color=blue", "v3"),
            ("/?ANIMAL=Whale", "v3"),
            ("/?animal=whale&otherparam=irrelevant", "v1"),
            ("/?animal=dolphin&color=yellow", "v2"),
            ("/?color=blue", "404"),
            ("/?animal=dog", "404"),
            ("/?animal=whaledolphin", "404"),
            ("/", "404"),
            ("/path1?animal=whale", "v1"),
            ("/?animal=whale version:one", "v2"),
            ("/path2?animal=whale version:two", "v3"),
            ("/path3?animal=shark", "v1"),
            ("/path4?animal=kraken version:three", "v1"),
            ("/?animal=shark", "404"),
            ("/path4?animal=kraken", "404"),
            ("/path5?animal=hydra", "v1"),
            ("/?animal=hydra version:four", "v3"),
        ],
    );
}

#[test]
fn missing_and_invalid_backends() {
    let table = table(&[
        "/forward -> v1",
        "/omitted-no-forward",
        "/kind -> invalid-kind",
        "/absent -> invalid-absent",
        "/good -> v1",
        "/zero -> v1*0 v2*0",
        "/v2 -> v2 ! the grant is gone",
    ]);
    check(
        &table,
        &[
            ("/forward", "v1"),
            ("/omitted-no-forward", "500"),
            ("/omitted-no-forward", "500"),
            ("/kind", "500"),
            ("/absent", "500"),
            ("/absent", "500"),
            ("/v2", "500"),
            ("/good", "v1"),
            ("/zero", "500"),
        ],
    );
}

/// The percentage of requests per outcome.
fn shares(table: &HttpTable, request: &str) -> HashMap<String, f64> {
    const SAMPLES: u32 = 10_000;
    let input = TestRequest::new(request);
    let mut rng = rng();
    let mut shares = HashMap::new();
    for _ in 0..SAMPLES {
        let result = match table.route(&input.request(), NOW, &mut rng) {
            RouteAction::Forward(forward) => forward.destination.hostname.to_string(),
            RouteAction::Local(LocalAction::Reject { reason, .. }) => {
                reason.status().as_str().to_owned()
            }
            other => panic!("{other:?}"),
        };
        *shares.entry(result).or_default() += 100.0 / f64::from(SAMPLES);
    }
    shares
}

#[track_caller]
fn check_shares(rule: &str, expected: &[(&str, f64)]) {
    let shares = shares(&table(&[rule]), "/");
    assert_eq!(shares.len(), expected.len(), "{shares:?}");
    for (name, percent) in expected {
        let share = shares[*name];
        assert!((share - percent).abs() < 2.0, "{name}: {share}");
    }
}

/// Includes the share of invalid backends.
#[test]
fn weights() {
    check_shares("-> v1*70 v2*30 v3*0", &[("v1", 70.0), ("v2", 30.0)]);
    check_shares("-> v1*3 invalid-one*1", &[("v1", 75.0), ("500", 25.0)]);
    check_shares("-> v1*1 invalid-one*0", &[("v1", 100.0)]);
}

#[test]
fn grpc_methods() {
    let mut grpc = route(
        "grpc",
        ["grpc:pkg.Echo/Echo -> v1", "grpc:pkg.Echo/EchoTwo -> v2"].map(rule),
    );
    grpc.kind = "GRPCRoute".into();
    let exact = HttpTable::compile(&[grpc]);
    check(
        &exact,
        &[
            ("POST /pkg.Echo/Echo", "v1"),
            ("POST /pkg.Echo/EchoTwo", "v2"),
            ("POST /pkg.Echo/EchoThree", "404"),
            ("POST /pkg.Other/Echo", "404"),
        ],
    );
    let unimplemented = RouteError::NoRoute.grpc_status();
    assert_eq!(unimplemented, Some(12), "UNIMPLEMENTED");
    assert_eq!(
        RouteError::InvalidBackend("it").grpc_status(),
        Some(14),
        "UNAVAILABLE"
    );
    // gRPC metadata is matched like headers.
    check(&table(&HEADERS), &HEADER_CASES);
    let parts = table(&[
        "-> all",
        "grpc:/Echo -> method",
        "grpc:pkg.Echo/ -> service",
        "grpc:pkg.Echo/Echo -> both",
        r"grpc:~pkg\..+/E.* -> pattern",
        r"grpc:~/X.* -> longest",
    ]);
    check(
        &parts,
        &[
            ("POST /pkg.Echo/Echo", "both"),      // both
            ("POST /pkg.Echo/Other", "service"),  // service before any method
            ("POST /pkg.Any/Echo", "pattern"),    // pattern before method
            ("POST /other/Echo", "method"),       // method
            ("POST /other/Xyz", "longest"),       // method only
            ("POST /other/Other", "all"),         // catch-all
            ("POST /pkg.Echo2/Other", "all"),     // whole service
            ("POST /pkg.Any/Echo/deeper", "all"), // no deeper
        ],
    );
}

/// A rule's name affects only how the rule is reported.
#[test]
fn rules_are_named() {
    let mut named = rule("/named -> v1");
    named.name = "my-rule".into();
    let mut named_method = rule("grpc:pkg.Echo/Echo -> v1");
    named_method.name = "my-rule".into();
    let methods = [named_method, rule("grpc:pkg.Echo/EchoTwo -> v2")];
    let mut grpc = route("r", methods);
    grpc.kind = "GRPCRoute".into();
    let http = HttpTable::compile(&[route("r", [named, rule("/unnamed -> v2")])]);
    let grpc = HttpTable::compile(&[grpc]);
    for (table, request, backend, name) in [
        (&http, "/named", "v1", "HTTPRoute shop/r rule my-rule"),
        (&http, "/unnamed", "v2", "HTTPRoute shop/r rule #1"),
        (
            &grpc,
            "POST /pkg.Echo/Echo",
            "v1",
            "GRPCRoute shop/r rule my-rule",
        ),
        (
            &grpc,
            "POST /pkg.Echo/EchoTwo",
            "v2",
            "GRPCRoute shop/r rule #1",
        ),
    ] {
        assert_eq!(outcome(table, request), backend);
        let input = TestRequest::new(request);
        let matched = table.find(&input.request()).unwrap();
        assert_eq!(matched.rule.name.to_string(), name);
    }
}
