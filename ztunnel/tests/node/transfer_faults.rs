// SPDX-License-Identifier: Apache-2.0
//! Connections that do not move in a hot restart: each reason is counted, and a killed process never leaves a tunnel to
//! two owners.

use std::io::ErrorKind;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use capture::Netns;
use capture::seqpacket::{Packet, SeqPacket, SeqPacketListener};
use prost::Message as _;
use proto::handover::{Response, response};
use tempfile::TempDir;
use tokio::sync::{oneshot, watch};

use crate::endpoints::{mesh_config, start_from_config};
use crate::harness::{
    APPLICATION_PORT, CLIENT_IP, CLOSE_LOG, DRAINED_TOTAL, FakeAgent, HANG_TIMEOUT, Node,
    RECEIVED_LOG, SERVER_IP, SHORT_PROBATION, SHORT_SETTLE, Successor, TAKEOVER_LOG, UNKNOWN_IP,
    allow_all, echoes,
};
use crate::raw_tunnel::RawTunnel;
use crate::transfer::Upload;

/// A hot restart between two real processes, in which the test passes on each message about connections.
struct Stepped {
    successor: Successor,
    old: SeqPacket,
    new: SeqPacket,
    _agent: FakeAgent,
    _dir: TempDir,
}

impl Stepped {
    async fn start(node: &Node) -> Self {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("handover");
        let listener = SeqPacketListener::bind(&path).unwrap();
        let successor = node.start_successor("log2", &[("HANDOVER_UDS", path.to_str().unwrap())]);
        let new = tokio::time::timeout(HANG_TIMEOUT, listener.accept()).await;
        let old = SeqPacket::connect(node.handover_socket()).unwrap();
        let (intercepted, channels) = oneshot::channel();
        tokio::spawn(relay_handover(old, new.unwrap().unwrap(), intercepted));
        let agent = node.accept_agent().await;
        node.send_snapshot(&agent).await;
        let (old, new) = channels.await.unwrap();
        Self {
            successor,
            old,
            new,
            _agent: agent,
            _dir: dir,
        }
    }
}

/// Relays the handover protocol, and replaces the channel for connections with one to the test.
async fn relay_handover(
    old: SeqPacket,
    new: SeqPacket,
    intercepted: oneshot::Sender<(SeqPacket, SeqPacket)>,
) -> Option<()> {
    let mut intercepted = Some(intercepted);
    let open = |packet: std::io::Result<Packet>| packet.ok().filter(|packet| !packet.is_eof());
    loop {
        tokio::select! {
            packet = new.recv(1 << 16) => send(&old, &open(packet)?).await.ok()?,
            packet = old.recv(1 << 16) => {
                let mut packet = open(packet)?;
                if let Some(channel) = connections_channel(&mut packet) {
                    let (ours, theirs) = SeqPacket::pair().unwrap();
                    let theirs = theirs.as_fd().try_clone_to_owned().unwrap();
                    let old = SeqPacket::from_received(std::mem::replace(channel, theirs));
                    intercepted.take()?.send((old.unwrap(), ours)).ok()?;
                }
                send(&new, &packet).await.ok()?;
            }
        }
    }
}

fn connections_channel(packet: &mut Packet) -> Option<&mut OwnedFd> {
    let response::Kind::Sockets(sockets) = Response::decode(&*packet.bytes).ok()?.kind? else {
        return None;
    };
    let index = (sockets.names.iter()).position(|name| name == "connections")?;
    packet.fds.get_mut(index)
}

async fn send(channel: &SeqPacket, packet: &Packet) -> std::io::Result<()> {
    let descriptors: Vec<_> = packet.fds.iter().map(|fd| fd.as_fd()).collect();
    channel.send_with(&packet.bytes, &descriptors).await
}

async fn receive(channel: &SeqPacket) -> Packet {
    let packet = tokio::time::timeout(HANG_TIMEOUT, channel.recv(4096)).await;
    let packet = packet.unwrap().unwrap();
    assert!(!packet.is_eof());
    packet
}

async fn pass(from: &SeqPacket, to: &SeqPacket) -> Packet {
    let packet = receive(from).await;
    send(to, &packet).await.unwrap();
    packet
}

/// The last message that was sent before a process is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Sent {
    Offer,
    Accept,
    Commit,
    /// The successor has the commit, and the predecessor has reported that it is done.
    Finished,
}

