// SPDX-License-Identifier: Apache-2.0
//! Hot restart: no connection is refused or reset during a handover, and a successor that fails has no effect.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use capture::seqpacket::SeqPacket;
use prost::Message as _;
use proto::handover::{Hello, Request, Response, request, response};

use crate::harness::{HANG_TIMEOUT, Node, SHORT_PROBATION, TAKEOVER_LOG, echoes, request_in};

#[tokio::test(flavor = "multi_thread")]
async fn the_predecessor_drains_and_exits_if_the_successor_takes_over_only_the_listeners() {
    let (mut node, _agent) = Node::start_with_settings(&[SHORT_PROBATION]).await;
    let mut before = node.connect().unwrap();
    echoes(&mut before, b"before").unwrap();

    // It closes the channel for connections, as a version that does not know it does.
    let mut successor = node.start_successor("log2", &[("HANDOVER_CONNECTIONS", "false")]);
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    successor.wait_for_log(TAKEOVER_LOG).await;
    for part in ["handed_over=4", "readiness changed"] {
        assert!(successor.log().contains(part), "{}", successor.log());
    }
    let mut after = node.connect().unwrap();
    echoes(&mut after, b"after").unwrap();
    echoes(&mut before, b"meanwhile").unwrap();
    node.wait_ready().await;
    // The successor now serves the admin port, and reports the predecessor's open connections.
    node.eventually("the predecessor's drain report", |node| {
        let dump = node.get(15000, "/config_dump");
        dump.contains("\"secondsSinceHandover\"") && dump.contains("\"default/server\": 1")
    })
    .await;
    let drained = "culvert_handover_connections_drained_total";
    node.eventually("the count of draining connections", |node| {
        node.counter(drained, &["reason=\"unsupported\""]) == 2
    })
    .await;
    // ZDS requests still reach the predecessor's pods.
    assert_eq!(agent.release("client").await, Ok((1, false)));
    assert_eq!(agent.add("client", &node.client).await, "");

    drop(before);
    assert!(node.exited().await.success());
    assert!(node.log().contains("the last connection has ended"));
    assert!(!node.log().contains("connection failed"), "{}", node.log());
    echoes(&mut after, b"still here").unwrap();
    successor.wait_for_log("a predecessor has exited").await;
    drop(after);
    successor.kill();
}

