// SPDX-License-Identifier: Apache-2.0
//! External authorization (CUSTOM policies) over gRPC and HTTP: the check request, header mutations, and failure modes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use l7_rules::settings::Settings;
use parking_lot::Mutex;
use proto::auth::authorization_server::{Authorization, AuthorizationServer};
use proto::auth::check_response::HttpResponse;
use proto::{auth, waypoint as wire};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket};
use tokio_stream::wrappers::TcpListenerStream;
use wire::authorizer::Protocol;

use crate::harness::{
    LONG_TIMEOUT, TestEnv, application, get, host, http_server, tcp_echo, with_timeout,
};
use crate::policies::{path_prefix, policy};

/// A gRPC ext_authz server that decides by the `x-say` header and records each check request.
#[derive(Clone, Default)]
struct FakeAuthorizer(Arc<Mutex<Vec<auth::CheckRequest>>>);

#[tonic::async_trait]
impl Authorization for FakeAuthorizer {
    async fn check(
        &self,
        request: tonic::Request<auth::CheckRequest>,
    ) -> Result<tonic::Response<auth::CheckResponse>, tonic::Status> {
        let check = request.into_inner();
        self.0.lock().push(check.clone());
        // Of connections, it allows only the first.
        let http = check
            .attributes
            .and_then(|attributes| attributes.request?.http);
        let http = http.unwrap_or_else(|| auth::attribute_context::HttpRequest {
            headers: (self.0.lock().len() > 1)
                .then(|| ("x-say".into(), "no".into()))
                .into_iter()
                .collect(),
            ..Default::default()
        });
        let option = |key: &str, value: &str| auth::HeaderValueOption {
            header: Some(auth::HeaderValue {
                key: key.into(),
                value: value.into(),
                raw_value: Vec::new(),
            }),
            ..auth::HeaderValueOption::default()
        };
        let (code, http_response) = match http.headers.get("x-say").map(String::as_str) {
            Some("no") => (
                7,
                HttpResponse::DeniedResponse(auth::DeniedHttpResponse {
                    status: Some(auth::HttpStatus { code: 401 }),
                    headers: vec![option("www-authenticate", "Basic")],
                    body: "who are you".into(),
                }),
            ),
            Some("error") => return Err(tonic::Status::unavailable("out for lunch")),
            Some("never") => std::future::pending().await,
            _ => (
                0,
                HttpResponse::OkResponse(auth::OkHttpResponse {
                    headers: vec![option("x-user", "ann")],
                    headers_to_remove: vec!["x-secret".into()],
                    response_headers_to_add: vec![option("x-judged", "yes")],
                    ..auth::OkHttpResponse::default()
                }),
            ),
        };
        Ok(tonic::Response::new(auth::CheckResponse {
            status: Some(auth::Status {
                code,
                message: String::new(),
            }),
            http_response: Some(http_response),
        }))
    }
}

