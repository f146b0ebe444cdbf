// SPDX-License-Identifier: Apache-2.0
//! Uploads of small HTTP/2 frames to a backend that does not read.

use bytes::Bytes;
use http::Response;
use proto::waypoint::Protocol;
use proto::waypoint::listener::Kind;

use super::fixture::{PORT, TestGateway, backend_with, http_route, listener};
use crate::harness::with_timeout;
use crate::small_frames::{WINDOW, client, fill, post, read_all, server};

#[tokio::test]
async fn small_messages_wait_within_their_window() {
    let (address, mut calls) = server().await;
    let mut gateway = TestGateway::new().await;
    gateway.env.add_service("app", &[address]);
    gateway.route(
        "app",
        &["a"],
        &[],
        http_route("app", backend_with("app", Protocol::Grpc)),
    );
    gateway
        .listen(vec![listener("a", Kind::Http, PORT, "")])
        .await;
    let socket = gateway.connect(PORT).await;
    socket.set_nodelay(true).unwrap();
    let (mut client, mut ping) = client(socket).await;

    // Together they exceed the connection's window, which each cancelled upload must give back.
    for _ in 0..5 {
        let (_response, mut upload) = client.send_request(post(), false).unwrap();
        let _call = with_timeout(calls.recv()).await.unwrap();
        let sent = fill(&mut upload, &mut ping, &[0; 200], 2 * WINDOW).await;
        assert!(sent > WINDOW / 2, "{sent}");
        upload.send_reset(h2::Reason::CANCEL);
    }

    let (response, mut upload) = client.send_request(post(), false).unwrap();
    let mut call = with_timeout(calls.recv()).await.unwrap();
    let sent = fill(&mut upload, &mut ping, &[0; 20], 2 * WINDOW).await;
    upload.send_data(Bytes::new(), true).unwrap();

    assert!((WINDOW / 2..WINDOW * 5 / 4).contains(&sent), "{sent}");
    assert_eq!(read_all(call.body).await, sent);
    call.reply.send_response(Response::new(()), true).unwrap();
    assert_eq!(with_timeout(response).await.unwrap().status(), 200);
}
