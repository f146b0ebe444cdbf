// SPDX-License-Identifier: Apache-2.0
//! Hot restart moves open connections to the new process, and the old one exits. What cannot move drains.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use capture::seqpacket::{Packet, SeqPacket};
use prost::Message as _;
use proto::handover::{Hello, Operators, Request, Response, Serving, request, response};
use proto::zds::{SnapshotSent, workload_request};

use crate::endpoints::{mesh_config, start_node};
use crate::harness::{
    CLOSE_LOG, DRAINED_TOTAL, HANG_TIMEOUT, Node, SHORT_PROBATION, SHORT_SETTLE, TAKEOVER_LOG,
    deny_client, echoes, is_reset,
};

/// Writes a byte sequence to the echo server as fast as the connection takes it.
pub(crate) struct Upload {
    socket: TcpStream,
    stop: Arc<AtomicBool>,
    /// Returns the number of bytes written.
    writer: JoinHandle<usize>,
    verified: usize,
}

impl Upload {
    /// A multiple of the sequence's period.
    const BLOCK: usize = 251 * 256;

    fn sequence() -> Vec<u8> {
        (0..Self::BLOCK).map(|at| (at % 251) as u8).collect()
    }

    pub(crate) fn start(socket: TcpStream) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (mut writer, stopped) = (socket.try_clone().unwrap(), Arc::clone(&stop));
        let writer = std::thread::spawn(move || {
            let (block, mut written) = (Self::sequence(), 0);
            while !stopped.load(Ordering::Relaxed) {
                writer.write_all(&block).unwrap();
                written += block.len();
            }
            writer.shutdown(Shutdown::Write).unwrap();
            written
        });
        Self {
            socket,
            stop,
            writer,
            verified: 0,
        }
    }

    /// Reads enough for a relay to start splicing. Afterwards every buffer on the path fills up.
    pub(crate) fn verify_some(&mut self) {
        let (expected, mut block) = (Self::sequence(), vec![0; Self::BLOCK]);
        for _ in 0..64 {
            self.socket.read_exact(&mut block).unwrap();
            assert!(block == expected, "wrong data after {}", self.verified);
            self.verified += Self::BLOCK;
        }
    }

    /// Returns the number of bytes in each direction.
    pub(crate) fn finish(mut self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        let (expected, mut rest) = (Self::sequence(), Vec::new());
        self.socket.read_to_end(&mut rest).unwrap();
        assert!(rest.chunks(Self::BLOCK).all(|block| block == expected));
        let written = self.writer.join().unwrap();
        assert_eq!(self.verified + rest.len(), written);
        written
    }
}

