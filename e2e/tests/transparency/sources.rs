// SPDX-License-Identifier: Apache-2.0
//! A socket that is bound to a second address of its pod keeps that address towards a server outside the mesh.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::process::Command;

use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::topology::Node;
use socket2::Type;

use super::fixture::{Host, lab, pod, service, wait_for_service, wait_until_known};

const SECOND: Ipv4Addr = Ipv4Addr::new(192, 168, 51, 2);
const SERVER: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);

/// Runs `ip` for each line.
fn ip(host: &Host, commands: &str) {
    for command in commands.lines() {
        let run = || Command::new("ip").args(command.split_whitespace()).status();
        assert!(host.0.enter(run).unwrap().unwrap().success(), "{command}");
    }
}

#[test]
fn a_bound_socket_keeps_its_address_and_the_route_that_it_selects() {
    lab()
        .apply(&(pod("meshed/multi", Node::A, "") + &pod("plain/multi", Node::A, "")))
        .unwrap();
    let vip = IpAddr::from([10, 96, 0, 158]);
    lab()
        .apply(&service(
            "plain/multi",
            vip,
            "",
            "multi",
            "{name: tcp, port: 7600}",
        ))
        .unwrap();
    wait_until_known(lab(), "meshed/multi", "HBONE");
    wait_until_known(lab(), "plain/multi", "TCP");
    wait_for_service(lab(), "plain/multi", |found| {
        found["endpoints"]
            .as_object()
            .is_some_and(|all| !all.is_empty())
    });

    // As Multus sets up source-based routing. Only the second address has a route to the server's.
    let client = Host::of(lab(), "meshed/multi");
    let server = Host::of(lab(), "plain/multi");
    let server_pid = lab().process("plain/multi").unwrap().pid;
    ip(
        &client,
        &format!(
            "link add net1 type veth peer name net1 netns {server_pid}
         address add {SECOND}/24 dev net1
         link set net1 up
         rule add from {SECOND} lookup 200
         route add default via 192.168.51.1 table 200"
        ),
    );
    ip(
        &server,
        &format!(
            "address add 192.168.51.1/24 dev net1
         address add {SERVER}/32 dev lo
         link set net1 up"
        ),
    );
    let bound = |kind| {
        let address = SocketAddr::from((SECOND, 0));
        let socket = client.socket(address, kind);
        socket.bind(&address.into()).unwrap();
        socket
    };

    let listener = server.listen(7600);
    listener.set_nonblocking(true).unwrap();
    for to in [SERVER.into(), vip] {
        // ztunnel reads the pod's addresses at a limited rate.
        let mut sockets = Vec::new();
        eventually(
            &format!("{to} sees the second address"),
            HANG_TIMEOUT,
            || {
                let socket = bound(Type::STREAM);
                socket.connect(&SocketAddr::new(to, 7600).into())?;
                sockets.push(socket);
                let peer = listener.accept()?.1.ip().to_canonical();
                anyhow::ensure!(peer == SECOND, "it sees {peer}");
                Ok(())
            },
        )
        .unwrap();
        while listener.accept().is_ok() {}
    }

    let name_server = SocketAddr::from((SERVER, 53));
    let receiver = server.socket(name_server, Type::DGRAM);
    receiver.bind(&name_server.into()).unwrap();
    let query = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x01a\x07example\0\0\x01\0\x01";
    let sender = bound(Type::DGRAM);
    sender.send_to(query, &name_server.into()).unwrap();
    let (_, peer) = UdpSocket::from(receiver).recv_from(&mut [0; 512]).unwrap();
    assert_eq!(peer.ip(), SECOND, "a DNS query");
}
