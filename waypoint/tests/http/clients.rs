// SPDX-License-Identifier: Apache-2.0
//! Real-world client and server behavior: unusual framings and targets, disconnects, and many or unread streams.

use std::convert::Infallible;
use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::stream;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http2::SendRequest;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use l7_proxy::body;
use l7_proxy::body::AnyBody;
use l7_proxy::local::HeaderLimits;
use mesh::NamespacedHostname;
use proto::waypoint::Protocol;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use crate::harness::{TestEnv, application, get, host, read_response, tcp_echo, with_timeout};

/// Reads until `end` has arrived.
pub(crate) async fn read_until(stream: &mut (impl AsyncRead + Unpin), end: &str) -> String {
    let mut read = Vec::new();
    while !read.ends_with(end.as_bytes()) {
        let byte = with_timeout(stream.read_u8()).await;
        read.push(byte.unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&read))));
    }
    String::from_utf8(read).unwrap()
}

/// Sends bytes, and reads until the waypoint closes the connection.
async fn exchange(env: &TestEnv, vip: SocketAddr, request: &str) -> String {
    let mut stream = env.connect(vip).await;
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    with_timeout(stream.read_to_string(&mut response))
        .await
        .unwrap();
    response
}

pub(crate) async fn http2_client(env: &TestEnv, vip: SocketAddr) -> SendRequest<AnyBody> {
    let stream = TokioIo::new(env.connect(vip).await);
    let (sender, connection) = hyper::client::conn::http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(64 << 10)
        .initial_connection_window_size(1 << 30)
        .handshake(stream)
        .await
        .unwrap();
    tokio::spawn(connection);
    sender
}

pub(crate) async fn http2_server<F, Fut>(respond: F) -> SocketAddr
where
    F: Fn(Request<Incoming>) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Response<AnyBody>> + Send + 'static,
{
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let service = service_fn(move |request| {
        let responding = respond(request);
        async move { Ok::<_, Infallible>(responding.await) }
    });
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(socket), service.clone()));
        }
    });
    address
}

pub(crate) fn request(path: &str, body: AnyBody) -> Request<AnyBody> {
    let request = Request::post(format!("http://app{path}"));
    request.body(body).unwrap()
}

async fn with_app(mut env: TestEnv, app: SocketAddr, protocol: Protocol) -> (TestEnv, SocketAddr) {
    let vip = env.add_service("app", &[app]);
    env.serve("app", protocol, vec![]);
    (env, vip)
}

async fn with_echo_app() -> (TestEnv, SocketAddr) {
    with_app(
        TestEnv::new().await,
        application("a").await,
        Protocol::Http1,
    )
    .await
}

#[tokio::test]
async fn unusual_requests_reach_the_application() {
    let (env, vip) = with_echo_app().await;
    let close = "host: a\r\nconnection: close\r\n";
    let chunked = "transfer-encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n";
    let post = "POST /?<> HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\n\r\n /?<>";
    for (request, expected) in [
        (
            format!("GET / HTTP/1.1\r\n{close}{chunked}"),
            r#""bytes":3"#,
        ),
        (
            "GET /old HTTP/1.0\r\nhost: a\r\n\r\n".to_owned(),
            r#""uri":"/old""#,
        ),
        (
            format!("{post}GET /?q=\"<\" HTTP/1.1\r\n{close}\r\n"),
            r#""uri":"/?q=%22%3C%22""#,
        ),
    ] {
        let response = exchange(&env, vip, &request).await;
        assert!(response.contains(expected), "{request:?}: {response}");
    }
}

#[tokio::test]
async fn http2_cookies_are_joined() {
    let (env, vip) = with_echo_app().await;
    let mut request = request("/", body::empty());
    for crumb in ["a=1", "b=2"] {
        request
            .headers_mut()
            .append("cookie", crumb.parse().unwrap());
    }
    let response = with_timeout(http2_client(&env, vip).await.send_request(request)).await;
    let echo = read_response(response.unwrap()).await.echoed();
    assert_eq!(echo["headers"]["cookie"], "a=1; b=2");
}

#[tokio::test]
async fn a_local_reply_to_head_has_no_body() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[]);
    env.serve("app", Protocol::Http1, vec![]);
    let request = Request::head("http://app/").body(body::empty()).unwrap();
    let response = with_timeout(http2_client(&env, vip).await.send_request(request)).await;
    let response = read_response(response.unwrap()).await;
    assert_eq!((response.status, &*response.body), (503, ""));
}

#[tokio::test]
async fn header_limits_follow_the_settings() {
    let limits = HeaderLimits {
        bytes: 8 << 10,
        count: 10,
    };
    let env = TestEnv::with_header_limits(limits).await;
    let (env, vip) = with_app(env, application("a").await, Protocol::Http1).await;
    let large = format!("x: {}\r\n", "y".repeat(9000));
    for (headers, status) in [
        ("x: y\r\n".repeat(8), 200),
        ("x: y\r\n".repeat(9), 431),
        (large, 431),
    ] {
        let request = format!("GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n{headers}\r\n");
        let response = exchange(&env, vip, &request).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{response}"
        );
    }
}

