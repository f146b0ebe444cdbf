// SPDX-License-Identifier: Apache-2.0
//! Route rate limits, the request tap, and per-route metrics.

use http::Request;
use http_body_util::Full;
use l7_proxy::telemetry::TapParams;
use proto::waypoint::http_backend::Target;
use proto::waypoint::path_match::Kind;
use proto::waypoint::rate_limit::By;
use proto::waypoint::{
    Destination, HttpBackend, HttpMatch, HttpRoute, HttpRule, PathMatch, Protocol, RateLimit,
    RouteTable,
};

use crate::harness::{TestEnv, application, get, host, with_timeout};

pub(crate) fn route_table(limit: Option<RateLimit>) -> RouteTable {
    let rule = |prefix: &str| HttpRule {
        matches: vec![HttpMatch {
            path: Some(PathMatch {
                kind: Some(Kind::Prefix(prefix.into())),
            }),
            ..HttpMatch::default()
        }],
        backends: vec![HttpBackend {
            weight: 1,
            target: Some(Target::Destination(Destination {
                namespace: "shop".into(),
                hostname: host("app").to_string(),
                port: 80,
                protocol: Protocol::Http1.into(),
                traffic_policy: None,
            })),
            filters: vec![],
        }],
        ..HttpRule::default()
    };
    RouteTable {
        http: vec![HttpRoute {
            policies: Vec::new(),
            kind: "HTTPRoute".into(),
            namespace: "shop".into(),
            name: "limited".into(),
            created: 1,
            rules: vec![rule("/a"), rule("/b")],
            rate_limit: limit,
        }],
        ..RouteTable::default()
    }
}

pub(crate) fn hourly(requests: u32, key: Option<By>) -> RateLimit {
    RateLimit {
        server: String::new(),
        requests,
        per: Some(prost_types::Duration {
            seconds: 3600,
            nanos: 0,
        }),
        burst: 0,
        by: key,
    }
}

#[tokio::test]
async fn a_route_enforces_its_rate_limit_and_sends_rate_limit_headers() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("one").await]);
    let serve = |limit| env.serve_tables("app", Protocol::Http1, vec![route_table(limit)], None);
    serve(Some(hourly(2, None)));
    let first = env.get(vip, "/a").await;
    assert_eq!((first.status, first.header("x-app")), (200, "one"));
    let headers = [
        "x-ratelimit-limit",
        "x-ratelimit-remaining",
        "x-ratelimit-reset",
        "retry-after",
    ];
    assert_eq!(
        headers.map(|name| first.header(name)),
        ["2", "1", "1800", ""]
    );
    // Another rule of the same route.
    assert_eq!(
        env.get(vip, "/b").await.header("x-ratelimit-remaining"),
        "0"
    );
    let rejected = env.get(vip, "/a").await;
    assert_eq!(rejected.status, 429, "{rejected:?}");
    assert_eq!(rejected.body, "RL: too many requests\n");
    assert_eq!(
        headers.map(|name| rejected.header(name)),
        ["2", "0", "3600", "1800"]
    );
    let route = "route=\"HTTPRoute shop/limited\"";
    env.wait_for_metric(&["culvert_rate_limited_requests_total{", route, "} 1"])
        .await;
    env.wait_for_metric(&[
        "istio_requests_total{",
        "response_code=\"429\"",
        "response_flags=\"RL\"",
    ])
    .await;
    // Pushing the same limit again does not refill the bucket; pushing no limit removes it.
    serve(Some(hourly(2, None)));
    assert_eq!(env.get(vip, "/a").await.status, 429);
    serve(None);
    let unlimited = env.get(vip, "/a").await;
    assert_eq!(
        (unlimited.status, unlimited.header("x-ratelimit-limit")),
        (200, "")
    );
}

#[tokio::test]
async fn a_consumers_route_counts_against_the_limit_of_the_route_that_it_replaces() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("one").await]);
    let mut consumer = route_table(None);
    consumer.client_namespace = "shop".into();
    consumer.http[0].name = "consumer".into();
    let tables = vec![route_table(Some(hourly(2, None))), consumer];
    env.serve_tables("app", Protocol::Http1, tables, None);

    for status in [200, 200, 429] {
        assert_eq!(env.get(vip, "/a").await.status, status);
    }
}

