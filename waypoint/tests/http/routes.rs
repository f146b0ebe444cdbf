// SPDX-License-Identifier: Apache-2.0
//! HTTP routing: traffic splits, header filters, redirects, mirrors, retries, timeouts, faults and local replies.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use http::{Response, StatusCode};
use http_body_util::Full;
use proto::waypoint::fault::abort::Status;
use proto::waypoint::fault::{Abort, Delay};
use proto::waypoint::http_backend::Target;
use proto::waypoint::http_filter::Kind;
use proto::waypoint::value_match::Value;
use proto::waypoint::{
    DirectResponse, Fault, Header, HeaderModifier, HttpBackend, HttpMatch, Protocol, Redirect,
    Retry, Share, Timeouts, ValueMatch,
};

use crate::harness::{HANG_TIMEOUT, TestEnv, application, get, host, http_server};
use crate::rules::{backend_ref, filter, rule};
use crate::stalled;

fn if_header(name: &str, value: &str) -> HttpMatch {
    HttpMatch {
        headers: vec![ValueMatch {
            name: name.into(),
            value: Some(Value::Exact(value.into())),
            inverted: false,
            missing_as_empty: false,
        }],
        ..HttpMatch::default()
    }
}

#[tokio::test]
async fn weights_header_matches_and_header_filters_apply() {
    let mut env = TestEnv::new().await;
    let front = env.add_service("front", &[application("front").await]);
    env.add_service("old", &[application("old").await]);
    env.add_service("new", &[application("new").await]);
    let mut by_header = rule(vec![backend_ref("new", 1)]);
    by_header.matches = vec![if_header("x-version", "new")];
    by_header.filters = vec![
        filter(Kind::RequestHeaders(HeaderModifier {
            set: vec![Header {
                name: "x-set".into(),
                value: "by-route".into(),
            }],
            ..HeaderModifier::default()
        })),
        filter(Kind::ResponseHeaders(HeaderModifier {
            remove: vec!["x-app".into()],
            ..HeaderModifier::default()
        })),
    ];
    let split = rule(vec![backend_ref("old", 90), backend_ref("new", 10)]);
    env.serve("front", Protocol::Http1, vec![by_header, split]);

    let mut request = get("/");
    request
        .headers_mut()
        .insert("x-version", "new".parse().unwrap());
    let response = env.send(front, request).await;
    assert_eq!(response.echoed()["app"], "new");
    assert_eq!(response.echoed()["headers"]["x-set"], "by-route");
    assert_eq!(response.header("x-app"), "");

    let mut new = 0;
    for _ in 0..200 {
        new += u32::from(env.get(front, "/").await.echoed()["app"] == "new");
    }
    // 20 are expected; the standard deviation is 4.2.
    assert!((3..=45).contains(&new), "{new} of 200");
    env.wait_for_metric(&[
        "istio_requests_total",
        "destination_service=\"new.shop.svc.cluster.local\"",
    ])
    .await;
}

#[tokio::test]
async fn redirects_invalid_backends_and_unmatched_requests_get_local_replies() {
    let mut env = TestEnv::new().await;
    let front = env.add_service("front", &[application("front").await]);
    let mut redirect = rule(vec![]);
    redirect.matches = vec![if_header("x-go", "elsewhere")];
    redirect.filters = vec![filter(Kind::Redirect(Redirect {
        hostname: "elsewhere.example".into(),
        status: 302,
        ..Redirect::default()
    }))];
    let mut invalid = rule(vec![HttpBackend {
        weight: 1,
        target: Some(Target::Invalid("Service shop/gone does not exist".into())),
        filters: vec![],
    }]);
    invalid.matches = vec![if_header("x-go", "nowhere")];
    env.serve("front", Protocol::Http1, vec![redirect, invalid]);
    let send_with = async |value: &str| {
        let mut request = get("/path?q");
        request.headers_mut().insert("x-go", value.parse().unwrap());
        env.send(front, request).await
    };
    let response = send_with("elsewhere").await;
    assert_eq!(response.status, 302);
    assert_eq!(
        response.header("location"),
        "http://elsewhere.example/path?q"
    );
    let response = send_with("nowhere").await;
    assert_eq!(response.status, 500);
    let response = send_with("anything").await;
    assert_eq!(
        (response.status, response.body.as_str()),
        (404, "NR: no route\n")
    );
    env.wait_for_metric(&["istio_requests_total", "response_flags=\"NR\"", "\"404\""])
        .await;
}

