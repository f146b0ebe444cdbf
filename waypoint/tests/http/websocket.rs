// SPDX-License-Identifier: Apache-2.0
//! Protocol upgrades: WebSockets over HTTP/1.1 and HTTP/2 (extended CONNECT), and other upgrades, which need HTTP/1.1.

use std::convert::Infallible;
use std::net::SocketAddr;

use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::{Empty, Full};
use hyper::body::Incoming;
use hyper::ext::Protocol as WireProtocol;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use proto::waypoint::Protocol;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use crate::harness::{TestEnv, with_timeout};

/// An HTTP/1.1 WebSocket handshake request.
pub(crate) const UPGRADE_REQUEST: &str = "GET /chat HTTP/1.1\r\nhost: app.shop\r\nconnection: Upgrade\r\nupgrade: websocket\r\n\
                    sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
/// The response that accepts it, followed by the first data.
pub(crate) const UPGRADE_RESPONSE: &str = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                         sec-websocket-accept: x\r\nsec-websocket-protocol: chat\r\n\r\nhello";

/// Starts an HTTP/1.1 application that sends this response and then echoes.
pub(crate) async fn application(response: &'static str) -> SocketAddr {
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let mut head = [0; 4096];
            let count = socket.read(&mut head).await.unwrap();
            let head = String::from_utf8_lossy(&head[..count]).to_lowercase();
            assert!(head.starts_with("get /chat http/1.1"), "{head}");
            assert!(head.contains("\r\nconnection: upgrade\r\n"), "{head}");
            assert!(head.contains("\r\nupgrade: websocket\r\n"), "{head}");
            assert!(head.contains("\r\nsec-websocket-version: 13\r\n"), "{head}");
            let key = head
                .lines()
                .find_map(|line| line.strip_prefix("sec-websocket-key: "));
            assert_eq!(key.map(str::len), Some(24), "{head}");
            socket.write_all(response.as_bytes()).await.unwrap();
            let (mut read, mut write) = socket.split();
            let _ = tokio::io::copy(&mut read, &mut write).await;
        }
    });
    address
}

/// Reads until the data ends with `end`.
async fn read_until(end: &str, stream: &mut (impl AsyncRead + Unpin)) -> String {
    let mut received = Vec::new();
    while !received.ends_with(end.as_bytes()) {
        assert_ne!(
            with_timeout(stream.read_buf(&mut received)).await.unwrap(),
            0
        );
    }
    String::from_utf8(received).unwrap()
}

/// Sends a WebSocket handshake as an HTTP/2 extended CONNECT.
async fn extended_connect(env: &TestEnv, vip: SocketAddr) -> Response<Incoming> {
    let stream = env.connect(vip).await;
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .unwrap();
    tokio::spawn(connection);
    let mut request = Request::builder()
        .method(Method::CONNECT)
        .uri("http://app.shop/chat")
        .header("sec-websocket-version", "13")
        .body(Empty::<Bytes>::new())
        .unwrap();
    let protocol = WireProtocol::from_static("websocket");
    request.extensions_mut().insert(protocol);
    with_timeout(sender.send_request(request)).await.unwrap()
}

/// Works on a port that declares WebSocket and on one that declares plain HTTP/1.1.
#[tokio::test]
async fn a_websocket_is_relayed_in_both_directions() {
    for protocol in [Protocol::Websocket, Protocol::Http1] {
        let mut env = TestEnv::new().await;
        let vip = env.add_service("app", &[application(UPGRADE_RESPONSE).await]);
        env.serve("app", protocol, vec![]);
        let mut stream = env.connect(vip).await;
        stream.write_all(UPGRADE_REQUEST.as_bytes()).await.unwrap();
        let received = read_until("hello", &mut stream).await.to_lowercase();
        assert!(
            received.starts_with("http/1.1 101"),
            "{protocol:?}: {received}"
        );
        assert!(
            received.contains("upgrade: websocket"),
            "{protocol:?}: {received}"
        );
        stream.write_all(b"ping").await.unwrap();
        assert_eq!(
            read_until("ping", &mut stream).await,
            "ping",
            "{protocol:?}"
        );
        drop(stream);
        env.wait_for_metric(&["istio_requests_total", "response_code=\"101\""])
            .await;
    }
}