/// Passes on the messages about a node's only tunnel, until `last` was sent. Returns that one.
async fn run_until(Stepped { old, new, .. }: &Stepped, last: Sent) -> Packet {
    let _begin = (pass(old, new).await, pass(new, old).await);
    if last == Sent::Offer {
        return receive(old).await;
    }
    let state = std::fs::File::from(pass(old, new).await.fds.pop().unwrap());
    if last == Sent::Accept {
        return receive(new).await;
    }
    pass(new, old).await;
    let commit = receive(old).await;
    let mut offered = vec![0; state.metadata().unwrap().len() as usize];
    state.read_exact_at(&mut offered, 0).unwrap();
    let is_offered = |part: &[u8]| offered.windows(part.len()).any(|other| other == part);
    assert!(commit.bytes.len() > 2 * 32, "two secrets");
    assert!(!commit.bytes.windows(16).any(is_offered), "a key leaked");
    if last == Sent::Commit {
        return commit;
    }
    send(new, &commit).await.unwrap();
    receive(old).await
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Process {
    Old,
    New,
}

/// A second user of the keys would show as a surviving tunnel where a reset is expected, or as a TLS error at the peer.
async fn only_the_owner_of_the_keys_continues(killed: Process) {
    for last in [Sent::Offer, Sent::Accept, Sent::Commit, Sent::Finished] {
        let (mut node, _agent) = Node::start_with_settings(&[SHORT_PROBATION]).await;
        let mut tunnel = RawTunnel::connect(&node);
        let stream = tunnel.open(APPLICATION_PORT);
        tunnel.echoes(stream, b"before").unwrap();
        let mut stepped = Stepped::start(&node).await;
        let packet = run_until(&stepped, last).await;
        let survivor = match killed {
            Process::Old => {
                node.kill();
                &stepped.new
            }
            Process::New => {
                stepped.successor.kill();
                &stepped.old
            }
        };
        // As on a direct channel: the survivor cannot send, and reads what was queued for it.
        (socket2::SockRef::from(survivor).shutdown(Shutdown::Read)).unwrap();
        if (last == Sent::Accept) == (killed == Process::New) {
            send(survivor, &packet).await.unwrap();
        }
        drop((packet, stepped.old, stepped.new));

        let owner = match last >= Sent::Commit {
            true => Process::New,
            false => Process::Old,
        };
        let echoed = tunnel.echoes(stream, b"after");
        if owner == killed {
            let kind = echoed.expect_err("the tunnel has no owner").kind();
            use ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
            let is_closed = matches!(kind, BrokenPipe | ConnectionReset | UnexpectedEof);
            assert!(is_closed, "after {last:?}: {kind}");
            continue;
        }
        echoed.unwrap_or_else(|error| panic!("after {last:?}: {error}"));
        tunnel.end(stream);
        let logs = |node: &Node| node.log() + &stepped.successor.log();
        let is_logged = |node: &Node| logs(node).contains("bytes_sent=11 bytes_recv=11 ");
        node.eventually("the access log", is_logged).await;
        assert_eq!(logs(&node).matches(CLOSE_LOG).count(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tunnel_survives_a_killed_predecessor_only_after_the_commit() {
    only_the_owner_of_the_keys_continues(Process::Old).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tunnel_survives_a_killed_successor_only_before_the_commit() {
    only_the_owner_of_the_keys_continues(Process::New).await;
}

/// Requires that only these connections were counted, and that the predecessor serves `socket` and then exits.
async fn assert_drains(node: &mut Node, mut socket: TcpStream, reason: &str, count: u64) {
    let label = format!("reason=\"{reason}\"");
    node.wait_for_counter(DRAINED_TOTAL, &[&label], count).await;
    assert_eq!(node.counter(DRAINED_TOTAL, &[]), count);
    echoes(&mut socket, b"after").unwrap();
    assert!(node.is_running());
    drop(socket);
    assert!(node.exited().await.success());
}

fn open(node: &Node) -> TcpStream {
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"before").unwrap();
    socket
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_drain_if_the_state_versions_differ() {
    let (mut node, _agent) = Node::start_with_settings(&[SHORT_PROBATION]).await;
    let socket = open(&node);
    let stepped = Stepped::start(&node).await;
    // Each process is made to see version 2 in the other's first message.
    let mut begin = receive(&stepped.old).await;
    assert_eq!(begin.bytes[2..4], [0x08, 1]);
    begin.bytes[3] = 2;
    send(&stepped.new, &begin).await.unwrap();
    let mut reply = receive(&stepped.new).await;
    assert!(reply.bytes.ends_with(&[0x10, 1, 0x18, 1, 0x20, 1]));
    *reply.bytes.iter_mut().nth_back(4).unwrap() = 2;
    send(&stepped.old, &reply).await.unwrap();
    assert!(pass(&stepped.old, &stepped.new).await.fds.is_empty());
    node.wait_for_log(&["the old process has state version 2, the new one 1"])
        .await;
    assert_drains(&mut node, socket, "unsupported", 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_drain_if_the_successor_has_too_few_descriptors() {
    let (mut node, _agent) = Node::start(vec![]).await;
    let socket = open(&node);
    let successor = node.start_successor("log2", &[]);
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    successor.wait_for_log(TAKEOVER_LOG).await;
    successor.limit_spare_descriptors(10);
    node.terminate();
    successor
        .wait_for_log("file descriptors and its limit is")
        .await;
    assert_drains(&mut node, socket, "refused", 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_is_still_being_opened_at_the_deadline_drains() {
    let settings = [SHORT_PROBATION, SHORT_SETTLE];
    let mut node = Node::start_with(vec![], vec!["default/late".into()], &settings).await;
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    node.wait_ready().await;
    // It waits for the policy.
    let mut tunnel = RawTunnel::connect(&node);
    let stream = tunnel.open(APPLICATION_PORT);
    node.wait_for_counter("istio_tcp_connections_opened_total", &[], 1)
        .await;
    let _successor = node.upgrade("log2", &[]).await;
    assert_eq!(node.counter(DRAINED_TOTAL, &["reason=\"unsettled\""]), 1);
    node.plane.push_policy(allow_all("late")).await;
    tunnel.echoes(stream, b"at last").unwrap();
    drop(tunnel);
    assert!(node.exited().await.success());
}

/// Relays every stream to one address in a pod.
struct FixedTarget(Netns, SocketAddr);

impl hbone::Handler for FixedTarget {
    async fn connect(self: Arc<Self>, incoming: hbone::Incoming) {
        let socket = self.0.enter(|| TcpStream::connect(self.1));
        let socket = socket.unwrap().unwrap();
        socket.set_nonblocking(true).unwrap();
        let socket = tokio::net::TcpStream::from_std(socket).unwrap();
        let stream = incoming.accept(None).unwrap();
        stream.relay_to(socket, &Arc::default()).await;
    }
}

/// Serves tunnels on `port` of the server's pod, as that pod, and relays its streams to port `to`.
fn serve_tunnel(node: &Node, port: u16, to: u16) {
    let listener = node.server.enter(|| TcpListener::bind((SERVER_IP, port)));
    let listener = listener.unwrap().unwrap();
    listener.set_nonblocking(true).unwrap();
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    let identity = "spiffe://cluster.local/ns/default/sa/server"
        .parse()
        .unwrap();
    let certificate = node.plane.issue(&identity);
    let handler = Arc::new(FixedTarget(node.server.clone(), (SERVER_IP, to).into()));
    tokio::spawn(async move {
        loop {
            let (socket, _) = listener.accept().await.unwrap();
            let (certificate, handler) = (Arc::clone(&certificate), Arc::clone(&handler));
            tokio::spawn(async move {
                let (server, drain) = (hbone::Server::new(<_>::default()), watch::channel(false));
                server.serve(socket, certificate, handler, drain.1).await
            });
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_to_another_network_move_with_their_data_in_flight() {
    let remote = "- {uid: remote, name: remote, namespace: default, serviceAccount: server, network: far, \
                  workloadIps: [10.88.0.1], protocol: HBONE, services: {default/far: {15001: 8080}}, \
                  networkGateway: {destination: far/10.77.0.2, hboneMtlsPort: 15009}}";
    let gateway = "- {uid: gateway, name: gateway, namespace: default, serviceAccount: server, network: far, \
                   workloadIps: [10.77.0.2], protocol: HBONE, services: {}}";
    let service = "- {name: far, namespace: default, hostname: far, vips: [/10.99.0.8], ports: {15001: 8080}, \
                   subjectAltNames: ['spiffe://cluster.local/ns/default/sa/server']}";
    let config = mesh_config(&[remote, gateway], "[]") + service;
    let (mut node, _agent) = start_from_config(&config).await;
    serve_tunnel(&node, 15009, 15010);
    serve_tunnel(&node, 15010, APPLICATION_PORT);
    let mut far = node.connect_from(CLIENT_IP, UNKNOWN_IP).unwrap();
    echoes(&mut far, b"before").unwrap();
    let mut upload = Upload::start(node.connect_from(CLIENT_IP, UNKNOWN_IP).unwrap());
    upload.verify_some();

    let successor = node.start_successor("log2", &[("XDS_ADDRESS", ""), ("LOCAL_XDS", &config)]);
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    successor.wait_for_log(TAKEOVER_LOG).await;
    node.terminate();
    successor.wait_for_log(RECEIVED_LOG).await;
    assert!(node.exited().await.success());

    echoes(&mut far, b"after").unwrap();
    upload.verify_some();
    upload.finish();
    successor.wait_for_log(CLOSE_LOG).await;
}