#[tokio::test]
async fn rules_send_direct_responses_and_inject_delays_and_aborts() {
    const DELAY: Duration = Duration::from_millis(300);
    let mut env = TestEnv::new().await;
    let front = env.add_service("front", &[application("front").await]);
    let always = Some(Share {
        numerator: 1,
        denominator: 1,
    });
    let mut direct = rule(vec![]);
    direct.matches = vec![if_header("x-try", "direct")];
    direct.direct_response = Some(DirectResponse {
        status: 418,
        body: b"short and stout".to_vec(),
    });
    direct.filters = vec![filter(Kind::ResponseHeaders(HeaderModifier {
        set: vec![Header {
            name: "content-type".into(),
            value: "text/x-tea".into(),
        }],
        ..HeaderModifier::default()
    }))];
    let abort = |status| Fault {
        delay: None,
        abort: Some(Abort {
            share: always,
            status: Some(status),
        }),
    };
    let mut failing = rule(vec![backend_ref("front", 1)]);
    failing.matches = vec![if_header("x-try", "abort")];
    failing.fault = Some(abort(Status::Http(507)));
    let mut unavailable = rule(vec![backend_ref("front", 1)]);
    unavailable.matches = vec![if_header("x-try", "grpc")];
    unavailable.fault = Some(abort(Status::Grpc(8)));
    let mut slow = rule(vec![backend_ref("front", 1)]);
    slow.fault = Some(Fault {
        delay: Some(Delay {
            share: always,
            duration: Some(DELAY.try_into().unwrap()),
        }),
        abort: None,
    });
    env.add_service("stalled", &[stalled::application().await.0]);
    let mut limited = rule(vec![backend_ref("stalled", 1)]);
    limited.matches = vec![if_header("x-try", "limited")];
    limited.fault = slow.fault;
    limited.timeouts = Some(Timeouts {
        request: Some((DELAY * 9 / 10).try_into().unwrap()),
        backend_request: None,
        ..Timeouts::default()
    });
    let rules = vec![direct, failing, unavailable, limited, slow];
    env.serve("front", Protocol::Http1, rules);
    let request_with = |value: &str| {
        let mut request = get("/");
        let value = value.parse().unwrap();
        request.headers_mut().insert("x-try", value);
        request
    };
    let response = env.send(front, request_with("direct")).await;
    assert_eq!((response.status, &*response.body), (418, "short and stout"));
    assert_eq!(response.header("content-type"), "text/x-tea");
    let response = env.send(front, request_with("abort")).await;
    assert_eq!(
        (response.status, &*response.body),
        (507, "fault filter abort")
    );
    let response = env.send(front, request_with("grpc")).await;
    assert_eq!(
        response.status, 429,
        "the HTTP equivalent of the gRPC status"
    );
    let mut request = request_with("grpc");
    let grpc = "application/grpc".parse().unwrap();
    request.headers_mut().insert("content-type", grpc);
    let response = env.send(front, request).await;
    assert_eq!(
        (response.status, response.header("grpc-status")),
        (200, "8")
    );
    let start = Instant::now();
    let response = env.get(front, "/").await;
    assert_eq!(response.echoed()["app"], "front");
    assert!(start.elapsed() >= DELAY);
    // The request timeout starts after the delay.
    let start = Instant::now();
    assert_eq!(env.send(front, request_with("limited")).await.status, 504);
    assert!(start.elapsed() >= DELAY + DELAY * 9 / 10);
    env.wait_for_metric(&["istio_requests_total", "response_flags=\"FI\"", "\"507\""])
        .await;
}

#[tokio::test]
async fn a_service_without_endpoints_returns_503_with_the_reason() {
    let mut env = TestEnv::new().await;
    let empty = env.add_service("empty", &[]);
    env.serve("empty", Protocol::Http1, vec![]);
    let response = env.get(empty, "/").await;
    assert_eq!(response.status, 503);
    assert_eq!(response.body, "UH: no healthy upstream\n");
}

#[tokio::test]
async fn requests_are_mirrored_without_waiting_for_the_mirrors_response() {
    stalled::mirrored_request().await;
}

#[tokio::test]
async fn a_failed_request_is_retried_as_often_as_the_rule_allows() {
    let mut env = TestEnv::new().await;
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    let flaky = http_server(move |_| {
        let nth = counter.fetch_add(1, Ordering::SeqCst);
        async move {
            let mut response = Response::new(Full::default());
            if nth < 2 {
                *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
            }
            response
        }
    })
    .await;
    let front = env.add_service("front", &[flaky]);
    let mut retrying = rule(vec![backend_ref("front", 1)]);
    retrying.retry = Some(Retry {
        attempts: 2,
        codes: vec![503],
        backoff: None,
        ..Retry::default()
    });
    env.serve("front", Protocol::Http1, vec![retrying]);
    assert_eq!(env.get(front, "/").await.status, 200);
    assert_eq!(requests.load(Ordering::SeqCst), 3);
}

