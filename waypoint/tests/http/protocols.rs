// SPDX-License-Identifier: Apache-2.0
//! Protocol handling: HTTP versions, trailers, streamed bodies, and non-HTTP traffic.

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Frame;
use hyper_util::rt::{TokioExecutor, TokioIo};
use proto::waypoint::Protocol;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use crate::harness::{
    CLIENT, TestEnv, WAYPOINT, application, get, http_server, read_response, with_timeout,
};

#[tokio::test]
async fn the_application_gets_the_client_identity_and_no_hop_by_hop_headers() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("one").await]);
    env.serve("app", Protocol::Http1, vec![]);
    let request = Request::builder()
        .uri("/a/../b?c=d")
        .header("host", "app.shop")
        .header(
            "x-forwarded-client-cert",
            "By=me;URI=spiffe://cluster.local/ns/a/sa/forged",
        )
        .header("connection", "x-mine")
        .header("x-mine", "hidden")
        .header("x-forwarded-for", "10.9.9.9")
        .body(Full::default())
        .unwrap();
    let response = env.send(vip, request).await;
    assert_eq!(response.status, 200, "{response:?}");
    assert_eq!(response.header("x-app"), "one");
    assert_eq!(response.header("keep-alive"), "");
    let echo = response.echoed();
    assert_eq!(echo["uri"], "/b?c=d");
    let headers = &echo["headers"];
    assert_eq!(headers["host"], "app.shop");
    assert_eq!(
        headers["x-forwarded-client-cert"],
        format!("By={WAYPOINT};URI={CLIENT}")
    );
    assert_eq!(headers["x-forwarded-for"], "10.9.9.9, 127.0.0.1");
    assert_eq!(headers["x-request-id"].as_str().unwrap().len(), 36);
    assert!(headers.get("x-mine").is_none(), "{headers}");
    let source = format!("source_principal=\"{CLIENT}\"");
    env.wait_for_metric(&[
        "istio_requests_total",
        "reporter=\"waypoint\"",
        &source,
        "destination_service=\"app.shop.svc.cluster.local\"",
        "response_code=\"200\"",
        "} 1",
    ])
    .await;
}

#[tokio::test]
async fn downstream_and_upstream_connections_are_reused() {
    let mut env = TestEnv::new().await;
    let connections = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let counter = std::sync::Arc::clone(&connections);
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            counter.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
            tokio::spawn(async move {
                let mut head = [0; 4096];
                while matches!(socket.read(&mut head).await, Ok(1..)) {
                    let response = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi";
                    socket.write_all(response).await.unwrap();
                }
            });
        }
    });
    let vip = env.add_service("app", &[address]);
    env.serve("app", Protocol::Http1, vec![]);
    let stream = env.connect(vip).await;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(connection);
    for _ in 0..20 {
        let response =
            read_response(with_timeout(sender.send_request(get("/"))).await.unwrap()).await;
        assert_eq!((response.status, response.body.as_str()), (200, "hi"));
    }
    assert_eq!(connections.load(std::sync::atomic::Ordering::SeqCst), 1);
}

/// On a port that declares h2c.
#[tokio::test]
async fn http2_with_prior_knowledge_forwards_grpc_trailers() {
    let mut env = TestEnv::new().await;
    // An HTTP/2 server, because gRPC needs trailers.
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (socket, _) = listener.accept().await.unwrap();
        let service =
            hyper::service::service_fn(|request: Request<hyper::body::Incoming>| async move {
                assert_eq!(request.headers()["te"], "trailers");
                // Responding early could end the request before its message has been forwarded.
                let message = request.into_body().collect().await.unwrap().to_bytes();
                assert_eq!(message, "\0\0\0\0\x07message");
                let mut trailers = http::HeaderMap::new();
                trailers.insert("grpc-status", "0".parse().unwrap());
                let frames = [
                    // Two messages, split inside the length prefix of the second.
                    Ok::<_, std::convert::Infallible>(Frame::data(Bytes::from_static(
                        b"\0\0\0\0\x01m\0\0",
                    ))),
                    Ok(Frame::data(Bytes::from_static(b"\0\0\x01n"))),
                    Ok(Frame::trailers(trailers)),
                ];
                let body = StreamBody::new(futures_util::stream::iter(frames));
                let mut response = Response::new(body);
                let content_type = "application/grpc".parse().unwrap();
                response.headers_mut().insert("content-type", content_type);
                Ok::<_, std::convert::Infallible>(response)
            });
        let _ = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
            .serve_connection(TokioIo::new(socket), service)
            .await;
    });
    let vip = env.add_service("app", &[address]);
    env.serve("app", Protocol::Grpc, vec![]);
    let stream = env.connect(vip).await;
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .unwrap();
    tokio::spawn(connection);
    let request = Request::builder()
        .method("POST")
        .uri("http://app.shop/pkg.Service/Method")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Full::<Bytes>::from("\0\0\0\0\x07message"))
        .unwrap();
    let response = read_response(with_timeout(sender.send_request(request)).await.unwrap()).await;
    let messages = "\0\0\0\0\x01m\0\0\0\0\x01n";
    assert_eq!((response.status, response.body.as_str()), (200, messages));
    assert_eq!(response.trailers.unwrap()["grpc-status"], "0");
    env.wait_for_metric(&[
        "istio_requests_total",
        "request_protocol=\"grpc\"",
        "grpc_response_status=\"0\"",
    ])
    .await;
    for (family, count) in [
        ("istio_request_messages_total{", "} 1"),
        ("istio_response_messages_total{", "} 2"),
    ] {
        env.wait_for_metric(&[family, "grpc_response_status=\"0\"", count])
            .await;
    }
}

