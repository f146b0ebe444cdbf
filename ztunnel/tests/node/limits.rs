// SPDX-License-Identifier: Apache-2.0
//! Resource limits of a pod and of the process: excess connections are refused with a reason, and service recovers
//! afterwards.

use std::io::Read as _;
use std::time::Instant;

use crate::harness::{Node, SERVER_IP, connect_was_reset, echoes};

const CLIENT_ID: &str = "spiffe://cluster.local/ns/default/sa/client";

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_at_its_connection_limit_refuses_connections_until_some_close() {
    let settings = [
        ("MAX_CONNECTIONS_PER_POD", "4"),
        ("ZTUNNEL_WORKER_THREADS", "1"),
    ];
    let (node, _agent) = Node::start_with_env(vec![], &settings).await;
    // The server's pod counts 4: the single worker's tunnel and its three streams.
    let mut open: Vec<_> = (0..3).map(|_| node.connect().unwrap()).collect();
    for socket in &mut open {
        echoes(socket, b"x").unwrap();
    }
    let start = Instant::now();
    for _ in 0..10 {
        assert!(connect_was_reset(node.connect()));
    }
    let line = node
        .wait_for_log(&[
            "connection failed",
            "direction=\"inbound\"",
            "MAX_CONNECTIONS_PER_POD",
        ])
        .await;
    assert!(line.contains("the pod has 4 connections already"), "{line}");
    assert!(
        line.contains(&format!("src.identity=\"{CLIENT_ID}\"")),
        "{line}"
    );
    node.eventually("all are counted", |node| {
        let reason = ["reason=\"connections\""];
        // Some back-to-back connections also exceed the limit of the client's pod.
        let failed = ["response_flags=\"LIMIT\""];
        node.counter("culvert_connections_refused_total", &reason) == 10
            && node.counter("istio_tcp_connections_failed_total", &failed) == 10
    })
    .await;
    let logged = node.log().matches("MAX_CONNECTIONS_PER_POD)").count();
    // The log is rate-limited per second.
    let seconds = start.elapsed().as_secs() as usize + 1;
    assert!(
        logged < 10 * seconds,
        "logged {logged} times in {seconds} s"
    );
    let dump = node.get(15000, "/config_dump");
    let body: serde_json::Value =
        serde_json::from_str(dump.split_once("\r\n\r\n").unwrap().1).unwrap();
    let limiter = &body["limits"]["default/server"]["connections"];
    assert_eq!(limiter["most"], 4);
    assert!(limiter["refused"].as_u64() > Some(0), "{limiter}");
    let failures = body["refusals"].as_array().unwrap();
    assert!(
        failures
            .iter()
            .any(|failure| failure["flag"] == "LIMIT" && failure["srcIdentity"] == CLIENT_ID),
        "{failures:?}"
    );
    drop(open);
    node.eventually("connections are accepted again", |node| {
        node.connect()
            .is_ok_and(|mut socket| echoes(&mut socket, b"x").is_ok())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_handshakes_are_limited_and_established_tunnels_do_not_count() {
    let (node, _agent) =
        Node::start_with_env(vec![], &[("MAX_HALF_OPEN_TUNNELS_PER_POD", "2")]).await;
    let mut before = node.connect().unwrap();
    echoes(&mut before, b"x").unwrap();
    let tunnel_port = (SERVER_IP, 15008).into();
    let mut idle: Vec<_> = (0..2)
        .map(|_| node.connect_direct(tunnel_port).unwrap())
        .collect();
    // A new connection evicts the oldest pending handshake.
    let newest = node.connect_direct(tunnel_port).unwrap();
    let mut byte = [0];
    assert_eq!(idle.remove(0).read(&mut byte).unwrap(), 0);
    let line = node
        .wait_for_log(&["connection failed", "MAX_HALF_OPEN_TUNNELS_PER_POD"])
        .await;
    assert!(
        line.contains("dst.addr=10.77.0.2:15008") && line.contains("direction=\"inbound\""),
        "{line}"
    );
    echoes(&mut before, b"still there").unwrap();
    assert_eq!(
        node.counter(
            "culvert_connections_refused_total",
            &["reason=\"half_open_tunnels\""]
        ),
        1
    );
    drop((idle, newest));
    node.eventually("no handshake is pending", |node| {
        let dump = node.get(15000, "/config_dump");
        let body: serde_json::Value =
            serde_json::from_str(dump.split_once("\r\n\r\n").unwrap().1).unwrap();
        body["limits"]["default/server"]["halfOpenTunnels"]["open"] == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn descriptor_exhaustion_is_logged_and_the_process_recovers() {
    let (mut node, _agent) = Node::start(vec![]).await;
    echoes(&mut node.connect().unwrap(), b"x").unwrap();
    node.limit_descriptors(node.descriptors());
    let waiting: Vec<_> = (0..20).filter_map(|_| node.connect().ok()).collect();
    node.wait_for_log(&["cannot accept: the process is out of resources"])
        .await;
    node.limit_descriptors(1000);
    node.wait_for_log(&["accepting again", "failed="]).await;
    assert!(node.counter("culvert_accept_exhausted_total", &["listener=\"outbound\""]) > 0);
    drop(waiting);
    echoes(&mut node.connect().unwrap(), b"as before").unwrap();
    assert!(node.is_running());
}
