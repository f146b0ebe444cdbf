// SPDX-License-Identifier: Apache-2.0
//! Stream isolation: one application's floods, stalls and aborts must not affect other streams in a shared tunnel.

use std::sync::Arc;

use super::common::backpressure::buffered;
use super::common::{Mesh, ServerSide, config, echo, id, listen, raw, soon, until};
use bytes::Bytes;
use hbone::{Config, Meter};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const FRAMES: usize = 60_000;

/// A raw h2 client with the window sizes of a mesh peer.
fn client() -> h2::client::Builder {
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(4 << 20)
        .initial_connection_window_size(16 << 20);
    builder
}

async fn open_stream(
    send: &mut h2::client::SendRequest<Bytes>,
    target: &str,
) -> (h2::SendStream<Bytes>, h2::RecvStream) {
    let (response, stream) = send.send_request(raw::request(target), false).unwrap();
    (stream, soon(response).await.unwrap().into_body())
}

/// Checks one round trip on a new stream.
async fn assert_round_trip(send: &mut h2::client::SendRequest<Bytes>, echo: &str) {
    let (mut stream, mut body) = open_stream(send, echo).await;
    stream
        .send_data(Bytes::from_static(b"hello"), true)
        .unwrap();
    let received = soon(body.data()).await.unwrap().unwrap();
    assert_eq!(received, "hello");
}

/// Queues [`FRAMES`] one-byte DATA frames.
async fn flood(stream: &mut h2::SendStream<Bytes>) {
    for sent in 0..FRAMES {
        stream.send_data(Bytes::from_static(b"x"), false).unwrap();
        if sent % 500 == 0 {
            tokio::task::yield_now().await;
        }
    }
}

/// An application that accepts connections but never reads. Its sockets stay open as long as the task.
async fn stalled_app() -> std::net::SocketAddr {
    let (listener, address) = listen().await;
    let socket_ref = socket2::SockRef::from(&listener);
    socket_ref.set_recv_buffer_size(4096).unwrap();
    tokio::spawn(async move {
        let mut sockets = Vec::new();
        while let Ok((socket, _)) = listener.accept().await {
            sockets.push(socket);
        }
    });
    address
}

#[tokio::test]
async fn small_frames_for_a_stalled_application_do_not_end_the_tunnel() {
    let server = ServerSide::start_for_flood().await;
    let certificate = server.1;
    let mut send = raw::connect(server.0.address, &certificate, &client()).await;
    let echo = echo().await.to_string();
    let (mut stalled, _body) = open_stream(&mut send, &stalled_app().await.to_string()).await;
    flood(&mut stalled).await;
    for _ in 0..20 {
        assert_round_trip(&mut send, &echo).await;
    }
    flood(&mut stalled).await;
    assert_round_trip(&mut send, &echo).await;
}

#[tokio::test]
async fn small_frames_before_the_response_do_not_end_the_tunnel() {
    let server = ServerSide::start_for_flood().await;
    let certificate = server.1;
    let mut send = raw::connect(server.0.address, &certificate, &client()).await;
    let echo = echo().await.to_string();
    let (_response, mut pending) = send.send_request(raw::request("hang:80"), false).unwrap();
    flood(&mut pending).await;
    for _ in 0..20 {
        assert_round_trip(&mut send, &echo).await;
    }
}

#[tokio::test]
async fn small_frames_from_a_server_do_not_end_the_tunnel() {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    *mesh.dial.redirect_to.lock().unwrap() = Some(address);
    let certificate = mesh.ca.issue(&id("server"));
    let server = tokio::spawn(async move {
        let mut builder = h2::server::Builder::new();
        builder.initial_connection_window_size(16 << 20);
        let mut tunnel = raw::accept(&listener, &certificate, &builder).await;
        let mut bodies = Vec::new();
        while let Some(Ok((request, mut respond))) = tunnel.accept().await {
            let flooding = request.uri().authority().unwrap().as_str() == "flood:80";
            let mut send = respond
                .send_response(http::Response::new(()), false)
                .unwrap();
            bodies.push(request.into_body());
            tokio::spawn(async move {
                if flooding {
                    flood(&mut send).await;
                    std::future::pending::<()>().await;
                }
                send.send_data(Bytes::from_static(b"hello"), true).unwrap();
            });
        }
    });
    let (stream, _) = soon(mesh.open("flood:80")).await.unwrap();
    let (_unread, captured) = super::common::tcp_pair().await;
    let relay = tokio::spawn(async move {
        stream
            .relay(captured, &Arc::new(Meter::new()), &hbone::StopToken::new())
            .await
    });
    for _ in 0..20 {
        let (mut stream, info) = soon(mesh.open("quiet:80")).await.unwrap();
        assert!(info.reused);
        let mut received = String::new();
        soon(stream.read_to_string(&mut received)).await.unwrap();
        assert_eq!(received, "hello");
    }
    assert_eq!(mesh.dial.count(), 1);
    relay.abort();
    server.abort();
}