#[tokio::test]
async fn a_request_body_is_streamed() {
    let mut env = TestEnv::new().await;
    let (progress_tx, mut progress_rx) = tokio::sync::mpsc::unbounded_channel();
    let application = http_server(move |request: Request<hyper::body::Incoming>| {
        let progress = progress_tx.clone();
        async move {
            let mut body = request.into_body();
            let mut bytes = 0;
            while let Some(Ok(frame)) = body.frame().await {
                bytes += frame.data_ref().map_or(0, Bytes::len);
                let _ = progress.send(bytes);
            }
            Response::new(Full::from(bytes.to_string()))
        }
    })
    .await;
    let vip = env.add_service("app", &[application]);
    env.serve("app", Protocol::Http1, vec![]);
    let mut stream = env.connect(vip).await;
    let head = "POST / HTTP/1.1\r\nhost: app.shop\r\ncontent-length: 10\r\n\r\nfirst";
    stream.write_all(head.as_bytes()).await.unwrap();
    assert_eq!(with_timeout(progress_rx.recv()).await, Some(5));
    stream.write_all(b"later").await.unwrap();
    let mut response = vec![0; 4096];
    let count = with_timeout(stream.read(&mut response)).await.unwrap();
    let response = String::from_utf8_lossy(&response[..count]);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[tokio::test]
async fn expect_100_continue_gets_the_applications_interim_response() {
    let mut env = TestEnv::new().await;
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        let mut head = [0; 4096];
        let count = socket.read(&mut head).await.unwrap();
        let head = String::from_utf8_lossy(&head[..count]).to_lowercase();
        assert!(head.contains("expect: 100-continue"), "{head}");
        assert!(!head.contains("body"), "{head}");
        socket
            .write_all(b"HTTP/1.1 100 Continue\r\n\r\n")
            .await
            .unwrap();
        let mut body = [0; 4];
        socket.read_exact(&mut body).await.unwrap();
        let response = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
        socket.write_all(response.as_bytes()).await.unwrap();
    });
    let vip = env.add_service("app", &[address]);
    env.serve("app", Protocol::Http1, vec![]);
    let mut stream = env.connect(vip).await;
    let head =
        "POST / HTTP/1.1\r\nhost: app.shop\r\nexpect: 100-continue\r\ncontent-length: 4\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut received = Vec::new();
    while !received.ends_with(b"\r\n\r\n") {
        assert_ne!(
            with_timeout(stream.read_buf(&mut received)).await.unwrap(),
            0
        );
    }
    assert!(received.starts_with(b"HTTP/1.1 100"));
    stream.write_all(b"body").await.unwrap();
    received.clear();
    while !received.ends_with(b"\r\n\r\n") {
        assert_ne!(
            with_timeout(stream.read_buf(&mut received)).await.unwrap(),
            0
        );
    }
    assert!(received.starts_with(b"HTTP/1.1 200"));
}

#[tokio::test]
async fn protocol_detection_handles_server_first_and_client_first_protocols() {
    let mut env = TestEnv::new().await;
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            tokio::spawn(async move {
                socket.write_all(b"220 ready\r\n").await.unwrap();
                let (mut read, mut write) = socket.split();
                let _ = tokio::io::copy(&mut read, &mut write).await;
            });
        }
    });
    let vip = env.add_service("mail", &[address]);
    env.serve("mail", Protocol::Detect, vec![]);
    let mut stream = env.connect(vip).await;
    let mut greeting = [0; 11];
    with_timeout(stream.read_exact(&mut greeting))
        .await
        .unwrap();
    assert_eq!(&greeting, b"220 ready\r\n");
    stream.write_all(b"EHLO me\r\n").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut rest = String::new();
    with_timeout(stream.read_to_string(&mut rest))
        .await
        .unwrap();
    assert_eq!(rest, "EHLO me\r\n");

    // Protocol detection also recognizes HTTP.
    let vip = env.add_service("web", &[application("web").await]);
    env.serve("web", Protocol::Detect, vec![]);
    for _ in 0..3 {
        assert_eq!(env.get(vip, "/").await.echoed()["app"], "web");
    }
}

#[tokio::test]
async fn ambiguous_or_oversized_requests_are_rejected() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("one").await]);
    env.serve("app", Protocol::Http1, vec![]);
    for (request, expected) in [
        ("GET / HTTP/1.1\r\n\r\n", "HTTP/1.1 400"),
        (
            "GET / HTTP/1.1\r\nhost: a\r\nhost: b\r\n\r\n",
            "HTTP/1.1 400",
        ),
        ("GET / HTTP/1.0\r\n\r\n", "HTTP/1.0 400"),
        (
            "CONNECT a:80 HTTP/1.1\r\nhost: a:80\r\n\r\n",
            "HTTP/1.1 404",
        ),
        ("GET /%00 HTTP/1.1\r\nhost: a\r\n\r\n", "HTTP/1.1 400"),
    ] {
        let mut stream = env.connect(vip).await;
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = vec![0; 4096];
        let count = with_timeout(stream.read(&mut response)).await.unwrap();
        let response = String::from_utf8_lossy(&response[..count]);
        assert!(response.starts_with(expected), "{request:?}: {response}");
    }
    let oversized = format!(
        "GET / HTTP/1.1\r\nhost: a\r\nx: {}\r\n\r\n",
        "y".repeat(70_000)
    );
    let mut stream = env.connect(vip).await;
    // The response may arrive before the write completes.
    let _ = stream.write_all(oversized.as_bytes()).await;
    let mut response = vec![0; 4096];
    let count = with_timeout(stream.read(&mut response)).await.unwrap();
    let response = String::from_utf8_lossy(&response[..count]);
    assert!(response.starts_with("HTTP/1.1 431"), "{response}");
    env.wait_for_metric(&["culvert_connections_refused_total", "flag=\"DPE\""])
        .await;
}