#[tokio::test]
async fn each_header_value_has_its_own_limit_and_grpc_gets_a_grpc_status() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("one").await]);
    let limit = hourly(1, Some(By::Header("x-key".into())));
    env.serve_tables("app", Protocol::Http1, vec![route_table(Some(limit))], None);
    let request_with = |key: &str, content_type: &str| {
        let request = Request::builder().uri("/a").header("host", "app.shop");
        let request = request
            .header("x-key", key)
            .header("content-type", content_type);
        request.body(Full::default()).unwrap()
    };
    for (key, status) in [("k", 200), ("l", 200), ("k", 429), ("l", 429)] {
        assert_eq!(
            env.send(vip, request_with(key, "text/plain")).await.status,
            status,
            "{key}"
        );
    }
    assert_eq!(env.send(vip, get("/a")).await.status, 200);
    assert_eq!(env.send(vip, get("/a")).await.status, 429);
    let rejected = env.send(vip, request_with("k", "application/grpc")).await;
    assert_eq!(
        (rejected.status, rejected.header("grpc-status")),
        (200, "14")
    );
    assert_ne!(rejected.header("retry-after"), "");
}

#[tokio::test]
async fn an_invalid_rate_limit_fails_closed() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("one").await]);
    env.serve_tables(
        "app",
        Protocol::Http1,
        vec![route_table(Some(hourly(0, None)))],
        None,
    );
    let rejected = env.get(vip, "/a").await;
    assert_eq!(
        (rejected.status, rejected.body.as_str()),
        (500, "invalid route configuration\n")
    );
    // The cause is for operators only: it appears in the log and the config dump.
    let mut grpc = get("/a");
    let content_type = "application/grpc".parse().unwrap();
    grpc.headers_mut().insert("content-type", content_type);
    let rejected = env.send(vip, grpc).await;
    assert_eq!(
        rejected.header("grpc-message"),
        "invalid route configuration"
    );
}

#[tokio::test]
async fn a_tap_receives_matching_requests_as_they_complete() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("one").await]);
    env.serve_tables("app", Protocol::Http1, vec![route_table(None)], None);
    let taps = env.waypoint().recorder.taps();
    let params = |key: &str, value: &str| TapParams::parse(&[(key.into(), value.into())]).unwrap();
    let mut all = taps.subscribe(params("source", "sa/client")).unwrap();
    let mut failed = taps.subscribe(params("status", "4xx")).unwrap();
    assert_eq!(env.get(vip, "/a?b=c").await.status, 200);
    assert_eq!(env.get(vip, "/nowhere").await.status, 404);
    let (first, second) = (
        with_timeout(all.recv()).await.unwrap(),
        with_timeout(all.recv()).await.unwrap(),
    );
    let first: serde_json::Value = serde_json::from_slice(&first).unwrap();
    for (key, value) in [
        ("method", "GET"),
        ("path", "/a?b=c"),
        ("authority", "app.shop"),
        ("flags", "-"),
        ("service", "app.shop.svc.cluster.local"),
        ("route", "HTTPRoute shop/limited rule #0"),
    ] {
        assert_eq!(first[key], value, "{first}");
    }
    assert_eq!(
        (&first["status"], &first["attempts"]),
        (&200.into(), &1.into())
    );
    assert_eq!(with_timeout(failed.recv()).await.unwrap(), second);
    let second: serde_json::Value = serde_json::from_slice(&second).unwrap();
    assert_eq!(
        (&second["status"], &second["flags"]),
        (&404.into(), &"NR".into())
    );
    let [(_, routes), _] = env.waypoint().recorder.rule_counters();
    let labels = "route=\"HTTPRoute shop/limited rule #0\",response_code_class=\"2xx\"";
    assert_eq!(routes.get(labels), Some(&1), "{routes:?}");
}
