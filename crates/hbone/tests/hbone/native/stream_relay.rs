// SPDX-License-Identifier: Apache-2.0
//! Relaying between two tunnels, as a waypoint does: the proxy in the middle must be transparent to both ends.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use super::common::{
    Mesh, config, echo, id, key, listen, pattern, response_precedes_reset, soon, tcp_pair,
};
use bytes::Bytes;
use hbone::wire::{Authority, ConnectRequest};
use hbone::{
    Handler, Incoming, Meter, PeekedBytes, Pool, RelayEnd, RelayOutcome, Server, Side, StopToken,
    relay_streams,
};
use http::StatusCode;
use identity::FixedCertificates;
use identity::testing::TestCa;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};

/// Accepts tunnels and forwards their streams through its own tunnels.
struct MiddleProxy {
    far: Mesh,
    peeked: PeekedBytes,
    stop: StopToken,
    meter: Meter,
    outcomes: mpsc::UnboundedSender<RelayOutcome>,
}

impl Handler for MiddleProxy {
    async fn connect(self: Arc<Self>, incoming: Incoming) {
        let Authority::Addr(target) = incoming.request.authority else {
            return incoming.reject(StatusCode::BAD_REQUEST);
        };
        let (far, _) = self.far.open(target).await.unwrap();
        let near = incoming.accept(None).unwrap();
        let relay = relay_streams(near, far, self.peeked.clone(), &self.meter, &self.stop);
        let _ = self.outcomes.send(relay.await);
    }
}

/// An application's connection to a server, through the middle proxy.
struct ProxiedConnection {
    client: TcpStream,
    outcomes: mpsc::UnboundedReceiver<RelayOutcome>,
    stop: StopToken,
    _drain: watch::Sender<bool>,
    /// It outlives the relay, as in a proxy. Closing the tunnel during an upload would reset its socket.
    _pool: Pool,
}

impl ProxiedConnection {
    async fn connect(server: std::net::SocketAddr) -> Self {
        Self::with_peeked(PeekedBytes::default(), server).await
    }

    /// The middle proxy first forwards these bytes, as if it had already read them from the two ends.
    async fn with_peeked(peeked: PeekedBytes, server: std::net::SocketAddr) -> Self {
        let (outcomes_tx, outcomes) = mpsc::unbounded_channel();
        let stop = StopToken::new();
        let middle = Arc::new(MiddleProxy {
            far: Mesh::new().await,
            peeked,
            stop: stop.clone(),
            meter: Meter::new(),
            outcomes: outcomes_tx,
        });
        let ca = TestCa::new("root");
        let certificate = ca.issue(&id("server"));
        let (listener, address) = listen().await;
        let (drain, draining) = watch::channel(false);
        tokio::spawn(async move {
            let (socket, _) = listener.accept().await.unwrap();
            let server = Server::new(config());
            let _ = server.serve(socket, certificate, middle, draining).await;
        });
        let certificates: FixedCertificates = [ca.issue(&id("client"))].into_iter().collect();
        let pool = Pool::new(config(), Arc::new(certificates));
        let request = ConnectRequest::new(server.into());
        let dial = super::common::LoopbackDialer::default();
        let (stream, _) = soon(pool.open(&key(address), &dial, request))
            .await
            .unwrap();
        let (client, captured) = tcp_pair().await;
        tokio::spawn(async move {
            let meter = Arc::new(Meter::new());
            stream.relay(captured, &meter, &StopToken::new()).await
        });
        Self {
            client,
            outcomes,
            stop,
            _drain: drain,
            _pool: pool,
        }
    }

    async fn outcome(&mut self) -> RelayOutcome {
        soon(self.outcomes.recv()).await.unwrap()
    }
}

async fn accept(listener: &TcpListener) -> TcpStream {
    soon(listener.accept()).await.unwrap().0
}

fn reset(socket: TcpStream) {
    socket.set_zero_linger().unwrap();
    drop(socket);
}