/// Takes an idle and a saturated connection through two upgrades. Each has `records` access log lines, which contain
/// `marker`.
async fn survives_upgrades(
    mut node: Node,
    settings: &[(&str, &str)],
    records: usize,
    marker: &str,
) {
    let mut idle = node.connect().unwrap();
    echoes(&mut idle, b"before").unwrap();
    let mut upload = Upload::start(node.connect().unwrap());
    upload.verify_some();

    let (mut second, _agent) = node.upgrade("log2", settings).await;
    assert!(node.exited().await.success());
    upload.verify_some();
    let (third, _agent) = node.upgrade("log3", settings).await;
    assert!(second.exited().await.success());
    let moved = format!("culvert_handover_connections_moved_total {}\n", 2 * records);
    let metrics = node.get(15020, "/metrics");
    assert!(metrics.contains(&moved), "{metrics}");
    assert_eq!(node.counter(DRAINED_TOTAL, &[]), 0);

    echoes(&mut idle, b"after").unwrap();
    drop(idle);
    upload.verify_some();
    let uploaded = upload.finish();
    let closed = || -> Vec<String> {
        let log = third.log();
        let lines = log.lines().filter(|line| line.contains(CLOSE_LOG));
        lines.map(str::to_owned).collect()
    };
    node.eventually("the access log", |_| closed().len() == 2 * records)
        .await;
    for bytes in [11, uploaded] {
        let totals = format!("bytes_sent={bytes} bytes_recv={bytes} ");
        let is_match = |line: &&String| {
            line.contains(&totals) && line.contains(marker) && !line.contains("error")
        };
        let lines = closed();
        assert_eq!(lines.iter().filter(is_match).count(), records, "{lines:#?}");
    }
    for log in [node.log(), second.log()] {
        assert!(!log.contains(CLOSE_LOG), "{log}");
    }
    echoes(&mut node.connect().unwrap(), b"new").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn tunnels_move_in_both_roles() {
    let (node, _agent) = Node::start_with_settings(&[SHORT_PROBATION]).await;
    let marker = "dst.hbone_addr=10.77.0.2:8080 dst.service=\"echo.default.svc.cluster.local\"";
    // The number of workers may differ between the processes.
    let settings = [SHORT_PROBATION, ("ZTUNNEL_WORKER_THREADS", "3")];
    survives_upgrades(node, &settings, 2, marker).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn same_node_connections_move() {
    let settings = [SHORT_PROBATION, ("SAME_NODE_SHORTCUT", "true")];
    let (node, _agent) = Node::start_with_settings(&settings).await;
    node.eventually("both certificates", |node| {
        let dump = node.get(15000, "/config_dump?certificates");
        dump.matches("\"Available\"").count() == 2
    })
    .await;
    survives_upgrades(node, &settings, 2, "same-node").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plaintext_connections_move() {
    let config = mesh_config(&[], "[]").replace("protocol: HBONE", "protocol: TCP");
    let settings = [SHORT_PROBATION, ("XDS_ADDRESS", ""), ("LOCAL_XDS", &config)];
    let (node, _agent) = Node::start_with_settings(&settings).await;
    survives_upgrades(node, &settings, 1, "dst.addr=10.77.0.2:8080").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_ends_the_probation_and_the_successor_enforces_policy_changes() {
    let (mut node, _agent) = Node::start(vec![]).await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"before").unwrap();
    let successor = node.start_successor("log2", &[]);
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    successor.wait_for_log(TAKEOVER_LOG).await;
    node.terminate();
    assert!(node.exited().await.success());
    echoes(&mut socket, b"after").unwrap();
    assert_eq!(agent.release("client").await, Ok((1, false)));

    node.plane.push_policy(deny_client("from-now-on")).await;
    assert!(is_reset(&mut socket));
    successor.wait_for_log("default/from-now-on rule[0]").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_move_on_through_a_process_that_was_replaced_before_it_got_them() {
    let (mut node, _agent) = Node::start(vec![]).await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"before").unwrap();
    let mut second = node.start_successor("log2", &[SHORT_PROBATION]);
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    second.wait_for_log(TAKEOVER_LOG).await;
    // It responds only after it has bound the handover socket.
    node.wait_ready().await;
    let third = node.start_successor("log3", &[]);
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    second.wait_for_log("handover complete").await;
    node.terminate();
    assert!(node.exited().await.success());
    assert!(second.exited().await.success());
    echoes(&mut socket, b"after").unwrap();
    drop(socket);
    third.wait_for_log("bytes_sent=11 bytes_recv=11 ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_only_the_successor_denies_is_reset_on_arrival() {
    let (mut node, _agent) = start_node(&[], "[]").await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"before").unwrap();
    let policies = "[{name: deny, namespace: default, scope: Namespace, action: Deny, dryRun: false, rules: [[[\
                    {principals: [{Exact: cluster.local/ns/default/sa/client}]}]]]}]";
    let config = mesh_config(&[], policies);
    let successor = node.start_successor("log2", &[("XDS_ADDRESS", ""), ("LOCAL_XDS", &config)]);
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    successor.wait_for_log(TAKEOVER_LOG).await;
    echoes(&mut socket, b"still in the old process").unwrap();
    node.terminate();
    assert!(is_reset(&mut socket));
    successor.wait_for_log("default/deny rule[0]").await;
    assert!(node.exited().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn tunnels_drain_and_are_counted_if_either_process_uses_the_h2_engine() {
    for (old, new) in [("h2", "native"), ("native", "h2")] {
        let settings = [SHORT_PROBATION, ("HBONE_ENGINE", old)];
        let (mut node, _agent) = Node::start_with_settings(&settings).await;
        let mut socket = node.connect().unwrap();
        echoes(&mut socket, b"before").unwrap();
        let _successor = node.upgrade("log2", &[("HBONE_ENGINE", new)]).await;
        assert_eq!(node.counter(DRAINED_TOTAL, &["reason=\"h2_engine\""]), 2);
        echoes(&mut socket, b"after").unwrap();
        assert!(node.is_running());
        drop(socket);
        assert!(node.exited().await.success());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_that_the_successor_refuses_continue_in_the_predecessor() {
    let (mut node, _agent) = Node::start_with_settings(&[SHORT_PROBATION, SHORT_SETTLE]).await;
    let mut upload = Upload::start(node.connect().unwrap());
    upload.verify_some();
    let successor = node.start_successor("log2", &[]);
    let agent = node.accept_agent().await;
    assert_eq!(agent.add("server", &node.server).await, "");
    let snapshot_sent = workload_request::Payload::SnapshotSent(SnapshotSent {});
    assert_eq!(agent.request(snapshot_sent).await, "");
    node.wait_for_log(&["the successor refused", "does not serve the pod"])
        .await;
    node.eventually("the server's end has moved", |node| {
        let metrics = node.get(15020, "/metrics");
        metrics.contains("culvert_handover_connections_moved_total 1\n")
    })
    .await;
    node.wait_for_counter(DRAINED_TOTAL, &["reason=\"refused\""], 1)
        .await;
    upload.verify_some();
    upload.finish();
    assert!(node.exited().await.success());
    successor.wait_for_log(CLOSE_LOG).await;
    // Each end of the connection is logged once, by the process that had it last.
    for (log, direction) in [(node.log(), "outbound"), (successor.log(), "inbound")] {
        let lines: Vec<_> = log
            .lines()
            .filter(|line| line.contains(CLOSE_LOG))
            .collect();
        assert!(
            matches!(lines[..], [line] if line.contains(direction)),
            "{log}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_continues_in_the_predecessor_if_the_successor_fails_before_the_commit() {
    // A reply that accepts, with state version 1 and support for tunnels.
    const ACCEPT: [u8; 6] = [0x12, 4, 0x10, 1, 0x18, 1];
    for accepts_the_offer in [false, true] {
        let (mut node, _agent) = Node::start_with_settings(&[SHORT_PROBATION]).await;
        let mut upload = Upload::start(node.connect().unwrap());
        upload.verify_some();
        let (_handover, transfer) = take_over(&node).await;
        let _begin = receive(&transfer).await;
        transfer.send(&ACCEPT, None).await.unwrap();
        let offer = receive(&transfer).await;
        assert_eq!(offer.fds.len(), 3, "tunnel, application and state");
        if accepts_the_offer {
            // Makes sending the commit fail, as if this process had been killed.
            (socket2::SockRef::from(&transfer).shutdown(Shutdown::Read)).unwrap();
            transfer.send(&ACCEPT, None).await.unwrap();
        }
        drop((offer, transfer));
        upload.verify_some();
        let totals = format!("bytes_sent={} ", upload.finish());
        assert!(node.exited().await.success());
        let log = node.log();
        assert_eq!(log.matches(CLOSE_LOG).count(), 2, "{log}");
        assert_eq!(log.matches(&totals).count(), 2, "{log}");
    }
}

/// Acts as a successor up to the takeover. Returns the handover channel and the channel for connections.
async fn take_over(node: &Node) -> (SeqPacket, SeqPacket) {
    let handover = SeqPacket::connect(node.handover_socket()).unwrap();
    let hello = Hello {
        version: 1,
        ..Hello::default()
    };
    let mut transfer = None;
    for kind in [
        request::Kind::Hello(hello),
        request::Kind::Operators(Operators {}),
        request::Kind::Serving(Serving {}),
    ] {
        let request = Request { kind: Some(kind) }.encode_to_vec();
        handover.send(&request, None).await.unwrap();
        let packet = receive(&handover).await;
        let response = Response::decode(&*packet.bytes).unwrap();
        if let Some(response::Kind::Sockets(sockets)) = response.kind {
            let mut named = sockets.names.iter().zip(packet.fds);
            transfer = named.find_map(|(name, fd)| (name == "connections").then_some(fd));
        }
    }
    let transfer = SeqPacket::from_received(transfer.unwrap()).unwrap();
    (handover, transfer)
}

async fn receive(channel: &SeqPacket) -> Packet {
    let packet = tokio::time::timeout(HANG_TIMEOUT, channel.recv(4096)).await;
    packet.unwrap().unwrap()
}
