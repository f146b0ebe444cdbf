// SPDX-License-Identifier: Apache-2.0
//! The same-node shortcut, which connects two pods without a tunnel. It must be enabled, enforces the same policies,
//! and is never reported as mTLS.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

use crate::harness::{ATTEMPTS, FakeAgent, Node, SERVER_IP, deny_client, echoes, is_reset};

const OPENED_TOTAL: &str = "istio_tcp_connections_opened_total";
const PLAINTEXT: &str = "connection_security_policy=\"none\"";
const MTLS: &str = "connection_security_policy=\"mutual_tls\"";
const CLIENT_ID: &str = "spiffe://cluster.local/ns/default/sa/client";
const SERVER_ID: &str = "spiffe://cluster.local/ns/default/sa/server";

/// Starts a node with these settings and waits for both certificates.
async fn start(settings: &[(&str, &str)]) -> (Node, FakeAgent) {
    let (node, agent) = Node::start_with_env(vec![], settings).await;
    node.eventually("both certificates", |node| {
        let dump = node.get(15000, "/config_dump?certificates");
        dump.matches("\"Available\"").count() == 2
    })
    .await;
    (node, agent)
}

async fn start_with_shortcut() -> (Node, FakeAgent) {
    start(&[("SAME_NODE_SHORTCUT", "true")]).await
}

/// Echoes enough data to switch both directions to bulk mode. Returns the number of bytes.
fn echo_bulk(socket: &TcpStream) -> u64 {
    const BLOCK: usize = 256 << 10;
    const BLOCKS: usize = 64;
    let mut writer = socket.try_clone().unwrap();
    let block: Vec<u8> = (0..BLOCK).map(|byte| (byte % 251) as u8).collect();
    let sent = block.clone();
    let writing = std::thread::spawn(move || {
        for _ in 0..BLOCKS {
            writer.write_all(&sent).unwrap();
        }
    });
    let (mut reader, mut echo) = (socket, vec![0; BLOCK]);
    for _ in 0..BLOCKS {
        reader.read_exact(&mut echo).unwrap();
        assert!(echo == block, "the echoed data differs");
    }
    writing.join().unwrap();
    (BLOCK * BLOCKS) as u64
}

