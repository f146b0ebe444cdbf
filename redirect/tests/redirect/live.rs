// SPDX-License-Identifier: Apache-2.0
//! Tests that open connections survive, in both directions, when a running pod joins or leaves the mesh.

use std::net::{SocketAddr, TcpListener, TcpStream};

use crate::support::{
    FAMILIES, NetnsPair, accept, application, assert_no_connection, assert_ping_pong, connect,
    connect_marked, node_ip, options, pod_ip, proxy,
};
use capture::Netns;
use capture::contract::NAT_TABLE;
use capture::socket::original_dst;
use redirect::rules::model::Family;
use redirect::rules::plan::{CaptureScope, pod_plan, reduced_plan};
use redirect::rules::program::ProgramOutcome;
use redirect::rules::{nftables, program};

/// The client and server ends of a connection.
struct Connection(TcpStream, TcpStream);

impl Connection {
    fn open(from: &Netns, to: SocketAddr, server: &TcpListener) -> Self {
        let client = connect(from, to).unwrap();
        Self(client, accept(server).0)
    }

    fn assert_works(&mut self) {
        assert_ping_pong(&mut self.0, &mut self.1);
    }
}

fn capture(pair: &NetnsPair) {
    assert_eq!(
        program::apply(&pair.pod, &pod_plan(&options())).unwrap(),
        ProgramOutcome::Installed
    );
}

fn reduce_capture(pair: &NetnsPair, scope: CaptureScope) {
    let outcome = program::apply(&pair.pod, &reduced_plan(&options(), scope)).unwrap();
    assert!(
        matches!(outcome, ProgramOutcome::Repaired(_)),
        "{outcome:?}"
    );
}

#[test]
fn existing_connections_survive_capture_and_new_ones_are_captured() {
    let pair = NetnsPair::new();
    let (node_server, pod_server) = (application(&pair.node, 8080), application(&pair.pod, 8080));
    let mut connections = Vec::new();
    for family in FAMILIES {
        let node_addr = SocketAddr::new(node_ip(family), 8080);
        let pod_addr = SocketAddr::new(pod_ip(family), 8080);
        connections.push(Connection::open(&pair.pod, node_addr, &node_server));
        connections.push(Connection::open(&pair.node, pod_addr, &pod_server));
    }
    let (outbound, plaintext) = (proxy(&pair.pod, 15001), proxy(&pair.pod, 15006));
    capture(&pair);
    connections.iter_mut().for_each(Connection::assert_works);
    assert_no_connection(&outbound);
    assert_no_connection(&plaintext);
    for family in FAMILIES {
        let node_addr = SocketAddr::new(node_ip(family), 8080);
        let pod_addr = SocketAddr::new(pod_ip(family), 8080);
        Connection::open(&pair.pod, node_addr, &outbound).assert_works();
        Connection::open(&pair.node, pod_addr, &plaintext).assert_works();
    }
}

#[test]
fn connections_survive_the_loss_and_repair_of_the_nat_table() {
    let pair = NetnsPair::new();
    let node_server = application(&pair.node, 8080);
    let to = SocketAddr::new(node_ip(Family::V4), 8080);
    let mut connection = Connection::open(&pair.pod, to, &node_server);
    capture(&pair);
    // Remove only the NAT table: connection tracking continues.
    pair.pod
        .enter(|| nftables::remove(&[NAT_TABLE]))
        .unwrap()
        .unwrap();
    let mut second = Connection::open(&pair.pod, to, &node_server);
    let outcome = program::apply(&pair.pod, &pod_plan(&options())).unwrap();
    assert!(
        matches!(outcome, ProgramOutcome::Repaired(_)),
        "{outcome:?}"
    );
    connection.assert_works();
    second.assert_works();
}

#[test]
fn while_a_pod_leaves_captured_connections_stay_captured_and_new_ones_bypass() {
    let pair = NetnsPair::new();
    // Below the node's range, so that a connection from the peer's address never gets a port that the peer uses.
    let set_ports = || std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "20000 29999");
    pair.pod.enter(set_ports).unwrap().unwrap();
    let (node_server, pod_server) = (application(&pair.node, 8080), application(&pair.pod, 8080));
    let (outbound, plaintext) = (proxy(&pair.pod, 15001), proxy(&pair.pod, 15006));
    let tunnels = proxy(&pair.pod, 15008);
    capture(&pair);
    for family in FAMILIES {
        let node_addr = SocketAddr::new(node_ip(family), 8080);
        let pod_addr = SocketAddr::new(pod_ip(family), 8080);
        let mut egress = Connection::open(&pair.pod, node_addr, &outbound);
        let mut ingress = Connection::open(&pair.node, pod_addr, &plaintext);
        // ztunnel's connection to the application, from the peer's address.
        let client = connect_marked(&pair.pod, pod_addr, Some(node_ip(family)));
        let mut inner = Connection(client, accept(&pod_server).0);

        reduce_capture(&pair, CaptureScope::Inbound);
        Connection::open(&pair.pod, node_addr, &node_server).assert_works();
        let mut late = Connection::open(&pair.node, pod_addr, &plaintext);
        assert_eq!(original_dst(&late.1).unwrap(), pod_addr);

        reduce_capture(&pair, CaptureScope::Nothing);
        Connection::open(&pair.pod, node_addr, &node_server).assert_works();
        Connection::open(&pair.node, pod_addr, &pod_server).assert_works();
        Connection::open(&pair.node, SocketAddr::new(pod_addr.ip(), 15008), &tunnels)
            .assert_works();
        // A late tunnel still reaches the application from the peer's address.
        let client = connect_marked(&pair.pod, pod_addr, Some(node_ip(family)));
        let (server, peer) = accept(&pod_server);
        assert_eq!(peer.ip(), node_ip(family));
        Connection(client, server).assert_works();
        for connection in [&mut egress, &mut ingress, &mut inner, &mut late] {
            connection.assert_works();
        }
        assert_no_connection(&outbound);
        assert_no_connection(&plaintext);
        // The pod is enrolled again.
        let outcome = program::apply(&pair.pod, &pod_plan(&options())).unwrap();
        assert!(
            matches!(outcome, ProgramOutcome::Repaired(_)),
            "{outcome:?}"
        );
        for connection in [&mut egress, &mut ingress, &mut inner, &mut late] {
            connection.assert_works();
        }
        Connection::open(&pair.pod, node_addr, &outbound).assert_works();
    }
}

#[test]
fn connections_opened_after_a_release_survive_rule_removal() {
    let pair = NetnsPair::new();
    let node_server = application(&pair.node, 8080);
    capture(&pair);
    reduce_capture(&pair, CaptureScope::Nothing);
    let to = SocketAddr::new(node_ip(Family::V4), 8080);
    let mut connection = Connection::open(&pair.pod, to, &node_server);
    program::remove(&pair.pod).unwrap();
    connection.assert_works();
    capture(&pair);
    connection.assert_works();
}
