// SPDX-License-Identifier: Apache-2.0
//! gRPC-Web calls through a listener that translates them.

use std::convert::Infallible;
use std::net::SocketAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use proto::waypoint as wire;
use proto::waypoint::listener::Kind;
use tokio::net::TcpListener;

use super::fixture::{PORT, TestGateway, backend_with, http_route, listener};
use crate::harness::with_timeout;

const MESSAGE: &[u8] = b"\0\0\0\0\x05hello";
const TRAILERS: &[u8] = b"\x80\0\0\0\x0fgrpc-status:0\r\n";

async fn grpc_echo() -> SocketAddr {
    let service = hyper::service::service_fn(|request: Request<Incoming>| async move {
        assert_eq!(request.headers()["content-type"], "application/grpc");
        assert_eq!(request.headers()["te"], "trailers");
        let messages = request.into_body().collect().await?.to_bytes();
        let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
        let body = Full::new(messages).with_trailers(async { Some(Ok::<_, Infallible>(trailers)) });
        hyper::Result::Ok(
            Response::builder()
                .header("content-type", "application/grpc")
                .body(body)
                .unwrap(),
        )
    });

    let listener = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (socket, _) = listener.accept().await.unwrap();
        let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        server.serve_connection(TokioIo::new(socket), service).await
    });
    address
}

async fn call(content_type: &str, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut gw = TestGateway::new().await;
    gw.env.add_service("app", &[grpc_echo().await]);
    gw.route(
        "app",
        &["a"],
        &[],
        http_route("app", backend_with("app", wire::Protocol::Grpc)),
    );
    gw.listen(vec![wire::Listener {
        grpc_web: true,
        ..listener("a", Kind::Http, PORT, "")
    }])
    .await;

    let stream = TokioIo::new(gw.connect(PORT).await);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let request = Request::post("/Echo/Say")
        .header("host", "a")
        .header("content-type", content_type)
        .header("accept", content_type);
    let response = sender.send_request(request.body(Full::new(body.into())).unwrap());
    let (head, body) = with_timeout(response).await.unwrap().into_parts();
    Response::from_parts(head, with_timeout(body.collect()).await.unwrap().to_bytes())
}

#[tokio::test]
async fn the_trailers_become_the_last_message() {
    let response = call("application/grpc-web", MESSAGE).await;

    assert_eq!(
        response.headers()["content-type"],
        "application/grpc-web+proto"
    );
    assert_eq!(*response.body(), [MESSAGE, TRAILERS].concat());
}

#[tokio::test]
async fn text_may_have_padding_after_each_message() {
    let response = call(
        "application/grpc-web-text",
        STANDARD.encode(MESSAGE).repeat(2),
    )
    .await;

    let decoded = response
        .body()
        .chunks(4)
        .flat_map(|group| STANDARD.decode(group).unwrap());
    assert_eq!(
        Vec::from_iter(decoded),
        [MESSAGE, MESSAGE, TRAILERS].concat()
    );
}

#[tokio::test]
async fn invalid_text_gets_a_grpc_error() {
    for text in ["????", "AAAAA"] {
        let response = call("application/grpc-web-text", text).await;
        assert_eq!(response.headers()["grpc-message"], "Bad Request");
    }
}
