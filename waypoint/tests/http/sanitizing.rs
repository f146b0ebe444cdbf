// SPDX-License-Identifier: Apache-2.0
//! Policies and the endpoint see the same request: paths, methods, hosts, hop-by-hop headers, upgrades and trailers.

use std::net::SocketAddr;

use http::Response;
use http_body_util::{BodyExt as _, Full};
use l7_rules::settings::Settings;
use proto::waypoint::pattern::Kind;
use proto::waypoint::{self as wire, Attribute, PolicyAction, Protocol};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::harness::{TestEnv, application, http_server, tcp_echo, with_timeout};
use crate::policies::{condition, policy};

/// Sends raw bytes and returns the response head with whatever body has arrived by then or, on `close`, all of it.
pub(crate) async fn send(env: &TestEnv, vip: SocketAddr, request: &str) -> String {
    let mut stream = env.connect(vip).await;
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    let reads_all = request.contains("close");
    while reads_all || !response.windows(4).any(|bytes| bytes == b"\r\n\r\n") {
        if with_timeout(stream.read_buf(&mut response)).await.unwrap() == 0 {
            break;
        }
    }
    String::from_utf8(response).unwrap()
}

async fn status(env: &TestEnv, vip: SocketAddr, head: &str) -> u16 {
    let response = send(env, vip, &format!("{head}\r\n\r\n")).await;
    response[9..12].parse().unwrap()
}

fn exact(attribute: Attribute, text: &str) -> wire::Condition {
    condition(attribute, Kind::Exact(text.into()))
}

pub(crate) fn header(name: &str, value: &str) -> wire::Condition {
    wire::Condition {
        key: vec![name.into()],
        ..exact(Attribute::RequestHeader, value)
    }
}

async fn setup(action: PolicyAction, conditions: &[wire::Condition]) -> (TestEnv, SocketAddr) {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("app").await]);
    let rules: Vec<_> = conditions.chunks(1).collect();
    let policies = vec![policy("policy", action, &rules)];
    env.serve_with_authz("app", Protocol::Http1, vec![], policies);
    (env, vip)
}

#[tokio::test]
async fn no_alternative_encoding_bypasses_a_deny() {
    let denied = [
        exact(Attribute::Path, "/admin"),
        exact(Attribute::Path, "/jobs:purge"),
        exact(Attribute::Path, "/%7Eroot/caf%C3%A9"),
        exact(Attribute::Method, "DELETE"),
        exact(Attribute::Host, "admin.shop"),
        header("x-debug", "on"),
        header("upgrade", "websocket"),
    ];
    let (env, vip) = setup(PolicyAction::Deny, &denied).await;
    for (line, headers, expected) in [
        ("GET /other", "host: a", 200),
        ("GET /%61dm%69n", "host: a", 403),
        ("GET /x/..;/admin", "host: a", 403),
        ("GET /admin#x", "host: a", 403),
        ("GET /admin%00", "host: a", 400),
        ("GET http://a/%61dmin", "host: a", 403),
        ("GET /jobs%3apurge", "host: a", 403),
        ("GET /%7Eroot/caf%c3%a9", "host: a", 403),
        ("delete /", "host: a", 400),
        ("Delete /", "host: a", 400),
        ("CONNECT a:80", "host: a", 404),
        ("CONNECT /", "host: a", 404),
        ("GET /", "host: ADMIN.shop", 403),
        ("GET /", "host: admin.shop:80", 403),
        ("GET /", "host: admin.shop.", 403),
        ("GET /", "host: admin.shop.:8080", 403),
        ("GET http://admin.shop/", "host: a", 403),
        ("GET /", "host: a\r\nx_debug: on", 403),
        ("GET /", "host: a\r\nx-debug: off\r\nx-debug: on", 403),
        (
            "GET /",
            "host: a\r\nconnection: upgrade\r\nupgrade: WebSocket",
            403,
        ),
    ] {
        let head = format!("{line} HTTP/1.1\r\n{headers}");
        assert_eq!(status(&env, vip, &head).await, expected, "{head}");
    }
}

#[tokio::test]
async fn an_allow_needs_a_header_that_reaches_the_endpoint() {
    let allowed = [
        header("x-tenant", "a"),
        header("x-forwarded-client-cert", "URI=admin"),
    ];
    let (env, vip) = setup(PolicyAction::Allow, &allowed).await;
    for (headers, expected) in [
        ("x-tenant: a", 200),
        ("x-tenant: a\r\nconnection: x-tenant", 403),
        ("x_tenant: a", 403),
        ("x-forwarded-client-cert: URI=admin", 403),
    ] {
        let head = format!("GET / HTTP/1.1\r\nhost: a\r\n{headers}");
        assert_eq!(status(&env, vip, &head).await, expected, "{head}");
    }
}