#[tokio::test]
async fn an_unreachable_endpoint_fails_no_request() {
    let mut env = TestEnv::new().await;
    // Nothing listens on this port.
    let gone = "127.0.0.2:1".parse().unwrap();
    let front = env.add_service("front", &[gone, application("there").await]);
    env.serve("front", Protocol::Http1, vec![]);
    for _ in 0..20 {
        assert_eq!(env.get(front, "/").await.echoed()["app"], "there");
    }
}

/// Covers the request timeout and the per-attempt timeout. Neither affects a timely response.
#[tokio::test]
async fn a_slow_endpoint_times_out() {
    let limit = Duration::from_millis(100);
    for timeouts in stalled::timeouts(limit) {
        assert!(stalled::timed_out_request(timeouts).await >= limit);
    }
    let mut env = TestEnv::new().await;
    let fast = env.add_service("prompt", &[application("prompt").await]);
    for timeouts in stalled::timeouts(HANG_TIMEOUT) {
        let mut limited = rule(vec![backend_ref("prompt", 1)]);
        limited.timeouts = Some(timeouts);
        env.serve("prompt", Protocol::Http1, vec![limited]);
        assert_eq!(env.get(fast, "/").await.status, 200, "{timeouts:?}");
    }
}

/// The dialled address selects the routes, never the request's Host header.
#[tokio::test]
async fn another_services_host_header_does_not_select_its_routes() {
    let mut env = TestEnv::new().await;
    let old = env.add_service("old", &[application("old").await]);
    let new = env.add_service("new", &[application("new").await]);
    let mut marked = rule(vec![backend_ref("old", 1)]);
    marked.filters = vec![filter(Kind::ResponseHeaders(HeaderModifier {
        set: vec![Header {
            name: "x-marked".into(),
            value: "yes".into(),
        }],
        ..HeaderModifier::default()
    }))];
    env.serve("old", Protocol::Http1, vec![marked]);
    env.serve("new", Protocol::Http1, vec![]);
    for (dialled, host_name, app, is_marked) in
        [(new, "old", "new", false), (old, "new", "old", true)]
    {
        let mut request = get("/");
        let host = host(host_name).to_string().parse().unwrap();
        request.headers_mut().insert("host", host);
        let response = env.send(dialled, request).await;
        assert_eq!(response.echoed()["app"], app);
        assert_eq!(
            response.headers.contains_key("x-marked"),
            is_marked,
            "{app}"
        );
    }
}

#[tokio::test]
async fn route_updates_apply_to_the_next_request_on_an_open_connection() {
    let mut env = TestEnv::new().await;
    let front = env.add_service("front", &[application("front").await]);
    env.add_service("other", &[application("other").await]);
    env.serve("front", Protocol::Http1, vec![]);
    let stream = env.connect(front).await;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(stream))
            .await
            .unwrap();
    tokio::spawn(connection);
    let first = sender.send_request(get("/")).await.unwrap();
    assert_eq!(
        crate::harness::read_response(first).await.echoed()["app"],
        "front"
    );
    env.serve(
        "front",
        Protocol::Http1,
        vec![rule(vec![backend_ref("other", 1)])],
    );
    let second = sender.send_request(get("/")).await.unwrap();
    assert_eq!(
        crate::harness::read_response(second).await.echoed()["app"],
        "other"
    );
}

#[tokio::test]
async fn local_replies_have_cors_headers_for_an_allowed_origin() {
    let mut env = TestEnv::new().await;
    let front = env.add_service("front", &[]);
    let mut cors_rule = rule(vec![backend_ref("front", 1)]);
    cors_rule.filters = vec![filter(Kind::Cors(proto::waypoint::Cors {
        allow_origins: vec!["https://a.example".into()],
        ..Default::default()
    }))];
    env.serve("front", Protocol::Http1, vec![cors_rule]);
    for (origin, is_allowed) in [("https://a.example", true), ("https://b.example", false)] {
        let mut request = get("/");
        request
            .headers_mut()
            .insert("origin", origin.parse().unwrap());
        let response = env.send(front, request).await;
        assert_eq!(response.status, 503);
        let allowed = response.headers.get("access-control-allow-origin");
        assert_eq!(
            allowed.map(|allowed| allowed.to_str().unwrap()),
            is_allowed.then_some(origin)
        );
    }
}
