// SPDX-License-Identifier: Apache-2.0
//! Outlier detection, circuit breakers, connection pool limits and session affinity.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::FutureExt as _;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use proto::waypoint::hash_key::From;
use proto::waypoint::http_backend::Target;
use proto::waypoint::load_balancer::{Choice, Simple};
use proto::waypoint::{
    ConnectionLimits, Destination, HashCookie, HashKey, HttpBackend, HttpMatch, HttpRule,
    LoadBalancer, Members, OutlierDetection, PathMatch, Protocol, Retry, TrafficPolicy,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::Semaphore;

use crate::harness::{
    LONG_TIMEOUT, TestEnv, application, get, host, http_server, serve_http1, with_timeout,
};

fn with_balancer(choice: Choice) -> Option<TrafficPolicy> {
    Some(TrafficPolicy {
        load_balancer: Some(LoadBalancer {
            choice: Some(choice),
            warmup: None,
            locality: None,
        }),
        ..TrafficPolicy::default()
    })
}

fn with_limits(limits: ConnectionLimits) -> Option<TrafficPolicy> {
    Some(TrafficPolicy {
        limits: Some(limits),
        ..TrafficPolicy::default()
    })
}

#[tokio::test]
async fn an_endpoint_that_returns_errors_is_ejected() {
    let mut env = TestEnv::new().await;
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    let bad = http_server(move |_| {
        counter.fetch_add(1, Ordering::SeqCst);
        async {
            let mut response = Response::new(Full::from("broken"));
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
            response
        }
    })
    .await;
    let vip = env.add_service("app", &[bad, application("good").await]);
    // Round robin, so that only outlier detection diverts traffic from the endpoint.
    let round_robin = with_balancer(Choice::Simple(Simple::RoundRobin.into()));
    env.serve_with_policy("app", Protocol::Http1, vec![], round_robin);
    let mut good = 0;
    for _ in 0..40 {
        good += usize::from(env.get(vip, "/").await.status == 200);
    }
    assert_eq!((requests.load(Ordering::SeqCst), good), (5, 35));
    env.wait_for_metric(&["culvert_endpoint_ejections_total 1"])
        .await;
}

/// Each endpoint is ejected after two errors.
fn with_outlier_detection(min_health_percent: u32) -> Option<TrafficPolicy> {
    Some(TrafficPolicy {
        outlier_detection: Some(OutlierDetection {
            consecutive_5xx: 2,
            base_ejection: LONG_TIMEOUT.try_into().ok(),
            max_percent: 100,
            min_health_percent,
            ..OutlierDetection::default()
        }),
        ..TrafficPolicy::default()
    })
}

#[tokio::test]
async fn the_circuit_opens_when_outlier_detection_has_ejected_all_endpoints() {
    let failing = || {
        http_server(|_| async {
            Response::builder()
                .status(500)
                .body(Full::default())
                .unwrap()
        })
    };
    for (endpoints, min_health_percent, expected) in [(1, 0, 503), (2, 0, 503), (2, 50, 500)] {
        let mut env = TestEnv::new().await;
        let vip = env.add_service("app", &[failing().await, failing().await][..endpoints]);
        env.serve_with_policy(
            "app",
            Protocol::Http1,
            vec![],
            with_outlier_detection(min_health_percent),
        );
        for _ in 0..2 * endpoints {
            assert_eq!(env.get(vip, "/").await.status, 500);
        }
        assert_eq!(
            env.get(vip, "/").await.status,
            expected,
            "{endpoints} {min_health_percent}"
        );

        // An edit of the rule ends its ejections.
        let mut edited = with_outlier_detection(0).unwrap();
        edited.outlier_detection.as_mut().unwrap().consecutive_5xx = 3;
        env.serve_with_policy("app", Protocol::Http1, vec![], Some(edited));
        assert_eq!(env.get(vip, "/").await.status, 500);
    }
}

#[tokio::test]
async fn connect_failures_open_the_circuit_too() {
    // Bound, but not listening.
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 2], 0).into()).unwrap();
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[closed.local_addr().unwrap()]);
    env.serve_with_policy("app", Protocol::Tcp, vec![], with_outlier_detection(0));

    for is_open in [false, false, true] {
        assert!(env.try_connect(vip).await.is_err());
        let reason = env.failures().pop().unwrap().reason;
        assert_eq!(reason.contains("ejected"), is_open, "{reason}");
    }
}

/// Starts an application that waits for a permit before each response. Counts requests.
async fn blocking_app(permits: &Arc<Semaphore>, requests: &Arc<AtomicUsize>) -> SocketAddr {
    let (permits, requests) = (Arc::clone(permits), Arc::clone(requests));
    http_server(move |_: Request<Incoming>| {
        requests.fetch_add(1, Ordering::SeqCst);
        let permits = Arc::clone(&permits);
        async move {
            permits.acquire().await.unwrap().forget();
            Response::new(Full::from("at last"))
        }
    })
    .await
}