#[tokio::test]
async fn an_http2_client_reaches_an_http1_application() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application(UPGRADE_RESPONSE).await]);
    env.serve("app", Protocol::Http1, vec![]);
    let mut response = extended_connect(&env, vip).await;
    assert_eq!(response.status(), 200, "{response:?}");
    assert_eq!(response.headers()["sec-websocket-protocol"], "chat");
    assert!(!response.headers().contains_key("sec-websocket-accept"));
    let upgraded = with_timeout(hyper::upgrade::on(&mut response))
        .await
        .unwrap();
    let mut stream = TokioIo::new(upgraded);
    stream.write_all(b"ping").await.unwrap();
    assert_eq!(read_until("ping", &mut stream).await, "helloping");
    drop(stream);
    env.wait_for_metric(&["istio_requests_total", "response_code=\"200\""])
        .await;
}

#[tokio::test]
async fn a_non_101_response_is_not_treated_as_an_upgrade() {
    let mut env = TestEnv::new().await;
    let page = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nno";
    let vip = env.add_service("app", &[application(page).await]);
    env.serve("app", Protocol::Http1, vec![]);
    assert_eq!(extended_connect(&env, vip).await.status(), 502);
    let forbidden = "HTTP/1.1 403 Forbidden\r\ncontent-length: 2\r\n\r\nno";
    let vip = env.add_service("other", &[application(forbidden).await]);
    env.serve("other", Protocol::Http1, vec![]);
    assert_eq!(extended_connect(&env, vip).await.status(), 403);
}

#[tokio::test]
async fn an_http1_client_reaches_an_http2_application() {
    let mut env = TestEnv::new().await;
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (socket, _) = listener.accept().await.unwrap();
        let service = service_fn(|mut request: Request<Incoming>| async move {
            assert_eq!(request.method(), Method::CONNECT);
            assert_eq!(request.uri().path(), "/chat");
            let protocol = request.extensions().get::<WireProtocol>().unwrap();
            assert_eq!(protocol.as_str(), "websocket");
            assert!(!request.headers().contains_key("sec-websocket-key"));
            let upgrade = hyper::upgrade::on(&mut request);
            tokio::spawn(async move {
                let mut stream = TokioIo::new(upgrade.await.unwrap());
                let mut received = [0; 4];
                stream.read_exact(&mut received).await.unwrap();
                stream.write_all(&received).await.unwrap();
            });
            Ok::<_, Infallible>(Response::new(Full::<Bytes>::default()))
        });
        let _ = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
            .enable_connect_protocol()
            .serve_connection(TokioIo::new(socket), service)
            .await;
    });
    let vip = env.add_service("app", &[address]);
    env.serve("app", Protocol::Http2, vec![]);
    let mut stream = env.connect(vip).await;
    stream.write_all(UPGRADE_REQUEST.as_bytes()).await.unwrap();
    let received = read_until("\r\n\r\n", &mut stream).await;
    assert!(received.starts_with("HTTP/1.1 101"), "{received}");
    let accepted = "sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=";
    assert!(received.contains(accepted), "{received}");
    stream.write_all(b"ping").await.unwrap();
    assert_eq!(read_until("ping", &mut stream).await, "ping");
}

#[tokio::test]
async fn a_configured_upgrade_protocol_is_negotiated_and_relayed_until_eof() {
    let mut env = TestEnv::new().await;
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let (heads_tx, mut heads_rx) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let head = read_until("\r\n\r\n", &mut socket).await.to_lowercase();
            let accepts = head.starts_with("get /agree ");
            heads_tx.send(head).unwrap();
            if !accepts {
                let response = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nno";
                socket.write_all(response.as_bytes()).await.unwrap();
                continue;
            }
            let response = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: tcp-echo/2\r\n\r\n";
            socket.write_all(response.as_bytes()).await.unwrap();
            let (mut read, mut write) = socket.split();
            let _ = tokio::io::copy(&mut read, &mut write).await;
            // The client's half-close is forwarded.
            write.shutdown().await.unwrap();
        }
    });
    let vip = env.add_service("app", &[address]);
    // The upstream request uses HTTP/1.1 whatever the port declares, because HTTP/2 has no `Upgrade`.
    for protocol in [Protocol::Http1, Protocol::Http2] {
        env.serve("app", protocol, vec![]);
        let mut stream = env.connect(vip).await;
        let request = "GET /agree HTTP/1.1\r\nhost: app.shop\r\nconnection: keep-alive, Upgrade\r\nupgrade: tcp-echo/2\r\n\r\n";
        stream.write_all(request.as_bytes()).await.unwrap();
        let received = read_until("\r\n\r\n", &mut stream).await.to_lowercase();
        assert!(received.starts_with("http/1.1 101"), "{received}");
        assert!(
            received.contains("\r\nupgrade: tcp-echo/2\r\n"),
            "{received}"
        );
        assert!(!received.contains("sec-websocket"), "{received}");
        let forwarded = with_timeout(heads_rx.recv()).await.unwrap();
        assert!(
            forwarded.contains("\r\nconnection: upgrade\r\n"),
            "{forwarded}"
        );
        assert!(
            forwarded.contains("\r\nupgrade: tcp-echo/2\r\n"),
            "{forwarded}"
        );
        stream.write_all(b"no HTTP at all").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut rest = String::new();
        with_timeout(stream.read_to_string(&mut rest))
            .await
            .unwrap();
        assert_eq!(rest, "no HTTP at all");
    }
    // If the application declines the upgrade, the connection stays HTTP.
    let mut stream = env.connect(vip).await;
    let request = "GET /stay HTTP/1.1\r\nhost: app.shop\r\nconnection: Upgrade\r\nupgrade: tcp-echo/2\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let received = read_until("no", &mut stream).await;
    assert!(received.starts_with("HTTP/1.1 200"), "{received}");
}