#[tokio::test]
async fn a_client_cannot_write_identity_or_claims_as_a_trailer_or_with_underscores() {
    let mut env = TestEnv::new().await;
    let app = http_server(|request| async {
        let (head, body) = request.into_parts();
        let body = body.collect().await.unwrap();
        let echo = format!("{:?} {:?}", head.headers, body.trailers());
        Response::new(Full::from(echo))
    });
    let vip = env.add_service("app", &[app.await]);
    env.serve("app", Protocol::Http1, vec![]);
    let settings = Settings::compile(&wire::Waypoint {
        token_rules: vec![wire::TokenRule {
            payload_header: "x-claims".into(),
            ..wire::TokenRule::default()
        }],
        ..wire::Waypoint::default()
    });
    env.state.update_settings(Some(settings.unwrap()));
    for name in [
        "x-forwarded-client-cert",
        "x_forwarded_client-cert",
        "x-claims",
        "x_claims",
    ] {
        let request = format!(
            "POST / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n{name}: forged\r\ntrailer: {name}, x-sum\r\n\
             transfer-encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n{name}: forged\r\nx-sum: kept\r\n\r\n"
        );
        let echo = send(&env, vip, &request).await;
        assert!(echo.contains("kept") && !echo.contains("forged"), "{echo}");
    }
}

#[tokio::test]
async fn only_a_listed_protocol_is_upgraded_to_and_only_if_the_endpoint_names_it() {
    let mut env = TestEnv::new().await;
    // Switches to the protocol in `x-switch`, or else to the requested one.
    let app = http_server(|request| async move {
        let headers = request.headers();
        let response = match headers.get("x-switch").or(headers.get("upgrade")) {
            Some(protocol) => Response::builder().status(101).header("upgrade", protocol),
            None => Response::builder(),
        };
        response.body(Full::default()).unwrap()
    });
    let vip = env.add_service("app", &[app.await]);
    env.serve("app", Protocol::Http1, vec![]);
    for (method, upgrade, expected) in [
        ("GET", "websocket", 101),
        ("POST", "TCP-Echo/2", 101),
        ("POST", "websocket", 200),
        ("GET", "h2", 200),
        ("GET", "SPDY/3.1", 200),
        ("GET", "websocket\r\nx-switch: h2", 502),
        ("GET", "h2\r\nx-switch: h2", 502),
    ] {
        let head =
            format!("{method} / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: {upgrade}");
        assert_eq!(status(&env, vip, &head).await, expected, "{head}");
    }
}

#[tokio::test]
async fn headers_over_the_limit_get_431_however_large() {
    let (env, vip) = setup(PolicyAction::Deny, &[]).await;
    for (size, expected) in [(60_000, 200), (62_000, 431), (70_000, 431), (200_000, 431)] {
        let head = format!("GET / HTTP/1.1\r\nhost: a\r\nx: {}", "a".repeat(size));
        assert_eq!(status(&env, vip, &head).await, expected, "{size}");
    }
}

#[tokio::test]
async fn an_unusual_request_line_on_an_undeclared_port_cannot_forge_an_identity() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("app").await]);
    env.serve("app", Protocol::Detect, vec![]);

    let long = format!("GET /{}", "a".repeat(40_000));
    for start in ["get /", "\r\nGET /", "G3T /", &long] {
        let headers = "host: a\r\nx-forwarded-client-cert: forged\r\nconnection: close";
        let response = send(&env, vip, &format!("{start} HTTP/1.1\r\n{headers}\r\n\r\n")).await;
        assert!(
            response.starts_with("HTTP/1.1 ") && !response.contains("forged"),
            "{start:.9}"
        );
    }
}

#[tokio::test]
async fn a_request_that_pauses_until_it_is_relayed_as_tcp_is_denied() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[tcp_echo().await]);
    env.serve("app", Protocol::Detect, vec![]);

    for (first, rest) in [(b'G', "ET / HTTP/1.1\r\n"), (b'P', "RI * HTTP/2.0\r\n")] {
        let mut stream = env.connect(vip).await;
        stream.write_u8(first).await.unwrap();
        assert_eq!(with_timeout(stream.read_u8()).await.unwrap(), first);

        stream.write_all(rest.as_bytes()).await.unwrap();
        assert!(with_timeout(stream.read_u8()).await.is_err());
    }
    env.wait_for_metric(&["istio_tcp_connections_closed_total", "DENY"])
        .await;
}

#[tokio::test]
async fn an_http2_server_that_sends_its_settings_first_is_detected() {
    let listener = tokio::net::TcpListener::bind("127.0.0.2:0").await.unwrap();
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[listener.local_addr().unwrap()]);
    env.serve("app", Protocol::Detect, vec![]);

    let _silent_client = env.connect(vip).await;
    let (mut server, _) = with_timeout(listener.accept()).await.unwrap();
    server.write_all(b"\0\0\0\x04\0\0\0\0\0").await.unwrap();

    // Requests use the pool, so the connection that was opened for a relay is closed.
    assert!(with_timeout(server.read_u8()).await.is_err());
}

#[tokio::test]
async fn rtsp_is_relayed_on_an_undeclared_port_unless_it_has_token_rules() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[tcp_echo().await]);
    let mut service = crate::cross_namespace::service("app", vec![]);
    service.ports[0].protocol = Protocol::Detect.into();
    let request = "OPTIONS rtsp://a/b RTSP/1.0\r\n\r\n";

    crate::cross_namespace::serve(&env, &service);
    assert_eq!(send(&env, vip, request).await, request);

    service.token_rules = vec![wire::TokenRule {
        issuer: "a".into(),
        ..wire::TokenRule::default()
    }];
    crate::cross_namespace::serve(&env, &service);
    assert!(send(&env, vip, request).await.starts_with("HTTP/1.1 400"));
}
