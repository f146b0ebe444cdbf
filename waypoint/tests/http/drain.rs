// SPDX-License-Identifier: Apache-2.0
//! Graceful drain: in-flight traffic completes, and a client that is about to send a request still gets a response.

use std::time::Duration;

use proto::waypoint::Protocol;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::harness::{TestEnv, application, with_timeout};

const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: app.shop\r\n\r\n";

/// Reads to EOF and returns the text in lower case.
async fn read_to_eof(stream: &mut hbone::Stream) -> String {
    let mut received = Vec::new();
    with_timeout(stream.read_to_end(&mut received))
        .await
        .unwrap();
    String::from_utf8(received).unwrap().to_lowercase()
}

#[tokio::test]
async fn an_open_connection_gets_one_last_response_during_a_drain() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("app").await]);
    env.serve("app", Protocol::Http1, vec![]);
    let (mut used, mut fresh) = (env.connect(vip).await, env.connect(vip).await);
    used.write_all(REQUEST).await.unwrap();
    let mut received = Vec::new();
    while !String::from_utf8_lossy(&received).contains("\r\n\r\n") {
        assert_ne!(with_timeout(used.read_buf(&mut received)).await.unwrap(), 0);
    }
    let response = String::from_utf8_lossy(&received).to_lowercase();
    assert!(!response.contains("connection: close"), "{response}");
    env.drain();
    for stream in [&mut used, &mut fresh] {
        stream.write_all(REQUEST).await.unwrap();
        let response = read_to_eof(stream).await;
        assert!(response.contains("http/1.1 200"), "{response}");
        assert!(response.contains("connection: close"), "{response}");
    }
}

#[tokio::test]
async fn a_drain_closes_idle_connections_and_keeps_upgraded_ones() {
    let mut env = TestEnv::with_drain_idle_timeout(Duration::from_millis(50)).await;
    let vip = env.add_service("app", &[application("app").await]);
    env.serve("app", Protocol::Http1, vec![]);
    let listener = tokio::net::TcpListener::bind(("127.0.0.2", 0))
        .await
        .unwrap();
    let chat = env.add_service("chat", &[listener.local_addr().unwrap()]);
    env.serve("chat", Protocol::Http1, vec![]);
    tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        let mut head = [0; 4096];
        assert_ne!(socket.read(&mut head).await.unwrap(), 0);
        let response = b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
        socket.write_all(response).await.unwrap();
        let (mut read, mut write) = socket.split();
        let _ = tokio::io::copy(&mut read, &mut write).await;
    });
    let mut websocket = env.connect(chat).await;
    let head =
        b"GET / HTTP/1.1\r\nhost: chat.shop\r\nconnection: Upgrade\r\nupgrade: websocket\r\n\r\n";
    websocket.write_all(head).await.unwrap();
    let mut received = Vec::new();
    while !received.ends_with(b"\r\n\r\n") {
        assert_ne!(
            with_timeout(websocket.read_buf(&mut received))
                .await
                .unwrap(),
            0
        );
    }
    let mut idle = env.connect(vip).await;
    env.drain();
    assert_eq!(read_to_eof(&mut idle).await, "");
    websocket.write_all(b"still here").await.unwrap();
    let mut echo = [0; 10];
    with_timeout(websocket.read_exact(&mut echo)).await.unwrap();
    assert_eq!(&echo, b"still here");
}
