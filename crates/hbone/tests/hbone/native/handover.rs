// SPDX-License-Identifier: Apache-2.0
//! Suspends tunnels and relays, encodes and decodes their state, and resumes them, with either engine as the peer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hbone::wire::{Authority, ConnectRequest};
use hbone::{
    Config, Engine, Handler, Incoming, Meter, Pool, RelayEnd, ResumedStream, Server, SocketPair,
    Stream, SuspendError, SuspendedTunnel, TcpRelayEnd, TunnelKeys, TunnelRegistry, TunnelState,
    relay_socket_pair,
};
use identity::testing::{TestCa, serial};
use identity::{
    FixedCertificates, PeerRole, RevocationChecker, RevocationList, RevocationObserver,
    WorkloadCertificate,
};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};

use super::common::{
    LoopbackDialer, assert_echo, config, echo, id, key, listen, pattern, soon, tcp_pair, until,
};

const ATTACHMENT: Bytes = Bytes::from_static(b"the owner's state");
const NO_LIMIT: Duration = Duration::from_secs(600);

struct NoopObserver;

impl RevocationObserver for NoopObserver {
    fn rejected(&self, _: PeerRole) {}
    fn untracked(&self, _: PeerRole) {}
}

async fn relay(stream: Stream, socket: TcpStream) {
    // A fixed size keeps the kernel from absorbing what an application does not read.
    (socket2::SockRef::from(&socket).set_send_buffer_size(128 << 10)).unwrap();
    if let RelayEnd::Suspended(attachment) = stream.relay_to(socket, &Arc::default()).await.end {
        attachment.set(ATTACHMENT);
    }
}

/// Relays each stream to its authority, once it gets a permit.
struct GatedHandler(Semaphore);

impl Handler for GatedHandler {
    async fn connect(self: Arc<Self>, incoming: Incoming) {
        self.0.acquire().await.unwrap().forget();
        let Authority::Addr(to) = incoming.request.authority else {
            panic!("{incoming:?}");
        };
        let socket = TcpStream::connect(to).await.unwrap();
        relay(incoming.accept(None).unwrap(), socket).await;
    }
}

/// Both ends of a tunnel. Resuming replaces their CRL checker, as another process would.
struct Ends {
    ca: TestCa,
    certificates: [Arc<WorkloadCertificate>; 2],
    registry: TunnelRegistry,
    pool: Pool,
    server: Server,
    handler: Arc<GatedHandler>,
    address: SocketAddr,
    dial: LoopbackDialer,
    resumed_crls: RevocationChecker,
}

impl Ends {
    async fn start(client: Engine, server: Engine, permits: usize) -> Arc<Self> {
        // A key update is then almost always queued or in flight.
        let config = |engine| Config {
            engine,
            records_per_key: 3,
            ..config()
        };
        let (ca, crls) = (TestCa::new("root"), RevocationChecker::new(NoopObserver));
        let certificates = ["client", "server"].map(|name| ca.issue_with_crl(&id(name), &crls));
        let source: FixedCertificates = [Arc::clone(&certificates[0])].into_iter().collect();
        let (registry, (listener, address)) = (TunnelRegistry::default(), listen().await);
        let ends = Arc::new(Self {
            pool: Pool::with_registry(config(client), Arc::new(source), registry.clone()),
            server: Server::with_registry(config(server), registry.clone()),
            handler: Arc::new(GatedHandler(Semaphore::new(permits))),
            dial: LoopbackDialer::default(),
            resumed_crls: RevocationChecker::new(NoopObserver),
            ca,
            certificates,
            registry,
            address,
        });
        let (server, handler) = (ends.server.clone(), Arc::clone(&ends.handler));
        let certificate = Arc::clone(&ends.certificates[1]);
        tokio::spawn(async move {
            let (socket, _) = listener.accept().await.unwrap();
            let drain = watch::channel(false).1;
            server.serve(socket, certificate, handler, drain).await
        });
        ends
    }

    async fn connect(self: Arc<Self>, to: SocketAddr) -> TcpStream {
        let (key, request) = (key(self.address), ConnectRequest::new(to.into()));
        let opened = soon(self.pool.open(&key, &self.dial, request)).await;
        let (application, captured) = tcp_pair().await;
        tokio::spawn(relay(opened.unwrap().0, captured));
        application
    }

