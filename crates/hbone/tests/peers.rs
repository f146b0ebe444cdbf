// SPDX-License-Identifier: Apache-2.0
//! Peers that are not of this crate: hyper as it comes, and h2 doing what our own ends never do.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use h2::{RecvStream, SendStream};
use hbone::End;
use proptest::prelude::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio_rustls::TlsAcceptor;

use crate::common::{Mesh, by_hyper, echo, hear_again, id, key, listen, pattern, raw, soon, until};

#[tokio::test]
async fn hyper_is_served() {
    let mesh = Mesh::new().await;
    let secured = raw::tls(mesh.server.address, &mesh.authority.issue(&id("client"))).await;
    let mut stream = by_hyper::open(secured, echo().await).await;
    hear_again(&mut stream, 5_000_000).await;
    stream.shutdown().await.unwrap();
    assert_eq!(soon(stream.read(&mut [0])).await.unwrap(), 0);
}

#[tokio::test]
async fn hyper_serves() {
    let mut mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    mesh.key = key(address);
    let config = identity::tls::server_config(&mesh.authority.issue(&id("server"))).unwrap();
    tokio::spawn(async move {
        let (socket, _) = listener.accept().await.unwrap();
        by_hyper::echo(TlsAcceptor::from(config).accept(socket).await.unwrap()).await;
    });
    let (mut client, relay) = mesh.connect(address).await;
    hear_again(&mut client, 5_000_000).await;
    drop(client);
    assert!(matches!(soon(relay).await.unwrap().end, End::Finished));
}

#[tokio::test]
async fn all_arrives_of_a_server_that_has_said_all_and_listens_no_more() {
    let mut mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    mesh.key = key(address);
    let certificate = mesh.authority.issue(&id("server"));
    tokio::spawn(async move {
        let mut tunnel = raw::accept(&listener, &certificate, &h2::server::Builder::new()).await;
        while let Some(Ok((_, mut respond))) = tunnel.accept().await {
            // Dropped behind its end, it is reset with NO_ERROR.
            let mut stream = respond
                .send_response(http::Response::new(()), false)
                .unwrap();
            stream.send_data(pattern(1, 60_000).into(), true).unwrap();
        }
    });
    // An application that is behind; what it has not read is with us, or with the kernel already.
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
        let relay = tokio::spawn(stream.carry(captured, &mesh.meter));
        tokio::time::sleep(Duration::from_millis(200)).await;
        client.write_all(b"for nobody").await.unwrap();
        let mut heard = Vec::new();
        soon(client.read_to_end(&mut heard)).await.unwrap();
        assert!(heard == pattern(1, 60_000), "{} bytes", heard.len());
        assert!(matches!(soon(relay).await.unwrap().end, End::Finished));
        until(|| client.try_write(b"refused").is_err()).await;
    }
}

/// Sends to an echo and hears it again, by a stream of h2.
async fn exchange(mut send: SendStream<Bytes>, mut receive: RecvStream, length: usize) {
    send.send_data(pattern(3, length).into(), true).unwrap();
    let mut heard = Vec::new();
    while let Some(piece) = soon(receive.data()).await {
        let piece = piece.unwrap();
        receive
            .flow_control()
            .release_capacity(piece.len())
            .unwrap();
        heard.extend(piece);
    }
    assert!(heard == pattern(3, length), "{} of {length}", heard.len());
}

/// Gives the next of these windows as soon as the one before is acknowledged, and at last a wide one.
fn fickle(mut windows: Vec<u32>) -> impl FnMut(&mut dyn FnMut(u32) -> Result<(), h2::Error>) {
    windows.insert(0, 4 << 20);
    move |set| _ = windows.pop_if(|window| set(*window).is_ok())
}

async fn with_a_fickle_client(windows: Vec<u32>, length: usize) {
    let mesh = Mesh::new().await;
    let secured = raw::tls(mesh.server.address, &mesh.authority.issue(&id("client"))).await;
    secured.get_ref().0.set_nodelay(true).unwrap();
    let (mut open, mut tunnel) = h2::client::handshake(secured).await.unwrap();
    let (answer, send) = open
        .send_request(raw::request(&echo().await.to_string()), false)
        .unwrap();
    let mut change = fickle(windows);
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
    exchange(send, soon(answer).await.unwrap().into_body(), length).await;
}

async fn with_a_fickle_server(windows: Vec<u32>, length: usize) {
    let mut mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    socket2::SockRef::from(&listener)
        .set_tcp_nodelay(true)
        .unwrap();
    mesh.key = key(address);
    let certificate = mesh.authority.issue(&id("server"));
    let server = tokio::spawn(async move {
        let mut tunnel = raw::accept(&listener, &certificate, &h2::server::Builder::new()).await;
        let (request, mut respond) = tunnel.accept().await.unwrap().unwrap();
        let send = respond
            .send_response(http::Response::new(()), false)
            .unwrap();
        let mut change = fickle(windows);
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
    let outcome = soon(stream.carry(application, &mesh.meter)).await;
    assert!(matches!(outcome.end, End::Finished), "{outcome:?}");
    server.await.unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, failure_persistence: None, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn windows_that_change_under_way_cost_no_byte(
        windows in proptest::collection::vec(prop_oneof![0u32..2000, 2000u32..1 << 20], 1..40),
        length in 1usize..1_000_000,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(with_a_fickle_client(windows.clone(), length));
        runtime.block_on(with_a_fickle_server(windows, length));
    }
}