#[tokio::test(flavor = "multi_thread")]
async fn the_two_ends_of_a_same_node_tunnel_run_on_different_workers() {
    let (node, _agent) = start(&[("ZTUNNEL_WORKER_THREADS", "2")]).await;
    // An unrelated tunnel on the server's worker, so that by connection count alone the client's worker would get the
    // next one.
    let _idle = node.connect_direct((SERVER_IP, 15008).into()).unwrap();
    echo_bulk(&node.connect().unwrap());
    let cpu_times = node.worker_cpu_times();
    let total: u64 = cpu_times.iter().sum();
    let busy = cpu_times.iter().filter(|time| **time > total / 5).count();
    assert_eq!(busy, 2, "{cpu_times:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_shortcut_relays_all_data_and_is_reported_as_plaintext() {
    let (node, _agent) = start_with_shortcut().await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"hello").unwrap();
    let total = echo_bulk(&socket) + 5;
    let dump = node.get(15000, "/config_dump");
    assert_eq!(dump.matches("\"SAMENODE\"").count(), 2, "{dump}");
    assert!(dump.contains("allowed: no ALLOW policy applies"), "{dump}");
    socket.shutdown(Shutdown::Write).unwrap();
    let mut rest = Vec::new();
    socket.read_to_end(&mut rest).unwrap();
    assert!(rest.is_empty());

    let (sent, received) = (format!("bytes_sent={total}"), format!("bytes_recv={total}"));
    for direction in ["direction=\"outbound\"", "direction=\"inbound\""] {
        let line = node
            .wait_for_log(&[
                "connection complete",
                direction,
                "transport=\"same-node\"",
                "dst.addr=10.77.0.2:8080",
                "dst.service=\"echo.default.svc.cluster.local\"",
                CLIENT_ID,
                SERVER_ID,
                &sent,
                &received,
            ])
            .await;
        assert!(!line.contains("hbone_addr"), "{line}");
        assert!(!line.contains("error="), "{line}");
    }
    let client = format!("source_principal=\"{CLIENT_ID}\"");
    for reporter in ["reporter=\"source\"", "reporter=\"destination\""] {
        let plain = [reporter, PLAINTEXT, &client, "response_flags=\"-\""];
        assert_eq!(node.counter(OPENED_TOTAL, &plain), 1);
        node.eventually("closed without error", |node| {
            node.counter("istio_tcp_connections_closed_total", &plain) == 1
        })
        .await;
        assert_eq!(
            node.counter("istio_tcp_received_bytes_total", &plain),
            total
        );
        assert_eq!(node.counter("istio_tcp_sent_bytes_total", &plain), total);
        assert_eq!(node.counter(OPENED_TOTAL, &[reporter, MTLS]), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_use_the_tunnel_unless_the_shortcut_is_enabled() {
    for settings in [&[][..], &[("SAME_NODE_SHORTCUT", "elsewhere")][..]] {
        let (node, _agent) = start(settings).await;
        let mut socket = node.connect().unwrap();
        echoes(&mut socket, b"hello").unwrap();
        assert_eq!(node.counter(OPENED_TOTAL, &[PLAINTEXT]), 0);
        assert_eq!(node.counter(OPENED_TOTAL, &[MTLS]), 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_shortcut_can_be_enabled_per_namespace() {
    let (node, _agent) = start(&[("SAME_NODE_SHORTCUT", "other,default")]).await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"hello").unwrap();
    assert_eq!(node.counter(OPENED_TOTAL, &[PLAINTEXT]), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_denies_new_and_established_shortcuts() {
    let (node, _agent) = start_with_shortcut().await;
    let mut live = node.connect().unwrap();
    echoes(&mut live, b"still fine").unwrap();
    node.plane.push_policy(deny_client("no-client")).await;
    node.wait_for_policy("no-client").await;
    assert!(is_reset(&mut live));
    let inbound = ["direction=\"inbound\"", "transport=\"same-node\""];
    let changed = ["policy changed", "default/no-client rule[0]"];
    node.wait_for_log(&[inbound, changed].concat()).await;

    node.assert_all_reset();
    let denied = [
        "error=\"connection closed due to policy rejection: explicitly denied by: default/no-client: denied by policy default/no-client rule[0]",
    ];
    node.wait_for_log(&[&inbound[..], &denied].concat()).await;
    node.wait_for_log(&[
        "direction=\"outbound\"",
        "refused the connection with status 401",
    ])
    .await;
    for (reporter, flag, count) in [
        (
            "reporter=\"destination\"",
            "response_flags=\"DENY\"",
            ATTEMPTS + 1,
        ),
        (
            "reporter=\"source\"",
            "response_flags=\"CONNECT\"",
            ATTEMPTS,
        ),
    ] {
        let labels = [reporter, flag, PLAINTEXT];
        node.wait_for_counter("istio_tcp_connections_failed_total", &labels, count)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_certificate_closes_the_shortcut_until_it_is_reissued() {
    let dir = tempfile::tempdir().unwrap();
    let crl = dir.path().join("crl.pem");
    let path = crl.to_str().unwrap().to_owned();
    let (node, _agent) = start(&[("SAME_NODE_SHORTCUT", "true"), ("CRL_PATH", &path)]).await;
    let mut live = node.connect().unwrap();
    echoes(&mut live, b"still fine").unwrap();
    assert_eq!(node.counter(OPENED_TOTAL, &[PLAINTEXT]), 2);
    // Revoke every certificate issued to the client so far.
    let serials = node.plane.issued(CLIENT_ID);
    std::fs::write(&crl, node.plane.revocation_list(&serials)).unwrap();
    assert!(is_reset(&mut live));
    for direction in ["direction=\"outbound\"", "direction=\"inbound\""] {
        let parts = [direction, "transport=\"same-node\"", "was revoked by"];
        node.wait_for_log(&parts).await;
    }
    let revoked = ["response_flags=\"CERT_REVOKED\"", PLAINTEXT];
    node.wait_for_counter("istio_tcp_connections_closed_total", &revoked, 2)
        .await;
    // Once the client has a new certificate, the shortcut is used again.
    node.eventually("works with a new certificate", |node| {
        node.connect()
            .is_ok_and(|mut socket| echoes(&mut socket, b"again").is_ok())
            && node.counter(OPENED_TOTAL, &[PLAINTEXT]) > 2
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_pod_resets_its_shortcuts() {
    let (node, agent) = start_with_shortcut().await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"hello").unwrap();
    assert_eq!(agent.delete("server").await, "");
    assert!(is_reset(&mut socket));
    node.wait_for_log(&[
        "direction=\"inbound\"",
        "transport=\"same-node\"",
        "its pod is no longer served here",
    ])
    .await;
    let mut late = node.connect();
    assert!(late.as_mut().is_err() || is_reset(late.as_mut().unwrap()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_waits_for_shortcuts() {
    let (mut node, _agent) = start_with_shortcut().await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"hello").unwrap();
    node.terminate();
    node.wait_for_log(&["draining"]).await;
    echoes(&mut socket, b"still open").unwrap();
    drop(socket);
    assert!(node.exited().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_resets_the_remaining_shortcuts_at_its_deadline() {
    let settings = [
        ("SAME_NODE_SHORTCUT", "true"),
        ("CONNECTION_TERMINATION_DEADLINE", "200ms"),
    ];
    let (mut node, _agent) = start(&settings).await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"hello").unwrap();
    node.terminate();
    assert!(is_reset(&mut socket));
    assert!(node.exited().await.success());
    for direction in ["direction=\"outbound\"", "direction=\"inbound\""] {
        let parts = [direction, "transport=\"same-node\"", "closed by drain"];
        node.wait_for_log(&parts).await;
    }
}