#[tokio::test]
async fn a_content_length_beside_chunks_does_not_truncate_the_response() {
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let app = listener.local_addr().unwrap();
    let (env, vip) = with_app(TestEnv::new().await, app, Protocol::Http1).await;
    tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        read_until(&mut socket, "\r\n\r\n").await;
        let response = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\ntransfer-encoding: chunked\r\n\r\n\
                        5\r\nhello\r\n0\r\n\r\n";
        socket.write_all(response.as_bytes()).await.unwrap();
    });
    assert_eq!(env.get(vip, "/").await.body, "hello");
}

#[tokio::test]
async fn a_request_without_a_body_states_its_length_if_its_method_expects_one() {
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let app = listener.local_addr().unwrap();
    let (env, vip) = with_app(TestEnv::new().await, app, Protocol::Http1).await;

    for (method, has_length) in [("POST", true), ("PUT", true), ("GET", false)] {
        let mut client = env.connect(vip).await;
        let request = format!("{method} / HTTP/1.1\r\nhost: a\r\n\r\n");
        client.write_all(request.as_bytes()).await.unwrap();
        let (mut socket, _) = with_timeout(listener.accept()).await.unwrap();
        let head = read_until(&mut socket, "\r\n\r\n").await;
        assert_eq!(head.contains("content-length: 0"), has_length, "{head}");
    }
}

#[tokio::test]
async fn a_204_loses_its_stray_length() {
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let app = listener.local_addr().unwrap();
    let (env, vip) = with_app(TestEnv::new().await, app, Protocol::Http1).await;
    tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        read_until(&mut socket, "\r\n\r\n").await;
        let response = "HTTP/1.1 204 No Content\r\ncontent-length: 5\r\n\r\n";
        socket.write_all(response.as_bytes()).await.unwrap();
    });

    let stream = TokioIo::new(env.connect(vip).await);
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream);
    let (mut client, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let request = Request::get("http://a/").body(Full::<Bytes>::default());
    let response = with_timeout(client.send_request(request.unwrap()))
        .await
        .unwrap();
    assert_eq!(response.status(), 204);
    assert_eq!(response.headers().get("content-length"), None);
}

#[tokio::test]
async fn a_client_that_closes_its_connection_cancels_its_request() {
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let app = listener.local_addr().unwrap();
    let (env, vip) = with_app(TestEnv::new().await, app, Protocol::Http1).await;
    let mut client = env.connect(vip).await;
    client
        .write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
        .await
        .unwrap();
    let (mut socket, _) = with_timeout(listener.accept()).await.unwrap();
    read_until(&mut socket, "\r\n\r\n").await;
    client.shutdown().await.unwrap();
    assert!(with_timeout(socket.read_u8()).await.is_err());
    env.wait_for_metric(&["istio_requests_total", "response_flags=\"DC\""])
        .await;
}

#[tokio::test]
async fn connections_to_a_service_that_has_left_the_waypoint_are_closed() {
    let (env, vip) = with_echo_app().await;
    let mut http1 = env.connect(vip).await;
    let mut http2 = http2_client(&env, vip).await;
    let service = NamespacedHostname::new("shop", host("app"));
    env.state.update_served(vec![], &[service]);
    http1
        .write_all(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n")
        .await
        .unwrap();
    let mut response = String::new();
    with_timeout(http1.read_to_string(&mut response))
        .await
        .unwrap();
    assert!(response.contains("connection: close"), "{response}");
    with_timeout(async {
        while http2
            .send_request(request("/", body::empty()))
            .await
            .is_ok()
        {}
    })
    .await;
}

#[tokio::test]
async fn many_unread_streams_stall_no_other_request() {
    let app = http2_server(|request| async move {
        let chunk = Bytes::from_static(&[0; 16 << 10]);
        let chunks = stream::repeat_with(move || Ok::<_, Infallible>(Frame::data(chunk.clone())));
        Response::new(match request.uri().path() {
            "/flood" => body::streamed(StreamBody::new(chunks)),
            "/watch" => body::streamed(StreamBody::new(stream::pending::<Result<_, Infallible>>())),
            _ => body::streamed(Full::from(vec![b'x'; 8 << 20])),
        })
    });
    let (env, vip) = with_app(TestEnv::new().await, app.await, Protocol::Grpc).await;
    let mut client = http2_client(&env, vip).await;
    let mut open = Vec::new();
    for path in ["/flood"; 8] {
        open.push(
            with_timeout(client.send_request(request(path, body::empty())))
                .await
                .unwrap(),
        );
    }
    // It shares the connection to the endpoint, and lasts until the others have filled their windows.
    let large = with_timeout(client.send_request(request("/", body::empty())))
        .await
        .unwrap();
    assert_eq!(
        with_timeout(large.collect())
            .await
            .unwrap()
            .to_bytes()
            .len(),
        8 << 20
    );
    let watches = (0..300).map(|_| client.send_request(request("/watch", body::empty())));
    for response in with_timeout(futures_util::future::join_all(watches)).await {
        assert_eq!(response.unwrap().status(), 200);
    }
    assert_eq!(env.send(vip, get("/")).await.status, 200);
}

#[tokio::test]
async fn a_tcp_greeting_that_could_be_an_http_method_is_forwarded() {
    let (env, vip) = with_app(TestEnv::new().await, tcp_echo().await, Protocol::Detect).await;
    let mut stream = env.connect(vip).await;
    stream.write_all(b"HZC").await.unwrap();
    assert_eq!(read_until(&mut stream, "C").await, "HZC");
}
