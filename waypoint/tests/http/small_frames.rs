// SPDX-License-Identifier: Apache-2.0
//! HTTP/2 peers that send each small message in a frame of its own, as gRPC for Go does, to a peer that does not read.

use std::net::SocketAddr;

use bytes::Bytes;
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{Ping, PingPong, RecvStream, SendStream};
use http::{Request, Response};
use proto::waypoint::Protocol;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use crate::harness::{TestEnv, with_timeout};

/// The proxy's window for a stream.
pub(crate) const WINDOW: usize = 1 << 20;

/// The test's peers have a small window, so that the proxy must hold what they do not read.
const PEER_WINDOW: u32 = 1024;

pub(crate) struct Call {
    pub(crate) body: RecvStream,
    pub(crate) reply: SendResponse<Bytes>,
    /// Set for the first call of a connection.
    ping: Option<PingPong>,
}

/// Starts an HTTP/2 server that hands its calls to the test.
pub(crate) async fn server() -> (SocketAddr, mpsc::UnboundedReceiver<Call>) {
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, calls) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        let (socket, _) = listener.accept().await.unwrap();
        socket.set_nodelay(true).unwrap();
        let mut builder = h2::server::Builder::new();
        builder
            .initial_window_size(PEER_WINDOW)
            .data_frame_budget(usize::MAX / 2);
        let mut connection = builder.handshake(socket).await.unwrap();
        while let Some(Ok((request, reply))) = connection.accept().await {
            let ping = connection.ping_pong();
            let _ = sender.send(Call {
                body: request.into_body(),
                reply,
                ping,
            });
        }
    });
    (address, calls)
}

pub(crate) async fn client(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> (SendRequest<Bytes>, PingPong) {
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(PEER_WINDOW)
        .data_frame_budget(usize::MAX / 2);
    let (sender, mut connection) = builder.handshake(stream).await.unwrap();
    let ping = connection.ping_pong().unwrap();
    tokio::spawn(connection);
    (sender, ping)
}

pub(crate) fn post() -> Request<()> {
    Request::post("http://app/").body(()).unwrap()
}

/// Sends messages until the window stays closed, or `limit` bytes are sent. Returns the bytes.
pub(crate) async fn fill(
    stream: &mut SendStream<Bytes>,
    ping: &mut PingPong,
    message: &'static [u8],
    limit: usize,
) -> usize {
    let mut sent = 0;
    let mut closed_for = 0;
    while closed_for < 3 && sent < limit {
        stream.reserve_capacity(1000 * message.len());
        let count = stream.capacity() / message.len();
        for _ in 0..count {
            stream
                .send_data(Bytes::from_static(message), false)
                .unwrap();
        }
        sent += count * message.len();
        closed_for = if count == 0 { closed_for + 1 } else { 0 };
        with_timeout(ping.ping(Ping::opaque()))
            .await
            .expect("the connection is open");
    }
    sent
}

pub(crate) async fn read_all(mut body: RecvStream) -> usize {
    let mut length = 0;
    while let Some(data) = with_timeout(body.data()).await {
        let data = data.unwrap();
        body.flow_control().release_capacity(data.len()).unwrap();
        length += data.len();
    }
    length
}

#[tokio::test]
async fn a_client_that_expects_100_continue_gets_it_before_it_sends_the_body() {
    let (address, mut calls) = server().await;
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[address]);
    env.serve("app", Protocol::Grpc, vec![]);
    let (mut client, _) = client(env.connect(vip).await).await;
    let request = Request::post("http://app/").header("expect", "100-continue");
    let request = request.body(()).unwrap();
    let (mut response, mut body) = client.send_request(request, false).unwrap();

    let interim = with_timeout(std::future::poll_fn(|cx| response.poll_informational(cx))).await;
    assert_eq!(interim.unwrap().unwrap().status(), 100);

    body.send_data("hi".into(), true).unwrap();
    let mut call = with_timeout(calls.recv()).await.unwrap();
    assert_eq!(with_timeout(call.body.data()).await.unwrap().unwrap(), "hi");
    call.reply.send_response(Response::new(()), true).unwrap();
    assert_eq!(with_timeout(response).await.unwrap().status(), 200);
}

#[tokio::test]
async fn an_unread_response_of_single_bytes_ends_no_other_call() {
    let (address, mut calls) = server().await;
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[address]);
    env.serve("app", Protocol::Grpc, vec![]);
    let (mut client, _) = client(env.connect(vip).await).await;
    let (unread, _) = client.send_request(post(), true).unwrap();
    let mut feed = with_timeout(calls.recv()).await.unwrap();
    let (other, _) = client.send_request(post(), true).unwrap();
    let mut waiting = with_timeout(calls.recv()).await.unwrap();

    // h2 would close the endpoint's connection at about 206,000 frames.
    let mut messages = feed.reply.send_response(Response::new(()), false).unwrap();
    let sent = fill(&mut messages, feed.ping.as_mut().unwrap(), b"m", 250_000).await;
    messages.send_data(Bytes::new(), true).unwrap();
    waiting
        .reply
        .send_response(Response::new(()), true)
        .unwrap();

    assert!(sent >= 250_000, "{sent}");
    assert_eq!(with_timeout(other).await.unwrap().status(), 200);
    assert_eq!(
        read_all(with_timeout(unread).await.unwrap().into_body()).await,
        sent
    );
}
