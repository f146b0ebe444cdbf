// SPDX-License-Identifier: Apache-2.0
//! Double HBONE through a network gateway. Data, half-closes and resets must behave as on a direct connection, and the
//! source authenticates the destination end to end.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::common::{
    LoopbackDialer, ServerSide, advance, config, echo, id, listen, soon, tcp_pair, until,
};
use hbone::wire::{Authority, ConnectRequest};
use hbone::{
    Config, GatewayTarget, Handler, Incoming, InnerTunnelError, Meter, OpenError, Pool, PoolKey,
    RelayEnd, RelayOutcome, Server, Side, StopToken, Stream, TunnelInfo,
};
use http::StatusCode;
use identity::FixedCertificates;
use identity::testing::TestCa;
use parking_lot::Mutex;
use proptest::prelude::{ProptestConfig, prop_assert, prop_assert_eq, proptest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

/// The service name that source, gateway and destination use.
const SERVICE: &str = "echo.test.svc.cluster.local:80";

/// Forwards streams for [`SERVICE`] to one destination and records all traffic.
struct Gateway {
    destination: SocketAddr,
    requests: Mutex<Vec<ConnectRequest>>,
    traffic: Mutex<Vec<u8>>,
    open: AtomicUsize,
    /// While true, nothing passes through the gateway.
    stalled: watch::Sender<bool>,
}

impl Handler for Gateway {
    async fn connect(self: Arc<Self>, incoming: Incoming) {
        self.requests.lock().push(incoming.request.clone());
        if incoming.request.authority.to_string() != SERVICE {
            return incoming.reject(StatusCode::NOT_FOUND);
        }
        let Ok(upstream) = TcpStream::connect(self.destination).await else {
            return incoming.reject(StatusCode::SERVICE_UNAVAILABLE);
        };
        // A tap in between shows the test what any process on the gateway could see.
        let (near, tapped) = tcp_pair().await;
        let tap = tokio::spawn(tap(Arc::clone(&self), tapped, upstream));
        self.open.fetch_add(1, Ordering::SeqCst);
        if let Ok(stream) = incoming.accept(None) {
            stream
                .relay(near, &Arc::new(Meter::new()), &StopToken::new())
                .await;
        }
        self.open.fetch_sub(1, Ordering::SeqCst);
        let _ = tap.await;
    }
}

async fn tap(gateway: Arc<Gateway>, near: TcpStream, far: TcpStream) {
    let (near_read, near_write) = near.into_split();
    let (far_read, far_write) = far.into_split();
    tokio::join!(
        copy_and_record(&gateway, near_read, far_write),
        copy_and_record(&gateway, far_read, near_write)
    );
}

async fn copy_and_record(
    gateway: &Gateway,
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
) {
    let mut buffer = vec![0; 64 * 1024];
    let mut stalled = gateway.stalled.subscribe();
    loop {
        let _ = stalled.wait_for(|stalled| !stalled).await;
        let Ok(count @ 1..) = from.read(&mut buffer).await else {
            break;
        };
        gateway.traffic.lock().extend_from_slice(&buffer[..count]);
        if to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
    let _ = to.shutdown().await;
}

/// A source, a gateway and a destination, each with its own identity.
struct Networks {
    pool: Pool,
    dial: LoopbackDialer,
    key: PoolKey,
    gateway: Arc<Gateway>,
    destination: ServerSide,
    meter: Arc<Meter>,
    _drain: watch::Sender<bool>,
    gateway_task: JoinHandle<()>,
}

impl Networks {
    async fn new() -> Self {
        Self::with(config()).await
    }

    async fn with(config: Config) -> Self {
        let ca = TestCa::new("root");
        let destination = ServerSide::start(config.clone(), ca.issue(&id("destination"))).await;
        let (listener, address) = listen().await;
        let (drain, draining) = watch::channel(false);
        let gateway = Arc::new(Gateway {
            destination: destination.address,
            requests: Mutex::default(),
            traffic: Mutex::default(),
            open: AtomicUsize::new(0),
            stalled: watch::channel(false).0,
        });
        let handler = Arc::clone(&gateway);
        let certificate = ca.issue(&id("gateway"));
        let server = Server::new(config.clone());
        let gateway_task = tokio::spawn(async move {
            let mut tunnels = tokio::task::JoinSet::new();
            loop {
                let (socket, _) = listener.accept().await.unwrap();
                let (server, certificate) = (server.clone(), Arc::clone(&certificate));
                let (handler, draining) = (Arc::clone(&handler), draining.clone());
                tunnels.spawn(async move {
                    let _ = server.serve(socket, certificate, handler, draining).await;
                });
            }
        });
        let certificates: FixedCertificates = [ca.issue(&id("client"))].into_iter().collect();
        Self {
            pool: Pool::new(config, Arc::new(certificates)),
            dial: LoopbackDialer::default(),
            key: PoolKey {
                source: id("client"),
                destination: Arc::new([id("gateway")]),
                address,
                source_ip: address.ip(),
            },
            gateway,
            destination,
            meter: Arc::default(),
            _drain: drain,
            gateway_task,
        }
    }

    /// Opens a stream to `authority` at the destination, which must have one of the `expected` identities.
    async fn open(
        &self,
        expected: &[&str],
        authority: Authority,
    ) -> Result<(Stream, TunnelInfo), OpenError> {
        let request = GatewayTarget {
            outer_request: ConnectRequest::new(SERVICE.parse().unwrap()),
            expected: expected.iter().map(|account| id(account)).collect(),
            inner_request: ConnectRequest {
                network: Some("network-1".into()),
                ..ConnectRequest::new(authority)
            },
        };
        soon(self.pool.open_via_gateway(&self.key, &self.dial, request)).await
    }

    /// An application's connection to an application behind the gateway.
    async fn connect(&self, to: SocketAddr) -> (TcpStream, JoinHandle<RelayOutcome>) {
        self.connect_with(to, StopToken::new()).await
    }

    async fn connect_with(
        &self,
        to: SocketAddr,
        stop: StopToken,
    ) -> (TcpStream, JoinHandle<RelayOutcome>) {
        let (stream, _) = self.open(&["destination"], to.into()).await.unwrap();
        let (application, captured) = tcp_pair().await;
        let meter = Arc::clone(&self.meter);
        let relay = tokio::spawn(async move { stream.relay(captured, &meter, &stop).await });
        (application, relay)
    }

    /// Waits until the outer tunnel has no streams and the gateway has no connections.
    async fn until_idle(&self) {
        until(|| self.pool.streams() + self.gateway.open.load(Ordering::SeqCst) == 0).await;
    }
}

async fn relay_end(relay: JoinHandle<RelayOutcome>) -> RelayEnd {
    soon(relay).await.unwrap().end
}

async fn expect_reset(socket: &mut TcpStream) {
    let mut rest = Vec::new();
    let error = soon(socket.read_to_end(&mut rest)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn the_reported_peer_is_the_destination_not_the_gateway() {
    let mut networks = Networks::new().await;
    let target = echo().await;
    let (_stream, info) = networks
        .open(&["other", "destination"], target.into())
        .await
        .unwrap();
    assert_eq!(info.peer, id("destination"));
    assert!(!info.reused);
    let baggage = info.baggage.unwrap();
    assert_eq!(baggage.service.as_deref(), Some("destination"));

    let requests = networks.gateway.requests.lock().clone();
    assert_eq!(requests.len(), 1);
    assert_eq!(requests[0].authority.to_string(), SERVICE);
    assert_eq!(requests[0].network, None);
    let request = soon(networks.destination.requests.recv()).await.unwrap();
    assert_eq!(request.network.as_deref(), Some("network-1"));
}

#[tokio::test]
async fn a_wrong_destination_identity_is_rejected_without_leaks() {
    let networks = Networks::new().await;
    for expected in [&["somebody-else"][..], &["gateway"], &[]] {
        let error = networks
            .open(expected, echo().await.into())
            .await
            .unwrap_err();
        let OpenError::InnerTunnel {
            gateway,
            source: InnerTunnelError::PeerIdentity { .. },
        } = &error
        else {
            panic!("{expected:?}: {error}");
        };
        assert_eq!(*gateway, networks.key.address);
        networks.until_idle().await;
    }
    assert_eq!(
        networks.pool.tunnels(),
        1,
        "the tunnel to the gateway is kept"
    );
}

#[tokio::test]
async fn a_wrong_gateway_identity_is_rejected_before_any_request() {
    let mut networks = Networks::new().await;
    networks.key.destination = Arc::new([id("destination")]);
    let error = networks
        .open(&["destination"], echo().await.into())
        .await
        .unwrap_err();
    assert!(matches!(error, OpenError::PeerIdentity { .. }), "{error}");
    assert!(networks.gateway.requests.lock().is_empty());
}

#[tokio::test]
async fn the_gateway_sees_nothing_in_the_clear() {
    let networks = Networks::new().await;
    let (mut application, relay) = networks.connect(echo().await).await;
    let secret = b"nobody between the two ends may read this".repeat(100);
    application.write_all(&secret).await.unwrap();
    application.shutdown().await.unwrap();
    let mut echoed = Vec::new();
    soon(application.read_to_end(&mut echoed)).await.unwrap();
    assert_eq!(echoed, secret);
    assert!(matches!(relay_end(relay).await, RelayEnd::Finished));
    networks.until_idle().await;
    let traffic = networks.gateway.traffic.lock();
    assert!(
        traffic.len() > 2 * secret.len(),
        "both directions were seen"
    );
    let has = |text: &[u8]| traffic.windows(text.len()).any(|window| window == text);
    assert!(!has(b"nobody between"));
    assert!(!has(b"PRI * HTTP/2.0"), "the HTTP/2 preface is not visible");
}

#[tokio::test]
async fn connections_share_the_outer_tunnel_and_each_has_an_inner_one() {
    let mut networks = Networks::new().await;
    let target = echo().await;
    let mut open = Vec::new();
    for _ in 0..10 {
        open.push(networks.connect(target).await);
    }
    assert_eq!((networks.dial.count(), networks.pool.tunnels()), (1, 1));
    assert_eq!(networks.pool.streams(), 10);
    for (mut application, relay) in open {
        application.shutdown().await.unwrap();
        assert!(matches!(relay_end(relay).await, RelayEnd::Finished));
    }
    networks.until_idle().await;
    for _ in 0..10 {
        let ended = soon(networks.destination.ended.recv()).await.unwrap();
        assert!(ended.is_ok(), "{ended:?}");
    }
    assert_eq!(networks.pool.tunnels(), 1, "the outer tunnel is kept");
}

#[tokio::test]
async fn each_direction_closes_independently() {
    let networks = Networks::new().await;
    let (listener, target) = listen().await;
    let (mut application, relay) = networks.connect(target).await;
    let (mut server, _) = listener.accept().await.unwrap();

    application.write_all(b"question").await.unwrap();
    application.shutdown().await.unwrap();
    let mut request = String::new();
    soon(server.read_to_string(&mut request)).await.unwrap();
    assert_eq!(request, "question");

    // The server can still respond after the client has half-closed.
    let response = vec![7; 300_000];
    server.write_all(&response).await.unwrap();
    drop(server);
    let mut received = Vec::new();
    soon(application.read_to_end(&mut received)).await.unwrap();
    assert_eq!(received, response);
    let outcome = soon(relay).await.unwrap();
    assert!(matches!(outcome.end, RelayEnd::Finished), "{outcome:?}");
    assert_eq!((outcome.sent, outcome.received), (8, 300_000));
    networks.until_idle().await;
}

#[tokio::test]
async fn data_buffered_at_a_slow_gateway_arrives_after_the_close() {
    let networks = Networks::new().await;
    let (listener, target) = listen().await;
    let (mut application, relay) = networks.connect(target).await;
    let (mut server, _) = listener.accept().await.unwrap();
    server.shutdown().await.unwrap();
    assert_eq!(soon(application.read(&mut [0; 1])).await.unwrap(), 0);
    networks.gateway.stalled.send_replace(true);

    // The final bytes of a connection whose other direction has closed, so no response is awaited. The size fits in the
    // initial window, before any window update from the destination.
    let last = vec![7; 60_000];
    soon(application.write_all(&last)).await.unwrap();
    drop(application);
    assert!(matches!(relay_end(relay).await, RelayEnd::Finished));
    tokio::time::sleep(Duration::from_millis(100)).await;
    networks.gateway.stalled.send_replace(false);
    let mut received = Vec::new();
    soon(server.read_to_end(&mut received)).await.unwrap();
    assert!(
        received == last,
        "{} of {} bytes",
        received.len(),
        last.len()
    );
    networks.until_idle().await;
}

#[tokio::test]
async fn resets_are_mirrored_from_either_end() {
    let networks = Networks::new().await;
    let (listener, target) = listen().await;

    let (application, relay) = networks.connect(target).await;
    let (mut server, _) = listener.accept().await.unwrap();
    application.set_zero_linger().unwrap();
    drop(application);
    expect_reset(&mut server).await;
    assert!(matches!(
        relay_end(relay).await,
        RelayEnd::Reset { by: Side::Near }
    ));
    networks.until_idle().await;

    let (mut application, relay) = networks.connect(target).await;
    let (server, _) = listener.accept().await.unwrap();
    server.set_zero_linger().unwrap();
    drop(server);
    expect_reset(&mut application).await;
    assert!(matches!(
        relay_end(relay).await,
        RelayEnd::Reset { by: Side::Far }
    ));
    networks.until_idle().await;
}

#[tokio::test]
async fn a_connection_that_is_stopped_ends_at_both_sides_with_its_reason() {
    let networks = Networks::new().await;
    let (listener, target) = listen().await;
    let stop = StopToken::new();
    let (mut application, relay) = networks.connect_with(target, stop.clone()).await;
    let (mut server, _) = listener.accept().await.unwrap();
    stop.stop("permission lost");
    let end = relay_end(relay).await;
    assert!(
        matches!(&end, RelayEnd::Stopped { reason } if &**reason == "permission lost"),
        "{end:?}"
    );
    expect_reset(&mut application).await;
    expect_reset(&mut server).await;
    networks.until_idle().await;
}

#[tokio::test]
async fn aborting_the_outer_tunnel_fails_the_inner_connection() {
    let networks = Networks::new().await;
    let (listener, target) = listen().await;
    let (mut application, relay) = networks.connect(target).await;
    let (_server, _) = listener.accept().await.unwrap();
    networks.pool.abort();
    let end = relay_end(relay).await;
    assert!(
        matches!(
            &end,
            RelayEnd::Failed {
                side: Side::Far,
                ..
            }
        ),
        "{end:?}"
    );
    expect_reset(&mut application).await;
}

#[tokio::test]
async fn a_gateway_that_dies_fails_its_connections_with_a_reason() {
    let networks = Networks::new().await;
    let (mut application, relay) = networks.connect(echo().await).await;
    networks.gateway_task.abort();
    let RelayEnd::Failed { side, error } = relay_end(relay).await else {
        panic!("not a failure");
    };
    assert_eq!(side, Side::Far);
    assert!(!error.to_string().is_empty());
    expect_reset(&mut application).await;
}

#[tokio::test]
async fn a_destination_that_vanishes_fails_the_connection_and_not_the_gateway() {
    let networks = Networks::new().await;
    let (mut application, relay) = networks.connect(echo().await).await;
    networks.destination.accept_task.abort();
    assert!(matches!(
        relay_end(relay).await,
        RelayEnd::Failed {
            side: Side::Far,
            ..
        }
    ));
    expect_reset(&mut application).await;
    networks.until_idle().await;
    assert_eq!(networks.pool.tunnels(), 1);

    let error = networks
        .open(&["destination"], echo().await.into())
        .await
        .unwrap_err();
    assert!(
        matches!(error, OpenError::Rejected { status: 503, .. }),
        "{error}"
    );
}

#[tokio::test]
async fn a_rejection_shows_whether_gateway_or_destination_sent_it() {
    let networks = Networks::new().await;
    let error = networks
        .open(&["destination"], "reject:401".parse().unwrap())
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        format!(
            "behind gateway {}: the destination refused CONNECT reject:401 with status 401",
            networks.key.address
        )
    );
    networks.until_idle().await;

    let request = GatewayTarget {
        outer_request: ConnectRequest::new("unknown.test:80".parse().unwrap()),
        expected: Arc::new([id("destination")]),
        inner_request: ConnectRequest::new(SERVICE.parse().unwrap()),
    };
    let error = soon(
        networks
            .pool
            .open_via_gateway(&networks.key, &networks.dial, request),
    )
    .await
    .unwrap_err();
    assert!(
        matches!(error, OpenError::Rejected { status: 404, .. }),
        "{error}"
    );
}

#[tokio::test]
async fn an_unresponsive_destination_times_out() {
    let response_timeout = Duration::from_secs(60);
    let mut networks = Networks::with(Config {
        response_timeout,
        ..config()
    })
    .await;
    let mut requests = std::mem::replace(
        &mut networks.destination.requests,
        mpsc::unbounded_channel().1,
    );
    let timeout = async {
        soon(requests.recv()).await.unwrap();
        advance(response_timeout).await;
    };
    let (opened, ()) = tokio::join!(
        networks.open(&["destination"], "hang:1".parse().unwrap()),
        timeout
    );
    let error = opened.unwrap_err();
    assert!(
        matches!(
            error,
            OpenError::InnerTunnel {
                source: InnerTunnelError::ResponseTimeout { .. },
                ..
            }
        ),
        "{error}"
    );
    networks.until_idle().await;
}

#[tokio::test]
async fn a_cancelled_open_leaks_nothing() {
    let mut networks = Networks::new().await;
    let request = GatewayTarget {
        outer_request: ConnectRequest::new(SERVICE.parse().unwrap()),
        expected: Arc::new([id("destination")]),
        inner_request: ConnectRequest::new("hang:1".parse().unwrap()),
    };
    let open = networks
        .pool
        .open_via_gateway(&networks.key, &networks.dial, request);
    tokio::select! {
        opened = open => panic!("{opened:?}"),
        received = soon(networks.destination.requests.recv()) => assert!(received.is_some()),
    }
    networks.until_idle().await;
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// All data written before the close arrives, however soon the close follows and however slowly it is read.
    #[test]
    fn no_data_is_lost_on_close(
        pieces in proptest::collection::vec(0usize..200_000, 1..12),
        slow in proptest::bool::ANY,
        by_server in proptest::bool::ANY,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (sent, received, outcome) = runtime.block_on(async {
            let networks = Networks::new().await;
            let (listener, target) = listen().await;
            let (application, relay) = networks.connect(target).await;
            let (server, _) = listener.accept().await.unwrap();
            let (mut writer, mut reader) = if by_server { (server, application) } else { (application, server) };
            let sent: Vec<u8> = pieces
                .iter()
                .enumerate()
                .map(|(n, len)| vec![n as u8; *len])
                .collect::<Vec<_>>()
                .concat();
            let all = sent.clone();
            let writing = tokio::spawn(async move {
                let mut rest = &all[..];
                for len in pieces {
                    let (piece, after) = rest.split_at(len);
                    writer.write_all(piece).await.unwrap();
                    rest = after;
                }
                writer.shutdown().await.unwrap();
                writer
            });
            if slow {
                tokio::time::sleep(Duration::from_millis(30)).await;
            }
            let mut received = Vec::new();
            soon(reader.read_to_end(&mut received)).await.unwrap();
            let writer = soon(writing).await.unwrap();
            drop((reader, writer));
            let outcome = soon(relay).await.unwrap();
            networks.until_idle().await;
            (sent, received, outcome)
        });
        prop_assert!(sent == received);
        prop_assert!(matches!(outcome.end, RelayEnd::Finished), "{:?}", outcome);
        let counted = if by_server { outcome.received } else { outcome.sent };
        prop_assert_eq!(counted, sent.len() as u64);
    }
}