async fn wait_for_count(count: &AtomicUsize, expected: usize) {
    let reached = async {
        while count.load(Ordering::SeqCst) < expected {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    with_timeout(reached).await;
}

#[tokio::test]
async fn requests_over_the_circuit_breaker_limit_are_rejected_immediately() {
    let mut env = TestEnv::new().await;
    let (permits, requests) = (Arc::new(Semaphore::new(0)), Arc::default());
    let vip = env.add_service("app", &[blocking_app(&permits, &requests).await]);
    let limits = ConnectionLimits {
        requests: 1,
        ..ConnectionLimits::default()
    };
    env.serve_with_policy("app", Protocol::Http1, vec![], with_limits(limits));
    let first = env.get(vip, "/");
    let others = async {
        wait_for_count(&requests, 1).await;
        let response = env.get(vip, "/").await;
        assert_eq!(response.status, 503, "{response:?}");
        assert_eq!(response.header("x-envoy-overloaded"), "true");
        assert!(response.body.contains("UO"), "{response:?}");
        permits.add_permits(2);
    };
    let (first, ()) = tokio::join!(first, others);
    assert_eq!((first.status, first.body.as_str()), (200, "at last"));
    // A completed request no longer counts toward the limit.
    assert_eq!(env.get(vip, "/").await.status, 200);
    env.wait_for_metric(&["istio_requests_total", "response_flags=\"UO\"", "} 1"])
        .await;
}

#[tokio::test]
async fn each_subset_has_its_own_circuit_breaker() {
    let mut env = TestEnv::new().await;
    let (permits, requests) = (Arc::new(Semaphore::new(0)), Arc::default());
    let apps = [
        blocking_app(&permits, &requests).await,
        application("second").await,
    ];
    let vip = env.add_service("app", &apps);
    let subset = |index: usize| {
        let mut policy = with_limits(ConnectionLimits {
            requests: 1,
            ..ConnectionLimits::default()
        });
        if let Some(policy) = &mut policy {
            policy.members = Some(Members {
                name: format!("part-{index}"),
                workloads: vec![format!("c//Pod/shop/app-{index}")],
            });
        }
        let path = proto::waypoint::path_match::Kind::Prefix(format!("/{index}"));
        HttpRule {
            matches: vec![HttpMatch {
                path: Some(PathMatch { kind: Some(path) }),
                ..HttpMatch::default()
            }],
            backends: vec![HttpBackend {
                weight: 1,
                target: Some(Target::Destination(Destination {
                    namespace: "shop".into(),
                    hostname: host("app").to_string(),
                    port: 80,
                    protocol: Protocol::Http1.into(),
                    traffic_policy: policy.map(Box::new),
                })),
                filters: vec![],
            }],
            ..HttpRule::default()
        }
    };
    env.serve("app", Protocol::Http1, vec![subset(0), subset(1)]);
    let first = env.get(vip, "/0");
    let others = async {
        wait_for_count(&requests, 1).await;
        assert_eq!(env.get(vip, "/0").await.status, 503);
        // The load of one subset does not affect the other.
        assert_eq!(env.get(vip, "/1").await.echoed()["app"], "second");
        permits.add_permits(1);
    };
    let (first, ()) = tokio::join!(first, others);
    assert_eq!((first.status, first.body.as_str()), (200, "at last"));
}

#[tokio::test]
async fn requests_queue_for_a_connection_up_to_the_pending_limit() {
    let mut env = TestEnv::new().await;
    let (permits, requests) = (Arc::new(Semaphore::new(0)), Arc::default());
    let vip = env.add_service("app", &[blocking_app(&permits, &requests).await]);
    let limits = ConnectionLimits {
        connections: 1,
        pending: 1,
        ..ConnectionLimits::default()
    };
    env.serve_with_policy("app", Protocol::Http1, vec![], with_limits(limits));
    let env = &env;
    let second = async {
        wait_for_count(&requests, 1).await;
        env.get(vip, "/second").await
    };
    let third = async {
        wait_for_count(&requests, 1).await;
        // Of the second and third request, the later one overflows the queue.
        env.get(vip, "/third").await
    };
    let release = async {
        wait_for_count(&requests, 1).await;
        env.wait_for_metric(&["istio_requests_total", "response_flags=\"UO\"", "} 1"])
            .await;
        assert_eq!(
            requests.load(Ordering::SeqCst),
            1,
            "one connection at a time"
        );
        permits.add_permits(2);
    };
    let (first, second, third, ()) =
        Box::pin(async { tokio::join!(env.get(vip, "/first"), second, third, release) }).await;
    assert_eq!(first.status, 200);
    let mut statuses = [second.status, third.status];
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 503]);
}

