// SPDX-License-Identifier: Apache-2.0
//! Invalid configuration, a misbehaving node agent, pod removal, and shutdown.

use std::process::Command;

use proto::zds::{KeepWorkload, SnapshotSent, workload_request};

use crate::harness::{Node, echoes, is_reset};
use crate::idle_connections::IdleConnections;

#[test]
fn all_configuration_errors_are_reported_at_once() {
    let output = Command::new(env!("CARGO_BIN_EXE_ztunnel"))
        .env_clear()
        .env("FAKE_CA", "true")
        .env("KEEPALIVE_TIME", "soon")
        .env("XDS_ON_DEMAND", "perhaps")
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(1));
    let text = String::from_utf8(output.stderr).unwrap();
    for variable in ["FAKE_CA", "KEEPALIVE_TIME", "XDS_ON_DEMAND"] {
        assert!(
            text.contains(&format!("\n  {variable}: ")),
            "{variable} in {text}"
        );
    }
}

#[test]
fn help_names_every_variable_and_an_unknown_argument_is_an_error() {
    let run = |argument| {
        Command::new(env!("CARGO_BIN_EXE_ztunnel"))
            .arg(argument)
            .output()
            .unwrap()
    };
    let help = run("help");
    assert!(help.status.success());
    assert!(
        String::from_utf8(help.stdout)
            .unwrap()
            .contains("LOCAL_XDS_PATH")
    );
    assert!(run("version").status.success());
    assert_eq!(run("halp").status.code(), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_misbehaving_agent_is_disconnected_without_affecting_pods() {
    let mut node = Node::start_without_pods(vec![]).await;
    let garbage = node.accept_agent().await;
    garbage.send(&[0xff; 40]).await;
    assert!(garbage.ack_error().await.contains("WorkloadRequest"));
    assert!(garbage.is_closed().await);

    let late = node.accept_agent().await;
    node.send_snapshot(&late).await;
    node.wait_ready().await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"before").unwrap();
    let keep = workload_request::Payload::Keep(KeepWorkload {
        uid: "uid-client".into(),
    });
    assert!(late.request(keep).await.contains("after the snapshot"));
    assert!(late.is_closed().await);
    echoes(&mut socket, b"pods don't notice").unwrap();

    let healthy = node.accept_agent().await;
    // A rollout would delete an unready ztunnel before its replacement is ready.
    assert!(node.get(15021, "/healthz/ready").contains(" 200 "));
    node.send_snapshot(&healthy).await;
    node.wait_ready().await;
    echoes(&mut socket, b"nor now").unwrap();
    assert!(node.is_running());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_missing_from_the_snapshot_is_removed() {
    let (node, agent) = Node::start(vec![]).await;
    drop(agent);
    let next = node.accept_agent().await;
    assert_eq!(next.add("server", &node.server).await, "");
    assert_eq!(
        next.request(workload_request::Payload::SnapshotSent(SnapshotSent {}))
            .await,
        ""
    );
    node.eventually("the client's listener is closed", |node| {
        node.connect().is_err()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_pods_listeners_close_and_its_connections_are_reset() {
    let (node, agent) = Node::start(vec![]).await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"x").unwrap();
    assert_eq!(agent.delete("client").await, "");
    assert!(is_reset(&mut socket));
    node.eventually("the listener is closed", |node| node.connect().is_err())
        .await;
    // The pod can be added again.
    assert_eq!(agent.add("client", &node.client).await, "");
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"x").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn two_pods_cannot_share_one_namespace() {
    let (node, agent) = Node::start(vec![]).await;
    let error = agent.add("other", &node.client).await;
    assert!(error.contains("uid-client"), "{error}");
    node.eventually("not ready", |node| {
        node.get(15021, "/healthz/ready")
            .contains("workload proxy manager")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proxys_own_namespace_cannot_be_added_as_a_pod() {
    let (node, agent) = Node::start(vec![]).await;
    let error = agent.add("other", &node.netns).await;
    assert!(error.contains("this proxy's own"), "{error}");
    node.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_lets_open_connections_end_by_themselves() {
    let (mut node, _agent) = Node::start(vec![]).await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"before").unwrap();
    node.terminate();
    node.eventually("no longer ready", |node| {
        node.get(15021, "/healthz/ready").contains("drain")
    })
    .await;
    node.eventually("no longer accepting", |node| node.connect().is_err())
        .await;
    echoes(&mut socket, b"during").unwrap();
    drop(socket);
    assert!(node.exited().await.success());
    node.wait_for_log(&[
        "connection complete",
        "direction=\"outbound\"",
        "bytes_sent=12",
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_resets_and_logs_open_connections_at_its_deadline() {
    let settings = [("CONNECTION_TERMINATION_DEADLINE", "200ms")];
    let (mut node, _agent) = Node::start_with_settings(&settings).await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"x").unwrap();
    node.terminate();
    assert!(node.exited().await.success());
    assert!(is_reset(&mut socket));
    node.wait_for_log(&[
        "connection complete",
        "direction=\"outbound\"",
        "closed by drain",
    ])
    .await;
    // The inbound side is aborted too, but may see its peer close first.
    node.wait_for_log(&["connection complete", "direction=\"inbound\""])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_signal_skips_the_drain() {
    let (mut node, _agent) = Node::start(vec![]).await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"x").unwrap();
    node.terminate();
    node.eventually("draining", |node| node.log().contains("draining"))
        .await;
    // The harness's drain deadline is ten minutes.
    node.terminate();
    assert!(node.exited().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn closing_many_connections_releases_their_descriptors() {
    let mut idle = IdleConnections::open(1000).await;
    assert!(idle.node.descriptors() >= 2000);
    idle.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsupported_congestion_control_is_reported_at_startup() {
    let node = Node::start_without_pods(vec![]).await;
    let mut other = node.start_successor("other", &[("TUNNEL_CONGESTION_CONTROL", "wishful")]);
    assert!(!other.exited().await.success());
    other
        .wait_for_log("TUNNEL_CONGESTION_CONTROL: the kernel refuses \"wishful\"")
        .await;
}
