// SPDX-License-Identifier: Apache-2.0
//! Bounds on the time and memory that ztunnel takes. Needs root. Run them one at a time on a quiet machine.
#![expect(
    clippy::unwrap_used,
    reason = "what a benchmark needs and does not get fails it"
)]

#[allow(dead_code, reason = "shared with the tests, which use all of it")]
#[path = "../../tests/node/control_plane.rs"]
mod control_plane;
#[path = "../../tests/node/crowd.rs"]
mod crowd;
#[allow(dead_code, reason = "shared with the tests, which use all of it")]
#[path = "../../tests/node/endpoints.rs"]
mod endpoints;
#[allow(dead_code, reason = "shared with the tests, which use all of it")]
#[path = "../../tests/node/harness.rs"]
mod harness;

use std::io::Read as _;
use std::net::{Ipv4Addr, TcpStream};
use std::time::{Duration, Instant};

use harness::{HANG_TIMEOUT, Node, echoes};

#[tokio::test(flavor = "multi_thread")]
async fn an_endpoint_that_never_answers_costs_thirty_connections_less_than_nine_seconds() {
    let (node, _agent) = endpoints::node(&[endpoints::GONE], "[]").await;
    let start = Instant::now();
    endpoints::all_work(&node, 30);
    let took = start.elapsed();
    println!("30 connections: {took:?}");
    // One attempt of 3 s, and one more for each ejection that expires.
    assert!(took < Duration::from_secs(9));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_signal_ends_the_process_before_the_drain_deadline() {
    let settings = [("CONNECTION_TERMINATION_DEADLINE", "5s")];
    let (mut node, _agent) = Node::start_with_settings(&settings).await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"x").unwrap();
    node.terminate();
    node.logged(&["draining"]).await;
    let start = Instant::now();
    node.terminate();
    assert!(node.exited().await.success());
    let took = start.elapsed();
    println!("exit after the second signal: {took:?}");
    assert!(took < Duration::from_secs(4));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_dns_connection_is_closed_on_time() {
    let (node, _agent) = Node::start_with_settings(&[("DNS_TCP_IDLE_TIMEOUT", "5s")]).await;
    let connect = || TcpStream::connect((Ipv4Addr::LOCALHOST, 15053));
    let mut socket = node.client.enter(connect).unwrap().unwrap();
    socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
    let start = Instant::now();
    assert_eq!(socket.read(&mut [0]).unwrap(), 0);
    let took = start.elapsed();
    println!("closed after {took:?}");
    assert!((Duration::from_secs(3)..Duration::from_secs(7)).contains(&took));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crowd_takes_little_memory_and_gives_it_back() {
    const CONNECTIONS: u64 = 3000;
    let mut crowd = crowd::Crowd::open(CONNECTIONS).await;
    let before = crowd.memory_before;
    // Both sides are in this one process.
    let is_small = |node: &Node| node.memory() < before + 3 * CONNECTIONS;
    crowd
        .node
        .eventually("less than 1.5 KiB for each side", is_small)
        .await;
    let open = crowd.node.memory();
    crowd.close().await;
    let is_back = |node: &Node| node.memory() < before.midpoint(open);
    crowd
        .node
        .eventually("most of the memory is back", is_back)
        .await;
    let after = crowd.node.memory();
    println!("KiB before, with and after {CONNECTIONS} connections: {before}, {open}, {after}");
}
