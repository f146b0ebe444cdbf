// SPDX-License-Identifier: Apache-2.0
//! The connection tap: its events and filters, and its end in a drain and in a hot restart.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Instant;

use serde_json::{Value, json};

use crate::harness::{HANG_TIMEOUT, Node, TAKEOVER_LOG, echoes};

/// Opens a tap without a time limit, and returns its events once it is established.
fn tap(node: &Node, filters: &str) -> impl Iterator<Item = Value> + use<> {
    let connect = || TcpStream::connect((Ipv4Addr::LOCALHOST, 15000));
    let mut socket = node.netns.enter(connect).unwrap().unwrap();
    socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
    write!(
        socket,
        "GET /debug/connections?follow=true&{filters} HTTP/1.0\r\n\r\n"
    )
    .unwrap();
    let started = Instant::now();
    let lines = BufReader::new(socket).lines().map(Result::unwrap);
    let mut lines = lines
        .inspect(move |_| assert!(started.elapsed() < HANG_TIMEOUT * 2, "the tap stays open"))
        .skip_while(|line| !line.starts_with('{'))
        .map(|line| serde_json::from_str::<Value>(&line).unwrap());
    assert_eq!(lines.next(), Some(json!({"established": true})));
    lines.filter(|line| line["missed"] != 0)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tap_gets_the_selected_events_and_does_not_delay_a_drain() {
    let (mut node, _agent) = Node::start(vec![]).await;
    let mut inbound = tap(&node, "direction=inbound&from=pod/default/client");
    let mut closed = tap(&node, "direction=outbound&event=closed");
    let denied = tap(&node, "event=denied");
    echoes(&mut node.connect().unwrap(), b"hello").unwrap();

    let opened = inbound.next().unwrap();
    assert_eq!(
        json!([opened["event"], opened["server"]["pod"]]),
        json!(["opened", "server"])
    );
    for (events, direction) in [(&mut inbound, "inbound"), (&mut closed, "outbound")] {
        let event = events.next().unwrap();
        let fields = ["event", "direction", "bytesReceived", "bytesSent"].map(|key| &event[key]);
        assert_eq!(json!(fields), json!(["closed", direction, 5, 5]));
    }
    assert!(
        node.get(15000, "/debug/connections?event=often")
            .contains("invalid parameter event")
    );

    node.terminate();
    assert!(node.exited().await.success());
    assert_eq!(denied.count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn taps_end_as_soon_as_a_successor_accepts_the_connections() {
    let (mut node, _agent) = Node::start_with_settings(&[("HANDOVER_PROBATION", "1h")]).await;
    let mut held = node.connect().unwrap();
    echoes(&mut held, b"before").unwrap();
    let events = tap(&node, "event=denied");
    let mut successor = node.start_successor("log2", &[]);
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    successor.wait_for_log(TAKEOVER_LOG).await;

    assert_eq!(events.count(), 0);
    echoes(&mut held, b"still relayed by the predecessor").unwrap();
    assert!(node.is_running());

    let mut events = tap(&node, "event=opened");
    echoes(&mut node.connect().unwrap(), b"after").unwrap();
    assert_eq!(events.next().unwrap()["direction"], "outbound");
    successor.kill();
}