async fn start_authorizer() -> (FakeAuthorizer, SocketAddr) {
    let authz = FakeAuthorizer::default();
    let listener = TcpListener::bind(("127.0.0.3", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = tonic::transport::Server::builder()
        .add_service(AuthorizationServer::new(authz.clone()))
        .serve_with_incoming(TcpListenerStream::new(listener));
    tokio::spawn(server);
    (authz, address)
}

/// Sets up an application whose paths under `/ask` are checked by this authorizer.
async fn setup(
    address: Option<SocketAddr>,
    protocol: Protocol,
    change: impl FnOnce(&mut wire::Authorizer),
) -> (TestEnv, SocketAddr) {
    let mut env = TestEnv::new().await;
    let app = application("app").await;
    let vip = env.add_service("app", &[app]);
    if let Some(address) = address {
        env.add_service("judge", &[address]);
    }
    let mut authorizer = wire::Authorizer {
        name: "judge".into(),
        hostname: host("judge").to_string(),
        port: 80,
        timeout: Some(LONG_TIMEOUT.try_into().unwrap()),
        protocol: Some(protocol),
        ..wire::Authorizer::default()
    };
    change(&mut authorizer);
    let settings = Settings::compile(&wire::Waypoint {
        authorizers: vec![authorizer],
        explain: true,
        ..wire::Waypoint::default()
    });
    env.state.update_settings(Some(settings.unwrap()));
    let custom = |name: &str, path: &str| wire::Policy {
        authorizer: "judge".into(),
        ..policy(name, wire::PolicyAction::Custom, &[&[path_prefix(path)]])
    };
    let dry_run = wire::Policy {
        dry_run: true,
        ..custom("try", "/try")
    };
    let custom = custom("ask", "/ask");
    let deny = policy(
        "never",
        wire::PolicyAction::Deny,
        &[&[path_prefix("/ask/never")]],
    );
    env.serve_with_authz(
        "app",
        wire::Protocol::Http1,
        vec![],
        vec![custom, dry_run, deny],
    );
    (env, vip)
}

fn request_with(verdict: &str) -> Request<Full<Bytes>> {
    let mut request = get("/ask?q=1");
    for (name, value) in [
        ("x-say", verdict),
        ("x-secret", "s"),
        ("x-user", "liar"),
        ("x-forwarded-client-cert", "By=liar"),
    ] {
        let name: http::HeaderName = name.parse().unwrap();
        request.headers_mut().insert(name, value.parse().unwrap());
    }
    request
}

#[tokio::test]
async fn a_dry_run_policy_calls_the_authorizer_and_changes_nothing() {
    let (authz, address) = start_authorizer().await;
    let (env, vip) = setup(Some(address), Protocol::Grpc(()), |_| {}).await;
    for (verdict, result) in [("yes", "allowed"), ("no", "denied"), ("error", "denied")] {
        let mut request = request_with(verdict);
        *request.uri_mut() = "/try".parse().unwrap();
        let response = env.send(vip, request).await;
        assert_eq!(response.status, 200, "{verdict}");
        assert_eq!(response.header("x-judged"), "", "{verdict}");
        assert_eq!(response.echoed()["headers"]["x-user"], "liar", "{verdict}");
        assert_eq!(authz.0.lock().len(), 1, "{verdict}");
        authz.0.lock().clear();
        if result == "denied" {
            let denied = [
                "culvert_authorization_decisions_total",
                "mode=\"dry-run\"",
                "policy=\"shop/try\"",
                "result=\"denied\"",
            ];
            env.wait_for_metric(&denied).await;
        }
    }
}

fn post(bytes: usize) -> Request<Full<Bytes>> {
    Request::post("/ask")
        .header("host", "app.shop")
        .body(Full::from(vec![b'x'; bytes]))
        .unwrap()
}

#[tokio::test]
async fn a_grpc_authorizer_receives_the_request_and_its_decision_is_enforced() {
    let (authz, address) = start_authorizer().await;
    let (env, vip) = setup(Some(address), Protocol::Grpc(()), |_| {}).await;
    assert_eq!(env.get(vip, "/").await.status, 200);
    assert_eq!(authz.0.lock().len(), 0, "no rule matched");

    let response = env.send(vip, request_with("yes")).await;
    assert_eq!(response.status, 200);
    assert_eq!(response.header("x-judged"), "yes");
    let echo = response.echoed();
    assert_eq!(echo["headers"]["x-user"], "ann");
    assert_eq!(echo["headers"].get("x-secret"), None);
    let check = authz.0.lock().pop().unwrap();
    let attributes = check.attributes.unwrap();
    let source = attributes.source.unwrap();
    assert_eq!(source.principal, crate::harness::CLIENT);
    let http = attributes.request.unwrap().http.unwrap();
    assert_eq!(
        (&*http.path, &*http.host, &*http.method),
        ("/ask?q=1", "app.shop", "GET")
    );
    let cert = &http.headers["x-forwarded-client-cert"];
    assert!(
        cert.ends_with(&format!("URI={}", crate::harness::CLIENT)),
        "{cert}"
    );

    let response = env.send(vip, request_with("no")).await;
    assert_eq!((response.status, &*response.body), (401, "who are you"));
    assert_eq!(response.header("www-authenticate"), "Basic");
    let explanation = response.header("x-culvert-policy");
    assert_eq!(
        explanation,
        "denied by policy shop/ask rule 0: authorizer \"judge\": responded with 401"
    );
    for parts in [
        [
            "istio_requests_total",
            "response_code=\"401\"",
            "response_flags=\"UAEX\"",
        ],
        [
            "culvert_authorizer_questions_total",
            "authorizer=\"judge\"",
            "result=\"denied\"",
        ],
        [
            "culvert_authorization_decisions_total",
            "policy=\"shop/ask\"",
            "result=\"denied\"",
        ],
    ] {
        env.wait_for_metric(&parts).await;
    }
    let failures = env.failures();
    assert_eq!(
        (&*failures[0].flag, failures.len()),
        ("UAEX", 1),
        "{failures:?}"
    );

    let mut request = request_with("no");
    let grpc = "application/grpc".parse().unwrap();
    request.headers_mut().insert("content-type", grpc);
    let response = env.send(vip, request).await;
    assert_eq!(
        (response.status, response.header("grpc-status")),
        (200, "16")
    );
    assert_eq!(response.header("grpc-message"), "who are you");

    // A DENY policy still applies to a request that the authorizer allows.
    assert_eq!(env.get(vip, "/ask/never").await.status, 403);
}

#[tokio::test]
async fn a_failed_check_denies_the_request_unless_fail_open_is_set() {
    let (_authz, address) = start_authorizer().await;
    for (verdict, timeout, expected) in [
        ("error", LONG_TIMEOUT, "gRPC status 14: out for lunch"),
        (
            "never",
            Duration::from_millis(100),
            "no response within 100ms",
        ),
    ] {
        let (env, vip) = setup(Some(address), Protocol::Grpc(()), |config| {
            config.status_on_error = 503;
            config.timeout = Some(timeout.try_into().unwrap());
        })
        .await;
        let response = env.send(vip, request_with(verdict)).await;
        assert_eq!(
            (response.status, &*response.body),
            (503, "UAEX: not authorized\n")
        );
        let explanation = response.header("x-culvert-policy").to_owned();
        assert!(explanation.contains(expected), "{explanation}");
        env.wait_for_metric(&[
            "culvert_authorizer_questions_total",
            "result=\"error\"",
            "} 1",
        ])
        .await;
    }

    let (env, vip) = setup(Some(address), Protocol::Grpc(()), |config| {
        config.fail_open = true
    })
    .await;
    assert_eq!(env.send(vip, request_with("error")).await.status, 200);
    assert_eq!(env.send(vip, request_with("no")).await.status, 401);
    assert_eq!(env.get(vip, "/ask/never").await.status, 403);
    env.wait_for_metric(&["culvert_authorizer_questions_total", "result=\"passed\""])
        .await;

    // The authorizer's service does not exist, or refuses connections.
    let reserved = TcpSocket::new_v4().unwrap();
    reserved.bind(([127, 0, 0, 4], 0).into()).unwrap();
    let closed = reserved.local_addr().unwrap();
    for (address, expected) in [
        (None, "unknown service judge.shop"),
        (Some(closed), "cannot connect"),
    ] {
        let (env, vip) = setup(address, Protocol::Grpc(()), |_| {}).await;
        let response = env.send(vip, request_with("yes")).await;
        assert_eq!(response.status, 403);
        let explanation = response.header("x-culvert-policy").to_owned();
        assert!(explanation.contains(expected), "{explanation}");
    }
    let (env, vip) = setup(None, Protocol::Grpc(()), |config| {
        config.invalid = "is odd".into()
    })
    .await;
    let response = env.send(vip, request_with("yes")).await;
    assert_eq!(
        (response.status, &*response.body),
        (403, "RBAC: access denied")
    );
}

#[tokio::test]
async fn an_http_authorizer_receives_only_the_configured_headers_and_body() {
    let address = http_server(|request: Request<hyper::body::Incoming>| async move {
        let (head, body) = request.into_parts();
        let bytes = body.collect().await.unwrap().to_bytes().len();
        let has = |name: &str| head.headers.contains_key(name);
        let mut response = Response::new(Full::from(format!("{bytes} bytes")));
        let status = match (head.headers.get("x-say"), head.uri.path()) {
            (Some(verdict), "/check/ask") if verdict == "no" => 302,
            (_, "/check/ask") if has("x-secret") => 500,
            (_, "/check/ask") => 200,
            _ => 404,
        };
        *response.status_mut() = http::StatusCode::from_u16(status).unwrap();
        let headers = response.headers_mut();
        headers.insert("location", "/login".parse().unwrap());
        headers.insert("x-user", bytes.to_string().parse().unwrap());
        headers.insert("x-own", "1".parse().unwrap());
        response
    })
    .await;
    let exact = |name: &str| wire::Pattern {
        kind: Some(wire::pattern::Kind::Exact(name.into())),
    };
    let protocol = || {
        Protocol::Http(wire::HttpAuthorizer {
            path_prefix: "/check".into(),
            request_headers: vec![exact("x-say")],
            upstream_on_allow: vec![exact("x-user")],
            downstream_on_allow: vec![exact("x-own")],
            downstream_on_deny: vec![exact("x-user")],
            ..wire::HttpAuthorizer::default()
        })
    };
    let (env, vip) = setup(Some(address), protocol(), |_| {}).await;
    let response = env.send(vip, request_with("yes")).await;
    assert_eq!((response.status, response.header("x-own")), (200, "1"));
    assert_eq!(response.echoed()["headers"]["x-user"], "0");
    let response = env.send(vip, request_with("no")).await;
    assert_eq!((response.status, &*response.body), (302, "0 bytes"));
    assert_eq!(response.header("location"), "/login");
    assert_eq!(response.header("x-own"), "");

    let body = |allow_partial| wire::AuthorizerBody {
        max_bytes: 1000,
        allow_partial,
        as_bytes: false,
    };
    for (bytes, allow_partial, status, checked_bytes) in [
        (0, false, 200, "0"),
        (1000, false, 200, "1000"),
        (1001, false, 413, ""),
        (200_000, true, 200, "1000"),
    ] {
        let change = |config: &mut wire::Authorizer| config.body = Some(body(allow_partial));
        let (env, vip) = setup(Some(address), protocol(), change).await;
        let response = with_timeout(env.send(vip, post(bytes))).await;
        assert_eq!(response.status, status, "{bytes}");
        if status == 200 {
            let echo = response.echoed();
            assert_eq!(echo["headers"]["x-user"], checked_bytes);
            assert_eq!(echo["bytes"], bytes, "the endpoint receives the whole body");
        }
    }
}

#[tokio::test]
async fn the_waypoint_reconnects_to_a_restarted_authorizer() {
    let listener = TcpListener::bind(("127.0.0.3", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let serve = |listener: TcpListener| {
        let (authz, (stop, stopped)) = (
            FakeAuthorizer::default(),
            tokio::sync::oneshot::channel::<()>(),
        );
        let serving = tonic::transport::Server::builder()
            .add_service(AuthorizationServer::new(authz.clone()))
            .serve_with_incoming_shutdown(TcpListenerStream::new(listener), async {
                let _dropped = stopped.await;
            });
        (authz, stop, tokio::spawn(serving))
    };
    let (_, stop, serving) = serve(listener);
    let (env, vip) = setup(Some(address), Protocol::Grpc(()), |_| {}).await;
    assert_eq!(env.send(vip, request_with("yes")).await.status, 200);
    drop(stop);
    // The server ends once its connections are closed.
    with_timeout(serving).await.unwrap().unwrap();
    let (restarted, _stop, _) = serve(TcpListener::bind(address).await.unwrap());
    assert_eq!(env.send(vip, request_with("yes")).await.status, 200);
    assert_eq!(restarted.0.lock().len(), 1);
}

#[tokio::test]
async fn a_check_uses_the_tls_settings_of_its_service() {
    let (mut env, vip) = setup(None, Protocol::Grpc(()), |_| {}).await;
    let hello = crate::clusters::add_tls_service(&mut env, "judge").await;
    assert_eq!(env.get(vip, "/ask").await.status, 403);
    assert_eq!(with_timeout(hello).await.unwrap(), "tls.example h2");
}

/// A TCP echo server on a port with this protocol, where `/ask` or, without conditions, everything needs an authorizer.
async fn guarded_echo(
    protocol: wire::Protocol,
    authorizer: Protocol,
    conditions: &[wire::Condition],
) -> (TestEnv, SocketAddr) {
    let (mut env, _) = setup(None, authorizer, |_| {}).await;
    let vip = env.add_service("db", &[tcp_echo().await]);
    env.serve_with_authz("db", protocol, vec![], vec![custom(conditions)]);
    (env, vip)
}

fn custom(conditions: &[wire::Condition]) -> wire::Policy {
    wire::Policy {
        authorizer: "judge".into(),
        ..policy("ask", wire::PolicyAction::Custom, &[conditions])
    }
}

fn over_http() -> Protocol {
    Protocol::Http(wire::HttpAuthorizer::default())
}

/// Whether the server gets this text, and sends it back.
async fn is_echoed(stream: &mut hbone::Stream, text: &str) -> bool {
    let mut echo = vec![0; text.len()];
    stream.write_all(text.as_bytes()).await.is_ok()
        && with_timeout(stream.read_exact(&mut echo)).await.is_ok()
        && echo == text.as_bytes()
}

#[tokio::test]
async fn a_rule_for_requests_passes_tcp_but_no_http_inside_it() {
    for protocol in [
        wire::Protocol::Tcp,
        wire::Protocol::Tls,
        wire::Protocol::Detect,
    ] {
        let (env, vip) = guarded_echo(protocol, over_http(), &[path_prefix("/ask")]).await;
        for (text, is_relayed) in [
            ("\0\0\0\x08query\n", true),
            ("GET /ask HTTP/1.1\r\nhost: a\r\n\r\n", false),
            ("\r\nGET /ask HTTP/1.0\r\n\r\n", false),
            ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", false),
        ] {
            let mut stream = env.connect(vip).await;
            assert_eq!(
                is_echoed(&mut stream, text).await,
                is_relayed,
                "{protocol:?} {text:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_rule_for_all_traffic_denies_tcp_that_its_http_authorizer_cannot_check() {
    let (env, vip) = guarded_echo(wire::Protocol::Tcp, over_http(), &[]).await;
    assert!(env.try_connect(vip).await.is_err());
}

#[tokio::test]
async fn a_grpc_authorizer_is_asked_about_each_connection() {
    for protocol in [wire::Protocol::Tcp, wire::Protocol::Detect] {
        let (mut env, vip) =
            guarded_echo(protocol, Protocol::Grpc(()), &[path_prefix("/ask")]).await;
        let (authorizer, address) = start_authorizer().await;
        env.add_service("judge", &[address]);

        let mut first = env.connect(vip).await;
        assert!(is_echoed(&mut first, "\0query\n").await, "{protocol:?}");
        if let Ok(mut second) = env.try_connect(vip).await {
            assert!(!is_echoed(&mut second, "\0query\n").await, "{protocol:?}");
        }

        assert_eq!(env.reauthorize(), 0);
        let checks = authorizer.0.lock();
        let attributes = checks[1].attributes.as_ref().unwrap();
        assert_eq!(
            attributes.source.as_ref().unwrap().principal,
            crate::harness::CLIENT
        );
    }
}

#[tokio::test]
async fn a_new_rule_for_requests_closes_only_the_connections_that_may_carry_http() {
    let conditions = [path_prefix("/ask")];
    let (env, vip) = guarded_echo(wire::Protocol::Tcp, over_http(), &conditions).await;
    let mut scanned = env.connect(vip).await;
    assert!(is_echoed(&mut scanned, "\0query\n").await);
    env.serve("db", wire::Protocol::Tcp, vec![]);
    let mut unknown = env.connect(vip).await;
    assert!(is_echoed(&mut unknown, "GET / HTTP/1.1\r\n\r\n").await);

    env.serve_with_authz("db", wire::Protocol::Tcp, vec![], vec![custom(&conditions)]);

    assert_eq!(env.reauthorize(), 1);
    assert!(is_echoed(&mut scanned, "query\n").await);
    assert!(!is_echoed(&mut unknown, "GET /ask HTTP/1.1\r\n\r\n").await);
}
