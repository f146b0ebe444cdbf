// SPDX-License-Identifier: Apache-2.0
//! What policies do to connections, at the start and later.

use std::io::{ErrorKind, Read as _, Write as _};
use std::time::Duration;

use crate::harness::{ATTEMPTS, HANG_TIMEOUT, Node, allow_all, deny_client, echoes, is_reset};

#[tokio::test(flavor = "multi_thread")]
async fn a_denied_client_is_reset_and_the_rule_is_named() {
    let (node, _agent) = Node::start(vec![deny_client("no-client")]).await;
    node.until_policy("no-client").await;
    node.assert_all_refused();
    node.logged(&[
        "direction=\"inbound\"",
        "denied by policy default/no-client rule[0]",
    ])
    .await;
    node.logged(&["direction=\"outbound\"", "status 401"]).await;
    for labels in [
        ["reporter=\"destination\"", "response_flags=\"DENY\""],
        ["reporter=\"source\"", "response_flags=\"CONNECT\""],
    ] {
        node.until_counted("istio_tcp_connections_failed_total", &labels, ATTEMPTS)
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
    node.logged(&[
        "direction=\"inbound\"",
        "policy changed",
        "default/from-now-on rule[0]",
    ])
    .await;
    node.eventually("counted", |node| {
        node.counted(
            "istio_tcp_connections_failed_total",
            &["response_flags=\"DENY\""],
        ) == 1
    })
    .await;
    node.assert_all_refused();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_that_has_not_arrived_holds_connections_until_it_does() {
    let node = Node::start_with(vec![], vec!["default/later".into()], &[]).await;
    let agent = node.accept_agent().await;
    node.hand_over(&agent).await;
    node.until_ready().await;
    let mut socket = node.connect().unwrap();
    socket.write_all(b"held").unwrap();
    let mut echo = [0; 4];
    let mut assert_held = || {
        let moment = Duration::from_millis(200);
        socket.set_read_timeout(Some(moment)).unwrap();
        let error = socket.read(&mut echo).expect_err("was not held");
        assert_eq!(error.kind(), ErrorKind::WouldBlock);
    };
    assert_held();
    let mut tried_out = deny_client("tried-out");
    tried_out.dry_run = true;
    node.plane.push_policy(tried_out).await;
    node.until_policy("tried-out").await;
    assert_held();
    node.plane.push_policy(allow_all("later")).await;
    socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
    socket.read_exact(&mut echo).unwrap();
    assert_eq!(&echo, b"held");
    // Looked at once for each policy that came meanwhile, it is one connection all the same.
    let tried_out = node.counted(
        "culvert_authorization_decisions_total",
        &["mode=\"dry-run\"", "result=\"denied\""],
    );
    assert_eq!(tried_out, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_that_never_arrives_denies() {
    let settings = [("POLICY_WAIT_TIMEOUT", "100ms")];
    let node = Node::start_with(vec![], vec!["default/never".into()], &settings).await;
    let agent = node.accept_agent().await;
    node.hand_over(&agent).await;
    node.until_ready().await;
    node.assert_all_refused();
    node.logged(&[
        "direction=\"inbound\"",
        "policy default/never",
        "has not arrived",
    ])
    .await;
}
