// SPDX-License-Identifier: Apache-2.0
//! Bounds on the time and memory that ztunnel takes. Needs root. Run them one at a time on a quiet machine.
#![expect(
    clippy::unwrap_used,
    reason = "a failed setup step must fail the benchmark"
)]

#[allow(dead_code, reason = "shared with the tests, which use all of it")]
#[path = "../../tests/node/control_plane.rs"]
mod control_plane;
#[allow(dead_code, reason = "shared with the tests, which use all of it")]
#[path = "../../tests/node/endpoints.rs"]
mod endpoints;
#[allow(dead_code, reason = "shared with the tests, which use all of it")]
#[path = "../../tests/node/harness.rs"]
mod harness;
#[path = "../../tests/node/idle_connections.rs"]
mod idle_connections;
#[path = "../../tests/node/two_nodes.rs"]
mod two_nodes;

mod upgrade_stall;

use std::io::Read as _;
use std::net::{Ipv4Addr, TcpStream};
use std::time::{Duration, Instant};

use harness::{HANG_TIMEOUT, Node, echoes};

#[tokio::test(flavor = "multi_thread")]
async fn thirty_connections_take_under_nine_seconds_with_an_unresponsive_endpoint() {
    let (node, _agent) = endpoints::start_node(&[endpoints::UNREACHABLE], "[]").await;
    let start = Instant::now();
    endpoints::assert_connections_work(&node, 30);
    let elapsed = start.elapsed();
    println!("30 connections: {elapsed:?}");
    // One attempt of 3 s, and one more for each ejection that expires.
    assert!(elapsed < Duration::from_secs(9));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_signal_ends_the_process_before_the_drain_deadline() {
    let settings = [("CONNECTION_TERMINATION_DEADLINE", "5s")];
    let (mut node, _agent) = Node::start_with_settings(&settings).await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"x").unwrap();
    node.terminate();
    node.wait_for_log(&["draining"]).await;
    let start = Instant::now();
    node.terminate();
    assert!(node.exited().await.success());
    let elapsed = start.elapsed();
    println!("exit after the second signal: {elapsed:?}");
    assert!(elapsed < Duration::from_secs(4));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_dns_connection_is_closed_on_time() {
    let (node, _agent) = Node::start_with_settings(&[("DNS_TCP_IDLE_TIMEOUT", "5s")]).await;
    let connect = || TcpStream::connect((Ipv4Addr::LOCALHOST, 15053));
    let mut socket = node.client.enter(connect).unwrap().unwrap();
    socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
    let start = Instant::now();
    assert_eq!(socket.read(&mut [0]).unwrap(), 0);
    let elapsed = start.elapsed();
    println!("closed after {elapsed:?}");
    assert!((Duration::from_secs(3)..Duration::from_secs(7)).contains(&elapsed));
}

#[tokio::test(flavor = "multi_thread")]
async fn many_concurrent_connections_use_little_memory_and_release_it() {
    const CONNECTIONS: u64 = 3000;
    let mut burst = idle_connections::IdleConnections::open(CONNECTIONS).await;
    let before = burst.memory_before;
    // Both sides are in this one process.
    let is_small = |node: &Node| node.memory() < before + 3 * CONNECTIONS;
    burst
        .node
        .eventually("less than 1.5 KiB for each side", is_small)
        .await;
    let open = burst.node.memory();
    burst.close().await;
    let is_released = |node: &Node| node.memory() < before.midpoint(open);
    burst
        .node
        .eventually("most of the memory is released", is_released)
        .await;
    let after = burst.node.memory();
    println!("KiB before, with and after {CONNECTIONS} connections: {before}, {open}, {after}");
}
