// SPDX-License-Identifier: Apache-2.0
//! Third-party peers: hyper with default settings, and h2 with behaviour that our own endpoints never show.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use h2::{RecvStream, SendStream};
use hbone::RelayEnd;
use proptest::prelude::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio_rustls::TlsAcceptor;

use super::common::{
    Mesh, assert_echo, by_hyper, echo, id, key, listen, pattern, raw, soon, until,
};

#[tokio::test]
async fn a_hyper_client_interoperates() {
    let mesh = Mesh::new().await;
    let tls = raw::tls(mesh.server.address, &mesh.ca.issue(&id("client"))).await;
    let mut stream = by_hyper::open(tls, echo().await).await;
    assert_echo(&mut stream, 5_000_000).await;
    stream.shutdown().await.unwrap();
    assert_eq!(soon(stream.read(&mut [0])).await.unwrap(), 0);
}

#[tokio::test]
async fn a_hyper_server_interoperates() {
    let mut mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    mesh.key = key(address);
    let config = identity::tls::server_config(&mesh.ca.issue(&id("server"))).unwrap();
    tokio::spawn(async move {
        let (socket, _) = listener.accept().await.unwrap();
        by_hyper::echo(TlsAcceptor::from(config).accept(socket).await.unwrap()).await;
    });
    let (mut client, relay) = mesh.connect(address).await;
    assert_echo(&mut client, 5_000_000).await;
    drop(client);
    assert!(matches!(soon(relay).await.unwrap().end, RelayEnd::Finished));
}

#[tokio::test]
async fn the_full_response_arrives_when_the_server_resets_with_no_error() {
    let mut mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    mesh.key = key(address);
    let certificate = mesh.ca.issue(&id("server"));
    tokio::spawn(async move {
        let mut tunnel = raw::accept(&listener, &certificate, &h2::server::Builder::new()).await;
        while let Some(Ok((_, mut respond))) = tunnel.accept().await {
            // Dropping the stream after END_STREAM resets it with NO_ERROR.
            let mut stream = respond
                .send_response(http::Response::new(()), false)
                .unwrap();
            stream.send_data(pattern(1, 60_000).into(), true).unwrap();
        }
    });
    // A slow application: its unread data is either in our buffer or already in the kernel's.
    for buffer in [4096, 100_000] {
        let (stream, _) = soon(mesh.open(address)).await.unwrap();
        let (listener, address) = listen().await;
        let client = TcpSocket::new_v4().unwrap();
        client.set_recv_buffer_size(4096).unwrap();
        let mut client = client.connect(address).await.unwrap();
        let (captured, _) = listener.accept().await.unwrap();
        socket2::SockRef::from(&captured)
            .set_send_buffer_size(buffer)
            .unwrap();
        let relay = tokio::spawn(stream.relay_to(captured, &mesh.meter));
        tokio::time::sleep(Duration::from_millis(200)).await;
        client.write_all(b"for nobody").await.unwrap();
        let mut received = Vec::new();
        soon(client.read_to_end(&mut received)).await.unwrap();
        assert!(received == pattern(1, 60_000), "{} bytes", received.len());
        assert!(matches!(soon(relay).await.unwrap().end, RelayEnd::Finished));
        until(|| client.try_write(b"refused").is_err()).await;
    }
}

/// Sends `length` bytes to an echo server over an h2 stream and checks the reply.
async fn exchange(mut send: SendStream<Bytes>, mut receive: RecvStream, length: usize) {
    send.send_data(pattern(3, length).into(), true).unwrap();
    let mut received = Vec::new();
    while let Some(chunk) = soon(receive.data()).await {
        let chunk = chunk.unwrap();
        receive
            .flow_control()
            .release_capacity(chunk.len())
            .unwrap();
        received.extend(chunk);
    }
    assert!(
        received == pattern(3, length),
        "{} of {length}",
        received.len()
    );
}

/// Sets the next of these window sizes as soon as the previous one is acknowledged, and finally a large one.
fn window_changer(
    mut windows: Vec<u32>,
) -> impl FnMut(&mut dyn FnMut(u32) -> Result<(), h2::Error>) {
    windows.insert(0, 4 << 20);
    move |set| _ = windows.pop_if(|window| set(*window).is_ok())
}

async fn client_changes_windows(windows: Vec<u32>, length: usize) {
    let mesh = Mesh::new().await;
    let tls = raw::tls(mesh.server.address, &mesh.ca.issue(&id("client"))).await;
    tls.get_ref().0.set_nodelay(true).unwrap();
    let (mut open, mut tunnel) = h2::client::handshake(tls).await.unwrap();
    let (response, send) = open
        .send_request(raw::request(&echo().await.to_string()), false)
        .unwrap();
    let mut change = window_changer(windows);
    tokio::spawn(poll_fn(move |cx| {
        if std::pin::Pin::new(&mut tunnel).poll(cx).is_ready() {
            return Poll::Ready(());
        }
        change(&mut |window| {
            tunnel
                .set_initial_window_size(window)
                .inspect(|()| cx.waker().wake_by_ref())
        });
        Poll::Pending
    }));
    exchange(send, soon(response).await.unwrap().into_body(), length).await;
}

async fn server_changes_windows(windows: Vec<u32>, length: usize) {
    let mut mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    socket2::SockRef::from(&listener)
        .set_tcp_nodelay(true)
        .unwrap();
    mesh.key = key(address);
    let certificate = mesh.ca.issue(&id("server"));
    let server = tokio::spawn(async move {
        let mut tunnel = raw::accept(&listener, &certificate, &h2::server::Builder::new()).await;
        let (request, mut respond) = tunnel.accept().await.unwrap().unwrap();
        let send = respond
            .send_response(http::Response::new(()), false)
            .unwrap();
        let mut change = window_changer(windows);
        tokio::spawn(poll_fn(move |cx| {
            if tunnel.poll_closed(cx).is_ready() {
                return Poll::Ready(());
            }
            change(&mut |window| {
                tunnel
                    .set_initial_window_size(window)
                    .inspect(|()| cx.waker().wake_by_ref())
            });
            Poll::Pending
        }));
        exchange(send, request.into_body(), length).await;
    });
    let (stream, _) = soon(mesh.open(address)).await.unwrap();
    let application = tokio::net::TcpStream::connect(echo().await).await.unwrap();
    let outcome = soon(stream.relay_to(application, &mesh.meter)).await;
    assert!(matches!(outcome.end, RelayEnd::Finished), "{outcome:?}");
    server.await.unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, failure_persistence: None, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn window_changes_mid_transfer_lose_no_data(
        windows in proptest::collection::vec(prop_oneof![0u32..2000, 2000u32..1 << 20], 1..40),
        length in 1usize..1_000_000,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(client_changes_windows(windows.clone(), length));
        runtime.block_on(server_changes_windows(windows, length));
    }
}