#[tokio::test]
async fn plain_connect_and_connect_udp_are_rejected() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[crate::harness::application("app").await]);
    env.serve("app", Protocol::Http2, vec![]);
    let stream = env.connect(vip).await;
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .unwrap();
    tokio::spawn(connection);
    for protocol in [None, Some(WireProtocol::from_static("connect-udp"))] {
        let uri = match protocol {
            None => "elsewhere.example.com:443",
            Some(_) => "http://app.shop/elsewhere",
        };
        let mut request = Request::builder()
            .method(Method::CONNECT)
            .uri(uri)
            .body(Empty::<Bytes>::new())
            .unwrap();
        if let Some(protocol) = protocol.clone() {
            request.extensions_mut().insert(protocol);
        }
        let response = with_timeout(sender.send_request(request)).await.unwrap();
        assert_eq!(response.status(), 404, "{protocol:?}");
    }
}

#[tokio::test]
async fn a_running_response_ends_when_a_policy_denies_its_request() {
    use crate::policies::{path_prefix, policy};

    const EVENTS: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n5\r\nhello\r\n";
    let mut env = TestEnv::new().await;
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let vip = env.add_service("app", &[listener.local_addr().unwrap()]);
    env.serve("app", Protocol::Http1, vec![]);
    let mut stream = env.connect(vip).await;
    let request = b"GET /events HTTP/1.1\r\nhost: app.shop\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let (mut server, _) = with_timeout(listener.accept()).await.unwrap();
    read_until("\r\n\r\n", &mut server).await;
    server.write_all(EVENTS.as_bytes()).await.unwrap();
    read_until("hello\r\n", &mut stream).await;

    let deny = proto::waypoint::PolicyAction::Deny;
    let policy = policy("deny", deny, &[&[path_prefix("/events")]]);
    env.serve_with_authz("app", Protocol::Http1, vec![], vec![policy]);
    // Without the last chunk, so that the client does not take it for a whole response.
    let ended = with_timeout(stream.read(&mut [0])).await;
    assert!(!matches!(ended, Ok(1..)), "{ended:?}");
}

#[tokio::test]
async fn an_open_websocket_without_a_token_ends_when_one_is_required() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application(UPGRADE_RESPONSE).await]);
    env.serve("app", Protocol::Http1, vec![]);
    let mut stream = env.connect(vip).await;
    stream.write_all(UPGRADE_REQUEST.as_bytes()).await.unwrap();
    read_until("hello", &mut stream).await;

    let settings = l7_rules::settings::Settings::compile(&proto::waypoint::Waypoint {
        token_rules: vec![proto::waypoint::TokenRule {
            required: true,
            ..Default::default()
        }],
        ..Default::default()
    });
    env.state.update_settings(Some(settings.unwrap()));

    let ended = with_timeout(stream.read(&mut [0])).await;
    assert!(!matches!(ended, Ok(1..)), "{ended:?}");
}

#[tokio::test]
async fn an_open_websocket_ends_when_a_policy_denies_its_request() {
    use crate::policies::{path_prefix, policy};

    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application(UPGRADE_RESPONSE).await]);
    let deny = |path: &str| {
        let policy = policy(
            "deny",
            proto::waypoint::PolicyAction::Deny,
            &[&[path_prefix(path)]],
        );
        env.serve_with_authz("app", Protocol::Http1, vec![], vec![policy]);
    };
    deny("/admin");
    let mut stream = env.connect(vip).await;
    stream.write_all(UPGRADE_REQUEST.as_bytes()).await.unwrap();
    read_until("hello", &mut stream).await;
    deny("/other");
    stream.write_all(b"ping").await.unwrap();
    read_until("ping", &mut stream).await;
    deny("/chat");
    let ended = with_timeout(stream.read(&mut [0])).await;
    assert!(!matches!(ended, Ok(1..)), "{ended:?}");
}
