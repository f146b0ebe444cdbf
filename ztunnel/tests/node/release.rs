// SPDX-License-Identifier: Apache-2.0
//! A pod that leaves the mesh while its connections are open.

use std::time::{Duration, Instant};

use crate::harness::{HANG_TIMEOUT, Node, echoes, is_reset, plain_server};

#[tokio::test(flavor = "multi_thread")]
async fn a_released_pod_keeps_its_connections_and_serves_late_peers_until_deleted() {
    let (node, agent) = Node::start(vec![]).await;
    let mut before = node.connect().unwrap();
    echoes(&mut before, b"before").unwrap();
    assert_eq!(agent.release("server").await, Ok((1, false)));
    echoes(&mut before, b"meanwhile").unwrap();
    // The client's workload state is not updated yet, so it still uses HBONE.
    let mut late = node.connect().unwrap();
    echoes(&mut late, b"late").unwrap();
    assert_eq!(agent.release("server").await, Ok((2, false)));
    node.eventually("shown as draining", |node| {
        node.get(15000, "/config_dump").contains("\"Draining\"")
    })
    .await;

    node.plane.push_address(plain_server()).await;
    let wait_for_status = async |status| {
        let deadline = Instant::now() + HANG_TIMEOUT;
        while agent.release("server").await != Ok(status) {
            assert!(Instant::now() < deadline, "{}", node.log());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    wait_for_status((2, true)).await;
    echoes(&mut before, b"after").unwrap();
    drop(late);
    wait_for_status((1, true)).await;

    // The node agent deletes the pod at its deadline.
    assert_eq!(agent.delete("server").await, "");
    assert!(is_reset(&mut before));
    node.wait_for_log(&[
        "connection complete",
        "direction=\"inbound\"",
        "connection closed because its pod is no longer served here",
    ])
    .await;
    assert!(agent.release("server").await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_pod_that_is_added_again_is_served_as_before() {
    let (node, agent) = Node::start(vec![]).await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"before").unwrap();
    assert_eq!(agent.release("client").await, Ok((1, false)));
    assert_eq!(agent.add("client", &node.client).await, "");
    assert!(!node.get(15000, "/config_dump").contains("\"Draining\""));
    echoes(&mut socket, b"after").unwrap();
    let mut another = node.connect().unwrap();
    echoes(&mut another, b"another").unwrap();
}