#[tokio::test(flavor = "multi_thread")]
async fn no_connection_is_refused_during_hot_restarts() {
    let (node, _agent) = Node::start_with_settings(&[SHORT_PROBATION]).await;
    let node = Arc::new(node);
    let mut long_lived = node.connect().unwrap();
    echoes(&mut long_lived, b"held").unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let served = [(); 4].map(|()| Arc::new(AtomicU32::new(0)));
    let clients = served.clone().map(|served| {
        let (node, stop) = (Arc::clone(&node), Arc::clone(&stop));
        std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                let mut socket = node.connect().expect("failed to connect");
                echoes(&mut socket, b"knock").expect("failed to echo");
                served.fetch_add(1, Ordering::Relaxed);
            }
        })
    });
    let wait_for_progress = async || {
        for count in &served {
            count.store(0, Ordering::Relaxed);
        }
        node.eventually("20 more connections per client", |_| {
            assert!(!clients.iter().any(|thread| thread.is_finished()));
            served
                .iter()
                .all(|count| count.load(Ordering::Relaxed) > 20)
        })
        .await;
    };
    wait_for_progress().await;
    let mut successors = Vec::new();
    for log in ["log2", "log3"] {
        successors.push(node.upgrade(log, &[SHORT_PROBATION]).await);
        echoes(&mut long_lived, b"moved").unwrap();
        wait_for_progress().await;
    }
    stop.store(true, Ordering::Relaxed);
    for thread in clients {
        thread.join().expect("a client failed");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_without_certificates_waits_until_the_predecessor_exits() {
    let (mut node, _agent) = Node::start(vec![]).await;
    echoes(&mut node.connect().unwrap(), b"before").unwrap();

    let mut successor = node.start_successor("log2", &[("CA_ADDRESS", "https://127.0.0.1:1")]);
    successor.wait_for_log("failures=2").await;
    assert!(
        !successor.log().contains("node agent"),
        "{}",
        successor.log()
    );
    echoes(&mut node.connect().unwrap(), b"meanwhile").unwrap();

    node.terminate();
    assert!(node.exited().await.success());
    successor.wait_for_log("connected to the node agent").await;
    successor.kill();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_predecessor_resumes_if_the_successor_dies() {
    let (mut node, _agent) = Node::start(vec![]).await;
    let mut before = node.connect().unwrap();
    echoes(&mut before, b"before").unwrap();
    let mut successor = node.start_successor("log2", &[]);
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    successor.wait_for_log(TAKEOVER_LOG).await;
    successor.kill();
    drop(agent);
    let mut after = node.connect().unwrap();
    echoes(&mut after, b"after").unwrap();
    echoes(&mut before, b"too").unwrap();
    node.eventually("the readiness port responds again", |node| {
        node.get(15021, "/healthz/ready").contains(" 200 ")
    })
    .await;
    node.wait_for_log(&["the successor failed, resuming service"])
        .await;
    assert!(node.is_running());

    // Another successor can still take over.
    let another = node.start_successor("log3", &[]);
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    another.wait_for_log(TAKEOVER_LOG).await;
    let mut later = node.connect().unwrap();
    echoes(&mut later, b"later").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_in_another_pod_serves_before_it_becomes_ready() {
    for (delay, expected) in [
        ("1h", "\nnot ready, pending: probation"),
        ("1ms", "\nready"),
    ] {
        let (node, _agent) = Node::start_with_settings(&[]).await;
        let pod = node.create_netns();
        let successor = node.start_successor_in(&pod, "log2", &[("HANDOVER_READY_DELAY", delay)]);
        let agent = node.accept_agent().await;
        node.send_snapshot(&agent).await;
        successor.wait_for_log(TAKEOVER_LOG).await;

        echoes(&mut node.connect().unwrap(), b"new").unwrap();
        node.eventually(expected, |_| {
            let response = request_in(&pod, 15021, "GET /healthz/ready", "");
            String::from_utf8_lossy(&response).contains(expected)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_predecessor_in_another_pod_stays_ready_and_resumes_when_the_successor_is_terminated() {
    let (node, _agent) = Node::start_with_settings(&[("HANDOVER_PROBATION", "")]).await;
    let mut successor = node.start_successor_in(&node.create_netns(), "log2", &[]);
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    successor.wait_for_log(TAKEOVER_LOG).await;
    node.wait_for_log(&["stopped accepting", "probation=None"])
        .await;
    assert!(node.get(15021, "/healthz/ready").contains(" 200 "));
    let mut in_successor = node.connect().unwrap();
    echoes(&mut in_successor, b"before").unwrap();

    successor.terminate();
    node.wait_for_log(&["resuming service"]).await;
    echoes(&mut node.connect().unwrap(), b"new").unwrap();
    echoes(&mut in_successor, b"draining").unwrap();
    drop(in_successor);
    assert!(successor.exited().await.success());
    node.eventually("the handover socket", |node| {
        node.handover_socket().exists()
    })
    .await;
}

/// The agent would take it for the newer process, and give it new pods, for which it no longer accepts connections.
#[tokio::test(flavor = "multi_thread")]
async fn a_predecessor_reconnects_to_a_restarted_agent_only_when_its_successor_has_failed() {
    let (node, old_agent) = Node::start_with_settings(&[("HANDOVER_PROBATION", "")]).await;
    let mut successor = node.start_successor_in(&node.create_netns(), "log2", &[]);
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    successor.wait_for_log(TAKEOVER_LOG).await;

    drop(old_agent);
    node.wait_for_log(&["while there is a successor"]).await;
    let log = node.log();
    let (_, since) = log.split_once("not connected to the node agent").unwrap();
    assert!(!since.contains("connected to the node agent"), "{log}");

    successor.kill();
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    echoes(&mut node.connect().unwrap(), b"served again").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_that_fails_before_the_takeover_changes_nothing() {
    let (mut node, _agent) = Node::start(vec![]).await;
    let mut misconfigured = node.start_successor("log2", &[("KEEPALIVE_TIME", "soon")]);
    assert_eq!(misconfigured.exited().await.code(), Some(1));
    // This successor sends its hello but never receives any pods.
    let mut waiting = node.start_successor("log3", &[]);
    let agent = node.accept_agent().await;
    let rejected = send_hello(&node, 1).await;
    assert!(rejected.is_err_and(|reason| reason.contains("just now")));
    waiting.kill();
    drop(agent);
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"as before").unwrap();
    assert!(node.get(15021, "/healthz/ready").contains(" 200 "));
    assert!(node.is_running());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_version_or_malformed_hello_is_rejected_with_the_reason() {
    let (mut node, _agent) = Node::start(vec![]).await;
    let rejected = send_hello(&node, 2).await;
    assert!(rejected.is_err_and(|reason| reason.contains("version 2")));
    let channel = SeqPacket::connect(node.handover_socket()).unwrap();
    channel.send(&[0xff; 30], None).await.unwrap();
    let response = recv_response(&channel).await;
    assert!(matches!(response, Some(response::Kind::Refused(_))));
    drop(channel);
    assert_eq!(send_hello_when_idle(&node, 1).await, Ok(()));
    use std::os::unix::fs::MetadataExt as _;
    let mode = std::fs::metadata(node.handover_socket()).unwrap().mode();
    assert_eq!(mode & 0o777, 0o600);
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"as before").unwrap();
    assert!(node.is_running());
}

/// Like [`send_hello`], but retries while the process is busy with the previous caller.
async fn send_hello_when_idle(node: &Node, version: u32) -> Result<(), String> {
    let retrying = async {
        loop {
            match send_hello(node, version).await {
                Err(reason) if reason.contains("just now") => {}
                result => return result,
            }
        }
    };
    let result = tokio::time::timeout(HANG_TIMEOUT, retrying).await;
    result.expect("the process stayed busy")
}

/// Sends a successor's hello with this protocol version. Returns the reason if it is rejected.
async fn send_hello(node: &Node, version: u32) -> Result<(), String> {
    let channel = SeqPacket::connect(node.handover_socket()).unwrap();
    let hello = Request {
        kind: Some(request::Kind::Hello(Hello {
            version,
            pid: 1,
            ..Hello::default()
        })),
    };
    // A busy process rejects the caller without reading the hello, so the send may fail.
    let _ = channel.send(&hello.encode_to_vec(), None).await;
    match recv_response(&channel).await {
        Some(response::Kind::Hello(_)) => Ok(()),
        Some(response::Kind::Refused(rejected)) => Err(rejected.reason),
        other => panic!("{other:?}"),
    }
}

async fn recv_response(channel: &SeqPacket) -> Option<response::Kind> {
    let packet = tokio::time::timeout(HANG_TIMEOUT, channel.recv(4096));
    let packet = packet
        .await
        .expect("timed out waiting for a response")
        .unwrap();
    Response::decode(packet.bytes.as_slice()).unwrap().kind
}