    /// Moves each native end. Returns the total size of their states.
    async fn move_all(&self) -> usize {
        let (tunnels, mut state_size) = (self.registry.tunnels(), 0);
        assert!(!tunnels.is_empty());
        for tunnel in &tunnels {
            let suspended = soon(tunnel.suspend(NO_LIMIT)).await.unwrap();
            state_size += suspended.state.encoded_len();
            self.resume(suspended);
        }
        until(|| self.registry.tunnels().len() == tunnels.len()).await;
        state_size
    }

    fn resume(&self, suspended: SuspendedTunnel) {
        let tunnel = SuspendedTunnel {
            state: TunnelState::decode(&*suspended.state.encode_to_vec()).unwrap(),
            keys: TunnelKeys::decode(&*suspended.keys.encode_to_vec()).unwrap(),
            sockets: suspended.sockets,
        };
        tunnel.state.check(tunnel.sockets.len()).unwrap();
        assert!((tunnel.state.attachments()).all(|state| state == Some(&ATTACHMENT)));
        let crls = Some(&self.resumed_crls);
        let streams = if tunnel.state.is_client() {
            self.pool.resume(tunnel, crls).unwrap()
        } else {
            let (handler, drain) = (Arc::clone(&self.handler), watch::channel(false).1);
            let (streams, serving) = self.server.resume(tunnel, crls, handler, drain).unwrap();
            tokio::spawn(serving);
            streams
        };
        for ResumedStream { stream, socket } in streams {
            tokio::spawn(relay(stream, socket));
        }
    }
}

#[tokio::test]
async fn tunnels_move_in_the_middle_of_transfers_and_key_updates() {
    const STEP: usize = 256 << 10;
    use Engine::{H2, Native};
    for (client, server) in [(Native, Native), (Native, H2), (H2, Native)] {
        let (ends, echo) = (Ends::start(client, server, 100).await, echo().await);
        let mut idle = Arc::clone(&ends).connect(echo).await;
        let mut transfers = Vec::new();
        for seed in 0..3 {
            let (read, mut write) = Arc::clone(&ends).connect(echo).await.into_split();
            tokio::spawn(async move { write.write_all(&pattern(seed, 24 * STEP)).await.unwrap() });
            transfers.push((read, pattern(seed, 24 * STEP)));
        }
        // Neither side of this connection reads, so its data ends up buffered in the tunnel.
        let (listener, to) = listen().await;
        let near = Arc::clone(&ends).connect(to).await;
        let stalled = [near, soon(listener.accept()).await.unwrap().0].map(|socket| {
            let (read, mut write) = socket.into_split();
            tokio::spawn(async move { write.write_all(&pattern(9, 16 * STEP)).await.unwrap() });
            read
        });
        soon(async { while ends.move_all().await < 16 << 10 {} }).await;
        for step in 0..24 {
            ends.move_all().await;
            for (read, expected) in &mut transfers {
                let mut received = vec![0; STEP];
                soon(read.read_exact(&mut received)).await.unwrap();
                assert!(received == expected[step * STEP..][..STEP], "step {step}");
            }
        }
        for mut read in stalled {
            let mut received = Vec::new();
            soon(read.read_to_end(&mut received)).await.unwrap();
            assert!(received == pattern(9, 16 * STEP));
        }
        for (mut read, _) in transfers {
            assert_eq!(soon(read.read(&mut [0])).await.unwrap(), 0);
        }
        assert_echo(&mut idle, 1000).await;
        assert_echo(Arc::clone(&ends).connect(echo).await, 1000).await;
        assert_eq!(ends.dial.count(), 1, "the tunnel stays in the pool");
    }
}

#[tokio::test]
async fn half_closed_connections_move_and_resets_are_mirrored_afterwards() {
    let ends = Ends::start(Engine::Native, Engine::Native, 100).await;
    let (listener, to) = listen().await;
    let mut pairs = Vec::new();
    for client_closes in [true, false, true] {
        let client = Arc::clone(&ends).connect(to).await;
        let server = soon(listener.accept()).await.unwrap().0;
        let (mut closed, mut open) = match client_closes {
            true => (client, server),
            false => (server, client),
        };
        closed.shutdown().await.unwrap();
        assert_eq!(soon(open.read(&mut [0])).await.unwrap(), 0);
        pairs.push((closed, open));
    }
    ends.move_all().await;
    ends.move_all().await;
    let (mut closed, aborted) = pairs.pop().unwrap();
    aborted.set_zero_linger().unwrap();
    drop(aborted);
    assert!(soon(closed.read(&mut [0])).await.is_err());
    for (mut closed, mut open) in pairs {
        open.write_all(b"late").await.unwrap();
        drop(open);
        let mut received = Vec::new();
        soon(closed.read_to_end(&mut received)).await.unwrap();
        assert_eq!(received, b"late");
    }
    until(|| ends.pool.streams() == 0).await;
}

