// SPDX-License-Identifier: Apache-2.0
//! Authorization policies on new and established connections.

use std::io::{ErrorKind, Read as _, Write as _};
use std::time::Duration;

use crate::harness::{ATTEMPTS, HANG_TIMEOUT, Node, allow_all, deny_client, echoes, is_reset};

#[tokio::test(flavor = "multi_thread")]
async fn a_denied_client_is_reset_and_the_rule_is_named() {
    let (node, _agent) = Node::start(vec![deny_client("no-client")]).await;
    node.wait_for_policy("no-client").await;
    node.assert_all_reset();
    node.wait_for_log(&[
        "direction=\"inbound\"",
        "denied by policy default/no-client rule[0]",
    ])
    .await;
    node.wait_for_log(&["direction=\"outbound\"", "status 401"])
        .await;
    for labels in [
        ["reporter=\"destination\"", "response_flags=\"DENY\""],
        ["reporter=\"source\"", "response_flags=\"CONNECT\""],
    ] {
        node.wait_for_counter("istio_tcp_connections_failed_total", &labels, ATTEMPTS)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_live_connection_ends_when_a_policy_forbids_it() {
    let (node, _agent) = Node::start(vec![]).await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"still fine").unwrap();
    node.plane.push_policy(deny_client("from-now-on")).await;
    assert!(is_reset(&mut socket));
    node.wait_for_log(&[
        "direction=\"inbound\"",
        "policy changed",
        "default/from-now-on rule[0]",
    ])
    .await;
    node.eventually("counted", |node| {
        node.counter(
            "istio_tcp_connections_failed_total",
            &["response_flags=\"DENY\""],
        ) == 1
    })
    .await;
    node.assert_all_reset();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_that_has_not_arrived_holds_connections_until_it_does() {
    let node = Node::start_with(vec![], vec!["default/later".into()], &[]).await;
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    node.wait_ready().await;
    let mut socket = node.connect().unwrap();
    socket.write_all(b"held").unwrap();
    let mut echo = [0; 4];
    let mut assert_held = || {
        let timeout = Duration::from_millis(200);
        socket.set_read_timeout(Some(timeout)).unwrap();
        let error = socket
            .read(&mut echo)
            .expect_err("the connection was not held");
        assert_eq!(error.kind(), ErrorKind::WouldBlock);
    };
    assert_held();
    let mut dry_run = deny_client("tried-out");
    dry_run.dry_run = true;
    node.plane.push_policy(dry_run).await;
    node.wait_for_policy("tried-out").await;
    assert_held();
    node.plane.push_policy(allow_all("later")).await;
    socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
    socket.read_exact(&mut echo).unwrap();
    assert_eq!(&echo, b"held");
    // The connection is re-evaluated for each new policy, but counted only once.
    let dry_run_denials = node.counter(
        "culvert_authorization_decisions_total",
        &["mode=\"dry-run\"", "result=\"denied\""],
    );
    assert_eq!(dry_run_denials, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_that_never_arrives_denies() {
    let settings = [("POLICY_WAIT_TIMEOUT", "100ms")];
    let node = Node::start_with(vec![], vec!["default/never".into()], &settings).await;
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    node.wait_ready().await;
    node.assert_all_reset();
    node.wait_for_log(&[
        "direction=\"inbound\"",
        "policy default/never",
        "has not arrived",
    ])
    .await;
}
