// SPDX-License-Identifier: Apache-2.0
//! What a gateway makes of its backends: their protocol, their errors, and unusual responses.

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use hyper_util::rt::{TokioExecutor, TokioIo};
use proto::waypoint::Protocol;

use super::fixture::{PORT, TestGateway, backend_with, request};
use crate::harness::{TestResponse, application, http_server, read_response, with_timeout};
use crate::rules::{backend_ref, rule};

async fn get_by_http2(gw: &TestGateway) -> TestResponse {
    let stream = TokioIo::new(gw.connect(PORT).await);
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), stream)
            .await
            .unwrap();
    tokio::spawn(connection);
    let request = Request::get("http://a.test/").body(Full::<Bytes>::default());
    read_response(
        with_timeout(sender.send_request(request.unwrap()))
            .await
            .unwrap(),
    )
    .await
}

#[tokio::test]
async fn a_browser_reaches_an_http1_server_on_a_tcp_port() {
    let mut gw = TestGateway::new().await;
    gw.env.add_service("app", &[application("app").await]);
    gw.serve_rule(rule(vec![backend_with("app", Protocol::Tcp)]))
        .await;

    assert_eq!(get_by_http2(&gw).await.echoed()["version"], "HTTP/1.1");
}

#[tokio::test]
async fn obsolete_header_forms_of_a_response_are_normalized() {
    let mut gw = TestGateway::new().await;
    let raw = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\ncontent-length: 2, 2\r\nx-policy: a;\r\n  b\r\n\r\nok";
    gw.env.add_service("app", &[raw_server(raw).await]);
    gw.serve_rule(rule(vec![backend_ref("app", 1)])).await;

    let response = get_by_http2(&gw).await;

    assert_eq!(response.header("x-policy"), "a; b");
    assert_eq!(
        Vec::from_iter(response.headers.get_all("content-length")),
        ["2"]
    );
}

/// Answers one request with these bytes.
async fn raw_server(response: &'static str) -> std::net::SocketAddr {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let listener = tokio::net::TcpListener::bind("127.0.0.2:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        socket.read_u8().await.unwrap();
        socket.write_all(response.as_bytes()).await.unwrap();
        socket.read_to_end(&mut Vec::new()).await
    });
    address
}

#[tokio::test]
async fn a_failing_page_ejects_no_endpoint() {
    let mut gw = TestGateway::new().await;
    let failing = |_| async {
        Response::builder()
            .status(503)
            .body(Full::default())
            .unwrap()
    };
    gw.env.add_service(
        "app",
        &[http_server(failing).await, http_server(failing).await],
    );
    let mut client = gw.serve_rule(rule(vec![backend_ref("app", 1)])).await;

    for _ in 0..12 {
        assert_eq!(client.ask("a").await, "503");
    }

    assert!(gw.env.waypoint().endpoints.ejected().is_empty());
}

#[tokio::test]
async fn a_visitor_reads_only_the_status_of_an_error() {
    let mut gw = TestGateway::new().await;
    let mut client = gw.serve_rule(rule(vec![backend_ref("unknown", 1)])).await;

    let response = client.send(request("a", "/", &[])).await.unwrap();

    assert_eq!(response.body, "Internal Server Error\n");
}