#[tokio::test]
async fn a_tunnel_waits_for_a_stream_that_is_connecting_and_moves_new_requests() {
    let ends = Ends::start(Engine::H2, Engine::Native, 1).await;
    let echo = echo().await;
    let mut first = Arc::clone(&ends).connect(echo).await;
    // The echo follows the request in the tunnel, so the server has seen the request when it returns.
    #[expect(clippy::async_yields_async, reason = "the connect must stay pending")]
    let mut open_another = async |streams| {
        let opening = tokio::spawn(Arc::clone(&ends).connect(echo));
        until(|| ends.pool.streams() == streams).await;
        assert_echo(&mut first, 10).await;
        opening
    };
    let connecting = open_another(2).await;
    let tunnel = ends.registry.tunnels().remove(0);
    let unsettled = tunnel.suspend(Duration::from_millis(1)).await;
    assert!(matches!(unsettled, Err(SuspendError::Unsettled)));

    let suspending = tokio::spawn(async move { tunnel.suspend(NO_LIMIT).await });
    let held = open_another(3).await;
    ends.handler.0.add_permits(2);
    let suspended = soon(suspending).await.unwrap().unwrap();
    assert_eq!(suspended.state.attachments().count(), 2);
    assert!(!held.is_finished());
    ends.resume(suspended);
    for opening in [connecting, held] {
        assert_echo(soon(opening).await.unwrap(), 100_000).await;
    }
}

#[tokio::test]
async fn a_peer_that_is_revoked_after_the_move_loses_its_tunnel() {
    for peer in [0, 1] {
        let ends = Ends::start(Engine::Native, Engine::Native, 1).await;
        let mut application = Arc::clone(&ends).connect(echo().await).await;
        ends.move_all().await;
        assert_echo(&mut application, 10).await;
        let crl = ends.ca.crl(&[serial(&ends.certificates[peer], 0)]);
        let crl = RevocationList::parse(crl.as_bytes()).unwrap();
        assert_eq!(ends.resumed_crls.replace(crl), 1);
        assert!(soon(application.read(&mut [0])).await.is_err());
    }
}

#[tokio::test]
async fn a_relay_between_sockets_keeps_the_bytes_in_its_pipe() {
    const LENGTH: usize = 24 << 20;
    let ((mut client, near), (far, mut server)) = (tcp_pair().await, tcp_pair().await);
    tokio::spawn(async move { client.write_all(&pattern(1, LENGTH)).await.unwrap() });
    // Fixed sizes keep the kernel from absorbing the transfer.
    (socket2::SockRef::from(&far).set_send_buffer_size(64 << 10)).unwrap();
    (socket2::SockRef::from(&server).set_recv_buffer_size(256 << 10)).unwrap();
    let (meter, suspend) = (Arc::new(Meter::new()), AtomicBool::new(false));
    let is_suspended = || suspend.load(Ordering::Relaxed);
    let unsent = None;
    let mut sockets = SocketPair { near, far, unsent };
    let (mut received, mut from_pipes) = (vec![0; LENGTH], 0);
    let (first, rest) = received.split_at_mut(LENGTH * 3 / 4);
    for part in first.chunks_mut(3 << 20) {
        let spliced = meter.spliced();
        let mut relay = Box::pin(relay_socket_pair(sockets, &meter, is_suspended));
        tokio::select! {
            _ = &mut relay => panic!("the relay ended"),
            read = soon(server.read_exact(part)) => read.unwrap(),
        };
        // Polls the relay until the unread socket blocks it.
        let _blocked = tokio::time::timeout(Duration::from_millis(20), &mut relay).await;
        suspend.store(true, Ordering::Relaxed);
        let TcpRelayEnd::Suspended(suspended) = relay.await else {
            panic!("the relay was not suspended");
        };
        suspend.store(false, Ordering::Relaxed);
        if meter.spliced() > spliced {
            from_pipes += suspended.unsent.as_ref().unwrap()[0].len();
        }
        sockets = suspended;
    }
    assert!(from_pipes > 0);
    let relay = relay_socket_pair(sockets, &meter, is_suspended);
    let read = async {
        server.read_exact(rest).await.unwrap();
        assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
        drop(server);
    };
    let (end, ()) = soon(async { tokio::join!(relay, read) }).await;
    assert!(matches!(end, TcpRelayEnd::Ended(outcome) if outcome.sent == LENGTH as u64));
    assert!(received == pattern(1, LENGTH));
}