#[tokio::test]
async fn stalled_streams_do_not_block_other_streams() {
    let config = Config {
        // More stalled bytes than fit in the minimum connection window.
        initial_window: 1 << 20,
        stream_window: 1 << 20,
        connection_window: 2 << 20,
        ..config()
    };
    let mesh = Mesh::with(config).await;
    let target = stalled_app().await;
    let mut stalled = Vec::new();
    for _ in 0..8 {
        let (client, relay) = mesh.connect(target).await;
        stalled.push((client, relay));
    }
    let block = vec![b'x'; 1 << 20];
    // Until all buffers on the path to the stalled application are full, and the streams buffer more than 4 MiB.
    let mut blocked_rounds = 0;
    until(|| {
        blocked_rounds += 1;
        for (client, _) in &stalled {
            while client.try_write(&block).is_ok() {
                blocked_rounds = 0;
            }
        }
        blocked_rounds >= 5 && buffered(&mesh) > 4 << 20
    })
    .await;
    let (mut client, _relay) = mesh.connect(echo().await).await;
    for _ in 0..50 {
        client.write_all(b"hello").await.unwrap();
        soon(client.read_exact(&mut [0; 5])).await.unwrap();
    }
    assert_eq!(mesh.dial.count(), 1);
}

#[tokio::test]
async fn single_bytes_written_by_applications_all_arrive() {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let (client, _relay) = mesh.connect(address).await;
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    client.set_nodelay(true).unwrap();
    let count = 50_000;
    let writer = tokio::spawn(async move {
        let mut client: TcpStream = client;
        for n in 0..count {
            client.write_all(&[(n % 251) as u8]).await.unwrap();
        }
    });
    let mut received = Vec::new();
    soon(server.read_to_end(&mut received)).await.unwrap();
    soon(writer).await.unwrap();
    assert_eq!(received.len(), count);
    assert!(
        received
            .iter()
            .enumerate()
            .all(|(n, byte)| usize::from(*byte) == n % 251)
    );
}

#[tokio::test]
async fn thousands_of_aborted_transfers_keep_the_tunnel_and_leak_no_stream_slots() {
    let config = Config {
        stream_window: 256 << 10,
        ..config()
    };
    let mesh = Mesh::with(config).await;
    let (listener, sender) = listen().await;
    // Megabytes in the sender's socket buffers would cost time and never reach the tunnel.
    let buffers = socket2::SockRef::from(&listener);
    buffers.set_send_buffer_size(64 << 10).unwrap();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            tokio::spawn(async move { while socket.write_all(&[7; 16_384]).await.is_ok() {} });
        }
    });
    for _ in 0..30 {
        // Abort 70 at a time while the sender has a lot of data in flight.
        let aborts = (0..70).map(|_| async {
            let (mut client, relay) = mesh.connect(sender).await;
            soon(client.read_exact(&mut [0; 1000])).await.unwrap();
            client.set_zero_linger().unwrap();
            drop(client);
            soon(relay).await.unwrap()
        });
        futures_util::future::join_all(aborts).await;
    }
    assert_eq!(
        (mesh.dial.count(), mesh.pool.tunnels(), mesh.pool.streams()),
        (1, 1, 0)
    );
    let (mut client, _relay) = mesh.connect(echo().await).await;
    client.write_all(b"hello").await.unwrap();
    soon(client.read_exact(&mut [0; 5])).await.unwrap();
    assert_eq!(mesh.dial.count(), 1);
}

impl ServerSide {
    async fn start_for_flood() -> (Self, Arc<identity::WorkloadCertificate>) {
        let authority = identity::testing::TestCa::new("root");
        let side = Self::start(config(), authority.issue(&id("server"))).await;
        (side, authority.issue(&id("client")))
    }
}