/// Starts a keep-alive endpoint. Returns its address and a count of accepted connections.
async fn keep_alive_app(version: Protocol) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let connections = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&connections);
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            counter.fetch_add(1, Ordering::SeqCst);
            let handler = |_| async { Response::new(Full::<Bytes>::from("hi")) };
            match version {
                Protocol::Http2 => {
                    let service =
                        service_fn(move |request| handler(request).map(Ok::<_, Infallible>));
                    let server = http2::Builder::new(TokioExecutor::new());
                    tokio::spawn(server.serve_connection(TokioIo::new(socket), service));
                }
                _ => {
                    tokio::spawn(serve_http1(socket, handler));
                }
            }
        }
    });
    (address, connections)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_clients_reuse_a_limited_connection_pool() {
    for protocol in [Protocol::Http1, Protocol::Http2] {
        let mut env = TestEnv::new().await;
        let (first, first_count) = keep_alive_app(protocol).await;
        let (second, second_count) = keep_alive_app(protocol).await;
        let vip = env.add_service("app", &[first, second]);
        let limits = ConnectionLimits {
            connections: 2,
            ..ConnectionLimits::default()
        };
        env.serve_with_policy("app", protocol, vec![], with_limits(limits));

        // The balancer's choices are random, so the share of new connections needs many requests to settle.
        let clients = (0..16).map(|_| async {
            for _ in 0..100 {
                assert_eq!(env.get(vip, "/").await.status, 200);
            }
        });
        futures_util::future::join_all(clients).await;
        let opened = first_count.load(Ordering::SeqCst) + second_count.load(Ordering::SeqCst);
        assert!(opened <= 400, "{protocol:?}: {opened} for 1,600 requests");
    }
}

#[tokio::test]
async fn max_requests_per_connection_is_enforced() {
    let mut env = TestEnv::new().await;
    let (address, connections) = keep_alive_app(Protocol::Http1).await;
    let vip = env.add_service("app", &[address]);
    let limits = ConnectionLimits {
        requests_per_connection: 2,
        ..ConnectionLimits::default()
    };
    env.serve_with_policy("app", Protocol::Http1, vec![], with_limits(limits));
    let mut stream = env.connect(vip).await;
    for _ in 0..6 {
        let request = b"GET / HTTP/1.1\r\nhost: app.shop\r\n\r\n";
        stream.write_all(request).await.unwrap();
        let mut received = Vec::new();
        while !received.ends_with(b"hi") {
            assert_ne!(
                with_timeout(stream.read_buf(&mut received)).await.unwrap(),
                0
            );
        }
    }
    assert_eq!(connections.load(Ordering::SeqCst), 3);
}

#[tokio::test]
async fn consistent_hashing_uses_a_header_or_a_generated_cookie() {
    let mut env = TestEnv::new().await;
    let applications = [
        application("a").await,
        application("b").await,
        application("c").await,
    ];
    let vip = env.add_service("app", &applications);
    let hash_on = |from| with_balancer(Choice::Hash(HashKey { from: Some(from) }));
    let header = hash_on(From::Header("x-user".into()));
    env.serve_with_policy("app", Protocol::Http1, vec![], header);
    let request_with = |name: &str, value: &str| -> Request<Full<Bytes>> {
        let mut request = get("/");
        let name: http::HeaderName = name.parse().unwrap();
        request.headers_mut().insert(name, value.parse().unwrap());
        request
    };
    let mut all = BTreeSet::new();
    for user in 0..100 {
        let user = format!("user-{user}");
        let mut apps = BTreeSet::new();
        for _ in 0..3 {
            let response = env.send(vip, request_with("x-user", &user)).await;
            apps.insert(response.header("x-app").to_owned());
        }
        assert_eq!(apps.len(), 1, "{user}: {apps:?}");
        all.extend(apps);
    }
    assert_eq!(all.len(), 3);

    let cookie = hash_on(From::Cookie(HashCookie {
        name: "place".into(),
        path: String::new(),
        ttl: Some(prost_types::Duration {
            seconds: 60,
            nanos: 0,
        }),
    }));
    env.serve_with_policy("app", Protocol::Http1, vec![], cookie);
    for _ in 0..5 {
        let first = env.get(vip, "/").await;
        let (app, cookie) = (first.header("x-app"), first.header("set-cookie"));
        let cookie = cookie.split(';').next().unwrap();
        assert!(cookie.starts_with("place="), "{first:?}");
        for _ in 0..3 {
            let next = env.send(vip, request_with("cookie", cookie)).await;
            assert_eq!((next.header("x-app"), next.header("set-cookie")), (app, ""));
        }
    }
}

