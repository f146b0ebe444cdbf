// SPDX-License-Identifier: Apache-2.0
//! A route's rate limit with a server. `.ci/full ecosystem` has the same with envoyproxy/ratelimit and Redis.

use std::net::SocketAddr;

use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use l7_rules::settings::Settings;
use prost::Message as _;
use proto::ratelimit::rate_limit_response::{Code, DescriptorStatus};
use proto::ratelimit::{Limit, RateLimitRequest, RateLimitResponse, limit};
use proto::waypoint::rate_limit::By;
use proto::waypoint::{self as wire, Protocol};
use tokio::sync::mpsc;

use crate::harness::{LONG_TIMEOUT, TestEnv, application, get, host, http2_server};
use crate::telemetry::{hourly, route_table};

const LIMIT: Limit = Limit {
    requests_per_unit: 2,
    unit: limit::Unit::Hour as i32,
};

struct Scene {
    env: TestEnv,
    vip: SocketAddr,
    calls: mpsc::UnboundedReceiver<RateLimitRequest>,
}

/// The server always gives `response`, or never answers.
async fn setup(response: Option<RateLimitResponse>, settings: wire::RateLimitServer) -> Scene {
    let (sender, calls) = mpsc::unbounded_channel();
    let server = http2_server(move |request: Request<Incoming>| {
        let sender = sender.clone();
        let response = response.clone();
        async move {
            let body = request.into_body().collect().await.unwrap().to_bytes();
            let _ = sender.send(RateLimitRequest::decode(&body[5..]).unwrap());
            let Some(message) = response.map(|response| response.encode_to_vec()) else {
                return std::future::pending().await;
            };
            let length = u32::try_from(message.len()).unwrap().to_be_bytes();
            let body = Full::from([&[0][..], &length, &message].concat());
            Response::builder()
                .header("grpc-status", 0)
                .body(body)
                .unwrap()
        }
    });

    let mut env = TestEnv::new().await;
    env.add_service("counter", &[server.await]);
    let vip = env.add_service("app", &[application("one").await]);
    let limit = wire::RateLimit {
        server: "shared".into(),
        ..hourly(2, Some(By::Header("x-key".into())))
    };
    env.serve_tables("app", Protocol::Http1, vec![route_table(Some(limit))], None);
    let settings = Settings::compile(&wire::Waypoint {
        rate_limit_servers: vec![settings],
        ..wire::Waypoint::default()
    });
    env.state.update_settings(Some(settings.unwrap()));
    Scene { env, vip, calls }
}

fn server() -> wire::RateLimitServer {
    wire::RateLimitServer {
        name: "shared".into(),
        namespace: "shop".into(),
        hostname: host("counter").to_string(),
        port: 80,
        domain: "mesh".into(),
        timeout: LONG_TIMEOUT.try_into().ok(),
        fail_open: false,
    }
}

fn impatient_server() -> wire::RateLimitServer {
    wire::RateLimitServer {
        timeout: std::time::Duration::from_millis(20).try_into().ok(),
        ..server()
    }
}

fn response(code: Code, current_limit: Option<Limit>) -> Option<RateLimitResponse> {
    Some(RateLimitResponse {
        overall_code: code.into(),
        statuses: vec![DescriptorStatus {
            current_limit,
            limit_remaining: 0,
            duration_until_reset: Some(prost_types::Duration {
                seconds: 42,
                nanos: 0,
            }),
        }],
    })
}

#[tokio::test]
async fn a_call_has_the_routes_limit_and_hides_the_clients_key() {
    let mut scene = setup(response(Code::Ok, Some(LIMIT)), server()).await;
    let mut request = get("/a");
    request
        .headers_mut()
        .insert("x-key", "secret".parse().unwrap());
    let allowed = scene.env.send(scene.vip, request).await;
    assert_eq!(
        (allowed.status, allowed.header("x-ratelimit-reset")),
        (200, "42")
    );

    let call = scene.calls.try_recv().unwrap();
    assert_eq!(
        (&*call.domain, call.descriptors[0].limit),
        ("mesh", Some(LIMIT))
    );
    let entries = call.descriptors[0].entries.iter();
    assert_eq!(
        Vec::from_iter(entries.map(|entry| format!("{}={}", entry.key, entry.value))),
        [
            "gateway=shop/wp",
            "route=HTTPRoute shop/limited",
            "client=K7gNU3sdo+OL0wNhqoVWhg"
        ]
    );
}

#[tokio::test]
async fn the_server_refuses_a_request_that_the_pod_would_allow() {
    let scene = setup(response(Code::OverLimit, Some(LIMIT)), server()).await;
    let refused = scene.env.get(scene.vip, "/a").await;
    assert_eq!((refused.status, refused.header("retry-after")), (429, "42"));
}

#[tokio::test]
async fn the_overall_code_decides_without_statuses() {
    for (code, fail_open, expected) in [
        (Code::OverLimit, true, 429),
        (Code::OverLimit, false, 429),
        (Code::Ok, false, 200),
    ] {
        let response = RateLimitResponse {
            overall_code: code.into(),
            statuses: Vec::new(),
        };
        let scene = setup(
            Some(response),
            wire::RateLimitServer {
                fail_open,
                ..server()
            },
        )
        .await;
        let response = scene.env.get(scene.vip, "/a").await;
        assert_eq!(
            (response.status, response.header("x-ratelimit-limit")),
            (expected, "2")
        );
    }
}

#[tokio::test]
async fn a_request_that_the_server_has_not_counted_is_refused() {
    let other_name = wire::RateLimitServer {
        name: "other".into(),
        ..server()
    };
    for (response, settings, reason) in [
        (None, impatient_server(), "no response within 20ms"),
        (
            response(Code::Ok, None),
            server(),
            "have the domain \"mesh\"",
        ),
        (None, other_name, "no such usable provider"),
    ] {
        let scene = setup(response, settings).await;
        let refused = scene.env.get(scene.vip, "/a").await;
        assert_eq!(refused.status, 500, "{reason}");
        scene
            .env
            .wait_for_metric(&["istio_requests_total{", "response_flags=\"RLSE\""])
            .await;
        let failures = scene.env.failures();
        assert!(
            failures
                .iter()
                .any(|failure| failure.reason.contains(reason)),
            "{failures:?}"
        );
    }
}

#[tokio::test]
async fn the_pods_own_limit_remains_if_the_server_fails_open() {
    let settings = wire::RateLimitServer {
        fail_open: true,
        ..impatient_server()
    };
    let scene = setup(None, settings).await;
    for expected in [200, 200, 429] {
        assert_eq!(scene.env.get(scene.vip, "/a").await.status, expected);
    }
    let passed = [
        "culvert_rate_limit_checks_total{",
        "result=\"passed\"",
        "} 2",
    ];
    scene.env.wait_for_metric(&passed).await;
}
