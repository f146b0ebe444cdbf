// SPDX-License-Identifier: Apache-2.0
//! The limits on clients: connections, handshakes, timeouts and header size.

use std::time::Duration;

use proto::waypoint::listener::Kind;
use tokio::io::AsyncWriteExt as _;

use super::fixture::{
    HttpClient, OTHER_PORT, PORT, TestGateway, handshake, http_route, https, listener,
    read_until_closed, request, tcp_route, until,
};
use super::pki::Ca;
use crate::harness::{MAX_CONNECTIONS, http_server, tcp_echo, with_timeout};
use crate::rules::backend_ref;
use crate::tls::client_hello;

const SHORT: Duration = Duration::from_millis(50);

#[tokio::test]
async fn at_the_connection_limit_the_client_with_the_most_loses_its_oldest() {
    let mut gw = TestGateway::with(3, |_| {}).await;
    gw.application("app", &["a"]).await;
    gw.listen(vec![listener("a", Kind::Http, PORT, "")]).await;
    let mut clients = Vec::new();
    for source in [5, 6, 6, 7] {
        let mut client = HttpClient::new(gw.connect_from(source, PORT).await).await;
        assert_eq!(client.ask("x").await, "app");
        clients.push(client);
    }
    clients.remove(1).closed().await;
    gw.refused("connection_limit", "limit of 3 connections")
        .await;
    for client in &mut clients {
        assert_eq!(client.ask("x").await, "app");
    }
    drop(clients);
    until(|| gw.dump()["connections"] == 0).await;
}

#[tokio::test]
async fn stalled_handshakes_do_not_lock_out_another_client() {
    let mut gw = TestGateway::with(MAX_CONNECTIONS, |config| config.handshakes = 2).await;
    let ca = Ca::new("ca");
    gw.secret("shop/a", &ca.issue(&["a.test"]));
    gw.listen(vec![https("a", "", &["shop/a"])]).await;
    let mut stalled = Vec::new();
    for count in 1..=2 {
        stalled.push(gw.connect_from(6, PORT).await);
        until(|| gw.dump()["handshakes"] == count).await;
    }
    handshake(gw.connect_from(5, PORT).await, &ca.client(None), "a.test")
        .await
        .unwrap();
    assert_eq!(read_until_closed(stalled.remove(0)).await, "");
    gw.refused("handshake_limit", "limit of 2 concurrent handshakes")
        .await;
}

#[tokio::test]
async fn a_handshake_times_out_at_any_stage() {
    let mut gw =
        TestGateway::with(MAX_CONNECTIONS, |config| config.handshake_timeout = SHORT).await;
    gw.secret("shop/a", &Ca::new("ca").issue(&["a.test"]));
    gw.listen(vec![https("a", "", &["shop/a"])]).await;
    let hello = client_hello("a.test");
    for sent in [0, 20, hello.len()] {
        let mut stream = gw.connect(PORT).await;
        stream.write_all(&hello[..sent]).await.unwrap();
        read_until_closed(stream).await;
    }
    gw.env
        .wait_for_metric(&["reason=\"handshake_timeout\"} 3"])
        .await;
    gw.refused("handshake_timeout", "within 50ms").await;
}

#[tokio::test]
async fn a_silent_client_and_unfinished_headers_time_out() {
    let mut gw =
        TestGateway::with(MAX_CONNECTIONS, |config| config.http.header_timeout = SHORT).await;
    gw.application("app", &["a"]).await;
    gw.listen(vec![listener("a", Kind::Http, PORT, "")]).await;
    for sent in ["", "GET / HTTP/1.1\r\nhost: x\r\n", "PRI * HT"] {
        let mut stream = gw.connect(PORT).await;
        stream.write_all(sent.as_bytes()).await.unwrap();
        assert!(
            !read_until_closed(stream).await.contains("200 OK"),
            "{sent:?}"
        );
    }
}

#[tokio::test]
async fn oversized_headers_are_refused_and_an_idle_connection_is_closed() {
    let mut gw =
        TestGateway::with(MAX_CONNECTIONS, |config| config.http.idle_timeout = SHORT).await;
    gw.application("app", &["a"]).await;
    gw.listen(vec![listener("a", Kind::Http, PORT, "")]).await;
    let mut stream = gw.connect(PORT).await;
    stream
        .write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
        .await
        .unwrap();
    assert!(read_until_closed(stream).await.starts_with("HTTP/1.1 200"));

    let mut gw = TestGateway::new().await;
    gw.listen(vec![listener("a", Kind::Http, PORT, "")]).await;
    let large = request("x", "/", &[("x-large", &"x".repeat(61 << 10))]);
    let response = HttpClient::new(gw.connect(PORT).await)
        .await
        .send(large)
        .await;
    assert_eq!(response.unwrap().status, 431);
}

#[tokio::test]
async fn an_idle_http2_connection_is_closed() {
    let mut gw =
        TestGateway::with(MAX_CONNECTIONS, |config| config.http.idle_timeout = SHORT).await;
    gw.listen(vec![listener("a", Kind::Http, PORT, "")]).await;
    let (_sender, connection) = h2::client::handshake(gw.connect(PORT).await).await.unwrap();
    let _closed = with_timeout(connection).await;
    until(|| gw.dump()["connections"] == 0).await;
}

