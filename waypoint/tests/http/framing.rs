// SPDX-License-Identifier: Apache-2.0
//! HTTP/1 message framing: ambiguous framing is rejected, and trailers are forwarded.

use hbone::Stream;
use proto::waypoint::Protocol;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use crate::harness::{TestEnv, application, with_timeout};

/// Reads until the stream ends.
async fn read_all(stream: &mut Stream) -> String {
    let mut received = Vec::new();
    // A reset also ends the stream.
    let _ = with_timeout(stream.read_to_end(&mut received)).await;
    String::from_utf8(received).unwrap()
}

#[tokio::test]
async fn ambiguous_framing_is_rejected_at_any_position_in_a_pipeline() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("one").await]);
    env.serve("app", Protocol::Http1, vec![]);
    let good = "GET /good HTTP/1.1\r\nhost: a\r\n\r\n";
    let chunked = "POST /chunked HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n\
                   5\r\nhello\r\n0\r\n\r\n";
    for bad in [
        "content-length: 5\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
        "transfer-encoding: chunked\r\ncontent-length: 5\r\n\r\n0\r\n\r\n",
        "content-length: 5\r\ncontent-length: 5\r\n\r\nhello",
        "x: a\r\n folded\r\n\r\n",
        "x: a\n\r\n",
        "x: a\rb\r\n\r\n",
        "x: a\0b\r\n\r\n",
    ] {
        let bad = format!("POST /bad HTTP/1.1\r\nhost: a\r\n{bad}");
        for before in ["", good, chunked] {
            let mut stream = env.connect(vip).await;
            let pipeline = format!("{before}{bad}{good}");
            stream.write_all(pipeline.as_bytes()).await.unwrap();
            let received = read_all(&mut stream).await;
            let responses: Vec<_> = received.match_indices("HTTP/1.1 ").collect();
            let statuses: Vec<_> = responses
                .iter()
                .map(|(offset, _)| &received[offset + 9..offset + 12])
                .collect();
            let expected: &[&str] = match before {
                "" => &["400"],
                _ => &["200", "400"],
            };
            assert_eq!(statuses, expected, "{pipeline:?}: {received}");
        }
    }
    env.wait_for_metric(&[
        "istio_requests_total",
        "response_code=\"400\"",
        "response_flags=\"DPE\"",
    ])
    .await;
}

#[tokio::test]
async fn announced_trailers_are_forwarded_in_both_directions() {
    let mut env = TestEnv::new().await;
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let (request_tx, request_rx) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n0\r\nx-sum: 7\r\n\r\n") {
            assert_ne!(
                socket.read_buf(&mut request).await.unwrap(),
                0,
                "{}",
                String::from_utf8_lossy(&request)
            );
        }
        let response = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\ntrailer: x-took\r\n\r\n\
                      2\r\nhi\r\n0\r\nx-took: 9\r\n\r\n";
        socket.write_all(response.as_bytes()).await.unwrap();
        let _ = request_tx.send(String::from_utf8(request).unwrap());
    });
    let vip = env.add_service("app", &[address]);
    env.serve("app", Protocol::Http1, vec![]);
    let mut stream = env.connect(vip).await;
    let request = "POST / HTTP/1.1\r\nhost: a\r\nte: trailers\r\nconnection: te\r\ntrailer: x-sum\r\n\
                   transfer-encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\nx-sum: 7\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let forwarded = with_timeout(request_rx).await.unwrap().to_lowercase();
    assert!(forwarded.contains("trailer: x-sum"), "{forwarded}");
    let mut received = Vec::new();
    while !received.ends_with(b"\r\n0\r\nx-took: 9\r\n\r\n") {
        assert_ne!(
            with_timeout(stream.read_buf(&mut received)).await.unwrap(),
            0
        );
    }
}

#[tokio::test]
async fn a_truncated_request_body_is_a_client_error_not_an_endpoint_error() {
    let mut env = TestEnv::new().await;
    // The endpoint waits for the rest of the body.
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let vip = env.add_service("app", &[listener.local_addr().unwrap()]);
    env.serve("app", Protocol::Http1, vec![]);
    let post = async |rest: &str| {
        let mut stream = env.connect(vip).await;
        let request = format!("POST / HTTP/1.1\r\nhost: a\r\n{rest}");
        stream.write_all(request.as_bytes()).await.unwrap();
        (stream, with_timeout(listener.accept()).await.unwrap())
    };
    let short = "content-length: 9\r\n\r\nabc";
    for rest in ["transfer-encoding: chunked\r\n\r\nzz\r\n", short] {
        let (mut stream, _endpoint) = post(rest).await;
        stream.shutdown().await.unwrap();
        let received = read_all(&mut stream).await;
        assert!(received.starts_with("HTTP/1.1 400"), "{rest:?}: {received}");
    }
    let (mut stream, _endpoint) = post(short).await;
    stream.reset();
    env.wait_for_metric(&["istio_requests_total", "response_flags=\"DC\""])
        .await;
}