#[tokio::test]
async fn an_endpoint_whose_hostname_resolves_to_loopback_is_skipped() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[]);
    env.add_dns_endpoint("app", "127.0.0.2");
    env.serve("app", Protocol::Http1, vec![]);
    let response = env.get(vip, "/").await;
    assert_eq!(response.status, 503);
    assert!(response.body.contains("UF"), "{response:?}");
    // If there is another endpoint, it gets the requests.
    let vip = env.add_service("other", &[application("good").await]);
    env.add_dns_endpoint("other", "127.0.0.2");
    env.serve("other", Protocol::Http1, vec![]);
    for _ in 0..10 {
        assert_eq!(env.get(vip, "/").await.status, 200);
    }
}

#[tokio::test]
async fn retries_use_the_limits_of_the_backend() {
    let mut env = TestEnv::new().await;
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    let backend = http_server(move |_| {
        let before = counter.fetch_add(1, Ordering::SeqCst);
        async move {
            let mut response = Response::new(Full::from("answer"));
            if before < 2 {
                *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
            }
            response
        }
    })
    .await;
    env.add_service("backend", &[backend]);
    let vip = env.add_service("front", &[]);
    let rule = HttpRule {
        backends: vec![HttpBackend {
            weight: 1,
            target: Some(Target::Destination(Destination {
                namespace: "shop".into(),
                hostname: host("backend").to_string(),
                port: 80,
                protocol: Protocol::Http1.into(),
                traffic_policy: with_limits(ConnectionLimits {
                    retries: 1,
                    ..ConnectionLimits::default()
                })
                .map(Box::new),
            })),
            filters: vec![],
        }],
        retry: Some(Retry {
            attempts: 3,
            codes: vec![503],
            backoff: None,
            ..Retry::default()
        }),
        ..HttpRule::default()
    };
    // The retries of one request are sequential, so a limit of 1 is enough.
    env.serve("front", Protocol::Http1, vec![rule]);
    assert_eq!(env.get(vip, "/").await.status, 200);
    assert_eq!(requests.load(Ordering::SeqCst), 3);
}

/// Starts an application that responds once per connection and closes it on the second request. Counts requests.
async fn one_shot_app(requests: &Arc<AtomicUsize>) -> SocketAddr {
    async fn read_head(stream: &mut tokio::net::TcpStream) -> bool {
        let mut received = Vec::new();
        while !received.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            if !matches!(stream.read(&mut byte).await, Ok(1)) {
                return false;
            }
            received.push(byte[0]);
        }
        true
    }
    let listener = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let requests = Arc::clone(requests);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let requests = Arc::clone(&requests);
            tokio::spawn(async move {
                if !read_head(&mut stream).await {
                    return;
                }
                requests.fetch_add(1, Ordering::SeqCst);
                let response = b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\none";
                if stream.write_all(response).await.is_ok() && read_head(&mut stream).await {
                    requests.fetch_add(1, Ordering::SeqCst);
                }
            });
        }
    });
    address
}

#[tokio::test]
async fn a_request_that_races_with_a_connection_close_is_retried_if_idempotent() {
    let mut env = TestEnv::new().await;
    let requests = Arc::default();
    let vip = env.add_service("app", &[one_shot_app(&requests).await]);
    env.serve("app", Protocol::Http1, vec![]);
    for sent in [1, 3] {
        let response = env.get(vip, "/").await;
        assert_eq!((response.status, response.body.as_str()), (200, "one"));
        assert_eq!(requests.load(Ordering::SeqCst), sent);
    }
    // A POST is not idempotent, so it is not retried.
    let mut post = get("/");
    *post.method_mut() = http::Method::POST;
    let response = env.send(vip, post).await;
    assert_eq!(response.status, 503, "{response:?}");
    assert!(response.body.contains("UC"), "{response:?}");
    assert_eq!(requests.load(Ordering::SeqCst), 4);
}

#[tokio::test]
async fn client_ip_affinity_keeps_a_client_with_one_endpoint() {
    let mut env = TestEnv::new().await;
    let app_named =
        |name: &'static str| http_server(move |_| async move { Response::new(Full::from(name)) });
    let vip = env.add_service("app", &[app_named("a").await, app_named("b").await]);
    env.state.update_mesh(|mesh| {
        let mut service = mesh::Service::clone(mesh.service("shop", &host("app")).unwrap());
        service.load_balancer.client_ip_affinity = true;
        mesh.upsert_service(service)
    });
    let round_robin = with_balancer(Choice::Simple(Simple::RoundRobin.into()));
    env.serve_with_policy("app", Protocol::Http1, vec![], round_robin);
    let mut names = BTreeSet::new();
    for _ in 0..6 {
        let response = env.get(vip, "/").await;
        assert_eq!(response.status, 200);
        names.insert(response.body);
    }
    assert_eq!(names.len(), 1, "{names:?}");
}