#[tokio::test]
async fn an_http2_client_that_keeps_resetting_its_streams_is_disconnected() {
    let mut gw = TestGateway::with(MAX_CONNECTIONS, |config| config.http.max_resets = 5).await;
    gw.env
        .add_service("silent", &[http_server(|_| std::future::pending()).await]);
    gw.route(
        "silent",
        &["a"],
        &[],
        http_route("silent", backend_ref("silent", 1)),
    );
    gw.listen(vec![listener("a", Kind::Http, PORT, "")]).await;
    let (mut sender, mut connection) = h2::client::handshake(gw.connect(PORT).await).await.unwrap();
    let mut ping = connection.ping_pong().unwrap();
    let closed = tokio::spawn(connection);
    let resetting = async {
        let get = || http::Request::get("http://x/").body(()).unwrap();
        while let Ok((_response, mut stream)) = sender.send_request(get(), true) {
            // The gateway has read the request once it answers the ping.
            let _pong = ping.ping(h2::Ping::opaque()).await;
            stream.send_reset(h2::Reason::CANCEL);
            tokio::task::yield_now().await;
        }
    };
    with_timeout(async {
        tokio::select! {
            () = resetting => {}
            _ = closed => {}
        }
    })
    .await;
    gw.env
        .wait_for_metric(&["culvert_connections_refused_total", "DPE"])
        .await;
    let failures = gw.env.failures();
    assert!(
        failures
            .iter()
            .any(|failure| failure.reason.contains("reset")),
        "{failures:?}"
    );
}

#[tokio::test]
async fn a_connection_that_moves_no_bytes_is_closed() {
    let mut gw = TestGateway::with(MAX_CONNECTIONS, |config| {
        config.inactivity_timeout = 4 * SHORT
    })
    .await;
    gw.application("app", &["a"]).await;
    gw.env.add_service("echo", &[tcp_echo().await]);
    gw.route("echo", &["tcp"], &[], tcp_route("echo"));
    gw.listen(vec![
        listener("a", Kind::Http, PORT, ""),
        listener("tcp", Kind::Tcp, OTHER_PORT, ""),
    ])
    .await;
    read_until_closed(gw.connect(OTHER_PORT).await).await;

    let mut stalled_body = gw.connect(PORT).await;
    let head = b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\nx";
    stalled_body.write_all(head).await.unwrap();
    assert_eq!(read_until_closed(stalled_body).await, "");

    let mut not_reading = gw.connect(OTHER_PORT).await;
    let chunk = vec![0; 64 << 10];
    with_timeout(async { while not_reading.write_all(&chunk).await.is_ok() {} }).await;

    gw.env
        .wait_for_metric(&["reason=\"inactivity_timeout\"} 3"])
        .await;
    gw.refused(
        "inactivity_timeout",
        "no byte was sent or received for 200ms",
    )
    .await;
}

#[tokio::test]
async fn client_sockets_have_tcp_keepalive() {
    const KEEPALIVE_TIMER: &str = "02:";
    let mut gw = TestGateway::new().await;
    gw.listen(vec![listener("a", Kind::Http, PORT, "")]).await;
    let stream = gw.connect(PORT).await;
    let ports = [PORT, stream.local_addr().unwrap().port()].map(|port| format!(":{port:04X}"));
    until(|| {
        let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
        sockets.lines().any(|line| {
            let fields: Vec<_> = line.split_whitespace().collect();
            fields[1].ends_with(&ports[0])
                && fields[2].ends_with(&ports[1])
                && fields[5].starts_with(KEEPALIVE_TIMER)
        })
    })
    .await;
}

#[tokio::test]
async fn at_the_connection_limit_a_tcp_listener_refuses_the_client_with_the_most() {
    let mut gw = TestGateway::with(2, |_| {}).await;
    gw.application("app", &[]).await;
    gw.route("tcp", &["tcp"], &[], tcp_route("app"));
    gw.listen(vec![listener("tcp", Kind::Tcp, PORT, "")]).await;

    let mut clients = Vec::new();
    for (source, is_served) in [(5, true), (5, true), (5, false), (6, true)] {
        let mut client = HttpClient::new(gw.connect_from(source, PORT).await).await;
        assert_eq!(client.send(request("x", "/", &[])).await.is_ok(), is_served);
        clients.push(client);
    }
}

#[tokio::test]
async fn a_tcp_listener_refuses_the_other_replicas() {
    let mut gw = TestGateway::new().await;
    gw.application("app", &[]).await;
    gw.route("tcp", &["tcp"], &[], tcp_route("app"));
    gw.listen(vec![listener("tcp", Kind::Tcp, PORT, "")]).await;
    let identity = gw.env.waypoint().local.identity.clone();
    let mut replica = mesh::Workload::new("c//Pod/shop/wp-2", "shop", identity);
    replica.addresses = [[127, 0, 0, 250].into()].into();
    gw.env
        .state
        .update_mesh(|mesh| mesh.upsert_workload(replica));

    for (source, is_served) in [(5, true), (250, false)] {
        let mut client = HttpClient::new(gw.connect_from(source, PORT).await).await;
        assert_eq!(client.send(request("x", "/", &[])).await.is_ok(), is_served);
    }
}