async fn expect_reset(socket: &mut TcpStream) {
    let mut rest = Vec::new();
    let error = soon(socket.read_to_end(&mut rest)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn bidirectional_bulk_data_arrives_intact_and_is_counted() {
    const BYTES: usize = 5_000_000;
    let mut proxied = ProxiedConnection::connect(echo().await).await;
    let bytes = pattern(7, BYTES);
    let expected = bytes.clone();
    let (mut reading, mut writing) = proxied.client.split();
    let write = async {
        writing.write_all(&bytes).await.unwrap();
        writing.shutdown().await.unwrap();
    };
    let mut echoed = Vec::new();
    let read = reading.read_to_end(&mut echoed);
    let ((), read) = soon(async { tokio::join!(write, read) }).await;
    read.unwrap();
    assert!(echoed == expected, "{} bytes came back", echoed.len());
    let outcome = proxied.outcome().await;
    assert!(
        matches!(outcome.end, RelayEnd::Finished),
        "{:?}",
        outcome.end
    );
    assert_eq!(
        (outcome.sent, outcome.received),
        (BYTES as u64, BYTES as u64)
    );
}

#[tokio::test]
async fn peeked_bytes_are_forwarded_first() {
    let (listener, address) = listen().await;
    let peeked = PeekedBytes {
        near: Bytes::from_static(b"first, "),
        far: Bytes::from_static(b"at once, "),
    };
    let mut proxied = ProxiedConnection::with_peeked(peeked, address).await;
    proxied.client.write_all(b"then").await.unwrap();
    proxied.client.shutdown().await.unwrap();
    let mut at_server = String::new();
    let mut server = accept(&listener).await;
    soon(server.read_to_string(&mut at_server)).await.unwrap();
    assert_eq!(at_server, "first, then");
    server.write_all(b"later").await.unwrap();
    drop(server);
    let mut at_client = String::new();
    soon(proxied.client.read_to_string(&mut at_client))
        .await
        .unwrap();
    assert_eq!(at_client, "at once, later");
    let outcome = proxied.outcome().await;
    assert_eq!((outcome.sent, outcome.received), (11, 14));
}

#[tokio::test]
async fn a_half_closed_end_still_receives() {
    let (listener, address) = listen().await;
    let mut proxied = ProxiedConnection::connect(address).await;
    let mut server = accept(&listener).await;
    server.write_all(b"bye").await.unwrap();
    server.shutdown().await.unwrap();
    let mut received = String::new();
    soon(proxied.client.read_to_string(&mut received))
        .await
        .unwrap();
    assert_eq!(received, "bye");
    proxied.client.write_all(b"and yet").await.unwrap();
    proxied.client.shutdown().await.unwrap();
    received.clear();
    soon(server.read_to_string(&mut received)).await.unwrap();
    assert_eq!(received, "and yet");
    let outcome = proxied.outcome().await;
    assert!(
        matches!(outcome.end, RelayEnd::Finished),
        "{:?}",
        outcome.end
    );
}

#[tokio::test]
async fn a_reset_propagates_in_both_directions() {
    let (listener, address) = listen().await;
    let mut proxied = ProxiedConnection::connect(address).await;
    let mut server = accept(&listener).await;
    proxied.client.write_all(b"x").await.unwrap();
    soon(server.read_u8()).await.unwrap();
    reset(proxied.client);
    expect_reset(&mut server).await;
    let end = soon(proxied.outcomes.recv()).await.unwrap().end;
    assert!(matches!(end, RelayEnd::Reset { by: Side::Near }), "{end:?}");

    let mut proxied = ProxiedConnection::connect(address).await;
    let mut server = accept(&listener).await;
    proxied.client.write_all(b"x").await.unwrap();
    soon(server.read_u8()).await.unwrap();
    reset(server);
    expect_reset(&mut proxied.client).await;
    let end = proxied.outcome().await.end;
    assert!(matches!(end, RelayEnd::Reset { by: Side::Far }), "{end:?}");
}

#[tokio::test]
async fn a_reset_after_a_half_close_is_noticed_without_another_byte() {
    let (listener, address) = listen().await;
    let mut proxied = ProxiedConnection::connect(address).await;
    let mut server = accept(&listener).await;
    proxied.client.shutdown().await.unwrap();
    assert_eq!(soon(server.read(&mut [0; 8])).await.unwrap(), 0);
    reset(server);
    expect_reset(&mut proxied.client).await;
    let end = proxied.outcome().await.end;
    assert!(matches!(end, RelayEnd::Reset { by: Side::Far }), "{end:?}");
}

#[tokio::test]
async fn a_reset_propagates_while_the_stream_is_stalled() {
    let (listener, address) = listen().await;
    let mut proxied = ProxiedConnection::connect(address).await;
    let server = accept(&listener).await;
    // More than all that buffers in between can hold.
    let block = vec![0; 1 << 20];
    let mut timeouts = 0;
    while timeouts < 20 {
        let writing = proxied.client.write(&block);
        match tokio::time::timeout(Duration::from_millis(50), writing).await {
            Ok(written) => {
                written.unwrap();
            }
            Err(_) => timeouts += 1,
        }
    }
    reset(server);
    let end = proxied.outcome().await.end;
    assert!(matches!(end, RelayEnd::Reset { by: Side::Far }), "{end:?}");
}

#[tokio::test]
async fn a_reset_during_an_upload_follows_the_response() {
    let (listener, address) = listen().await;
    for _ in 0..3 {
        let proxied = ProxiedConnection::connect(address).await;
        response_precedes_reset(proxied.client, accept(&listener).await).await;
        let proxied = ProxiedConnection::connect(address).await;
        response_precedes_reset(accept(&listener).await, proxied.client).await;
    }
}

#[tokio::test]
async fn stop_resets_both_sides_and_gives_its_reason() {
    let (listener, address) = listen().await;
    let mut proxied = ProxiedConnection::connect(address).await;
    let mut server = accept(&listener).await;
    proxied.client.write_all(b"x").await.unwrap();
    soon(server.read_u8()).await.unwrap();
    proxied.stop.stop("no longer allowed");
    expect_reset(&mut proxied.client).await;
    expect_reset(&mut server).await;
    match proxied.outcome().await.end {
        RelayEnd::Stopped { reason } => assert_eq!(&*reason, "no longer allowed"),
        end => panic!("{end:?}"),
    }
}
