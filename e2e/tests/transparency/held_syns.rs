// SPDX-License-Identifier: Apache-2.0
//! Held SYNs: the results of `connect()`, what an inbound SYN may cause or reveal, the bound, and changes of the setting and of ztunnel.

use std::io::ErrorKind::{ConnectionRefused, HostUnreachable, TimedOut};
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::topology::{Node, external};
use socket2::{SockFilter, SockRef, Socket, Type};

use super::fixture::{
    Host, Listener, Mode, USE_WAYPOINT, lab, namespace, pod, service, wait_for_hold,
    wait_for_service, wait_for_waypoint, wait_until_known,
};

const HOLDING: &str = "istio.io/dataplane-mode: ambient";

/// Makes a socket ignore all packets, like a host that is switched off.
fn deafen(socket: &Socket) {
    const RETURN: u16 = 0x06;
    socket
        .attach_filter(&[SockFilter::new(RETURN, 0, 0, 0)])
        .unwrap();
}

/// A listener of `external` that answers no SYN.
fn black_hole(lab: &Lab, port: u16) -> (Listener, SocketAddr) {
    let listener = Host::of(lab, "external").listen(port);
    deafen(&SockRef::from(&*listener));
    (listener, (external().v4, port).into())
}

fn start_connecting(client: &Host, to: SocketAddr) -> Socket {
    let socket = client.socket(to, Type::STREAM);
    socket.set_nonblocking(true).unwrap();
    let _in_progress = socket.connect(&to.into());
    socket
}

#[test]
fn a_missing_host_is_unreachable() {
    let unused = SocketAddr::from(([10, 77, 0, 99], 80));
    for mode in [Mode::Plain, Mode::Held] {
        assert_eq!(
            Host::of(lab(), &mode.pod("near")).try_connect(unused),
            Err(HostUnreachable),
            "{mode:?}"
        );
    }
}

#[test]
fn a_silent_host_leaves_the_timeout_to_the_client() {
    let (listener, address) = black_hole(lab(), 7300);
    let client = Host::of(lab(), "held/near");
    let early = client
        .socket(address, Type::STREAM)
        .connect_timeout(&address.into(), Duration::from_millis(1500));
    assert_eq!(early.map_err(|error| error.kind()), Err(TimedOut));

    // A host that comes back is reached by the same `connect()`.
    let patient = start_connecting(&client, address);
    SockRef::from(&*listener).detach_filter().unwrap();
    eventually("the client is connected", HANG_TIMEOUT, || {
        Ok(patient.peer_addr()?)
    })
    .unwrap();
}

#[test]
fn a_service_without_endpoints_refuses() {
    let address = SocketAddr::from(([10, 96, 0, 150], 80));
    lab()
        .apply(&service(
            "held/empty",
            address.ip(),
            "",
            "nothing",
            "{port: 80}",
        ))
        .unwrap();
    wait_for_service(lab(), "held/empty", |_| true);

    assert_eq!(
        Host::of(lab(), "held/client").try_connect(address),
        Err(ConnectionRefused)
    );
}

#[test]
fn one_source_port_can_reach_two_servers_at_once() {
    // NAT then gives the second connection another source port.
    let client = Host::of(lab(), "held/client");
    let server = Host::of(lab(), "held/far");
    let _open = [7301, 7302].map(|port| {
        let (listener, to) = (server.listen(port), lab().v4("held/far", port).unwrap());
        let socket = client.socket(to, Type::STREAM);
        socket.set_reuse_address(true).unwrap();
        socket
            .bind(&SocketAddr::from(([0; 4], 7303)).into())
            .unwrap();
        socket.connect(&to.into()).unwrap();
        socket.send(b"x").unwrap();

        let mut first = listener.accept().unwrap().0;
        first.read_exact(&mut [0]).unwrap();
        (socket, first)
    });
}

#[test]
fn an_inbound_syn_alone_opens_no_connection() {
    let listener = Host::of(lab(), "held/near").listen(7304);
    let to = lab().v4("held/near", 7304).unwrap();
    let client = Host::of(lab(), "plain/client");

    let never_completed = client.socket(to, Type::STREAM);
    deafen(&never_completed);
    never_completed
        .connect_timeout(&to.into(), Duration::from_millis(100))
        .unwrap_err();
    // The queue is in order, so ztunnel has seen the first SYN before this one.
    client.connect(to).unwrap().write_all(b"second").unwrap();

    let mut received = String::new();
    listener
        .accept()
        .unwrap()
        .0
        .read_to_string(&mut received)
        .unwrap();
    assert_eq!(received, "second");
}

#[test]
fn a_denial_behind_a_waypoint_is_not_taken_for_a_missing_server() {
    let address = SocketAddr::from(([10, 96, 0, 177], 9000));
    let policy = "---\n{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {name: sealed, namespace: held},
        spec: {selector: {matchLabels: {app: sealed}}}}";
    let service = service(
        "held/sealed",
        address.ip(),
        USE_WAYPOINT,
        "sealed",
        "{name: tcp, port: 9000}",
    );
    lab()
        .apply(&(pod("held/sealed", Node::B, "") + &service + policy))
        .unwrap();
    wait_until_known(lab(), "held/sealed", "HBONE");
    lab().wait_for_policy("held/sealed", "held/sealed").unwrap();
    wait_for_waypoint(lab(), "held/sealed");

    // It is refused until the waypoint knows the endpoint.
    let client = Host::of(lab(), "held/client");
    eventually("the handshake completes", HANG_TIMEOUT, || {
        ensure!(client.try_connect(address).is_ok());
        Ok(())
    })
    .unwrap();
    client.echo(address).unwrap_err();
}

#[test]
fn a_denied_client_cannot_tell_an_open_port_from_a_closed_one() {
    let policy = "---\n{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {name: guarded, namespace: held},
        spec: {selector: {matchLabels: {app: guarded}}, action: DENY, rules: [{to: [{operation: {ports: ['9000', '7305']}}]}]}}";
    lab()
        .apply(&(pod("held/guarded", Node::B, "") + policy))
        .unwrap();
    wait_until_known(lab(), "held/guarded", "HBONE");
    lab()
        .wait_for_policy("held/guarded", "held/guarded")
        .unwrap();

    let results = |client| {
        let client = Host::of(lab(), client);
        [9000, 7305, 7306].map(|port| client.try_connect(lab().v4("held/guarded", port).unwrap()))
    };
    for client in ["plain/client", "held/client"] {
        // Denied and open, denied and closed, allowed and closed.
        assert_eq!(
            results(client),
            [Ok(()), Ok(()), Err(ConnectionRefused)],
            "{client}"
        );
        let open = lab().v4("held/guarded", 9000).unwrap();
        Host::of(lab(), client).echo(open).unwrap_err();
    }
}

#[test]
fn a_label_switches_a_running_pod_and_keeps_its_connections() {
    lab().apply(&pod("meshed/switched", Node::A, "")).unwrap();
    wait_until_known(lab(), "meshed/switched", "HBONE");
    let client = Host::of(lab(), "meshed/switched");
    let mut open = client.echo(lab().v4("meshed/far", 9000).unwrap()).unwrap();
    let closed = lab().v4("meshed/far", 7307).unwrap();

    for (label, expected) in [
        ("culvert.io/hold-syn=enabled", Err(ConnectionRefused)),
        ("culvert.io/hold-syn-", Ok(())),
    ] {
        lab().label("pod", "meshed/switched", &[label]).unwrap();
        wait_for_hold(lab(), Node::A, "meshed/switched", expected.is_err());
        eventually("the rules follow", HANG_TIMEOUT, || {
            ensure!(client.try_connect(closed) == expected, "not yet");
            Ok(())
        })
        .unwrap();

        open.write_all(b"x").unwrap();
        open.read_exact(&mut [0]).unwrap();
    }
}

/// One test, because each step disturbs the whole node.
#[test]
fn holding_survives_a_full_queue_and_changes_of_ztunnel() {
    static OWN: SharedLab =
        SharedLab::with_manifest("held-syns", env!("CARGO_BIN_EXE_e2e"), || {
            namespace("held", HOLDING) + &pod("held/client", Node::A, "")
        });
    let lab = OWN.lab();
    wait_until_known(lab, "held/client", "HBONE");
    wait_until_known(lab, "strict/ledger", "HBONE");
    let client = Host::of(lab, "held/client");
    // Its mutual TLS is strict, so an echo shows that the connection was captured.
    let [open, closed] = [9000, 7308].map(|port| lab.v4("strict/ledger", port).unwrap());
    let server = Host::of(lab, "external").listen(7310);
    let outside = SocketAddr::from((external().v4, 7310));
    let wait_until_held = || {
        eventually("a closed port refuses", HANG_TIMEOUT, || {
            ensure!(
                client.try_connect(closed) == Err(ConnectionRefused),
                "not yet"
            );
            Ok(client.echo(open)?)
        })
        .unwrap();
    };
    wait_until_held();

    // Beyond the queue's bound, connections are captured without being held.
    let (black_hole, silent) = black_hole(lab, 7309);
    let mut waiting = Vec::new();
    while client.try_connect(closed).is_err() {
        waiting.extend((0..100).map(|_| start_connecting(&client, silent)));
        assert!(waiting.len() < 3000, "the queue has no bound");
    }
    client.echo(open).unwrap();
    drop((waiting, black_hole));
    wait_until_held();

    let old = lab.upgrade("ztunnel-a", &[]).unwrap();
    while old.is_running() {
        client.echo(open).unwrap();
    }
    assert_eq!(client.try_connect(closed), Err(ConnectionRefused));

    lab.keep_down("ztunnel-a").unwrap();
    // The listeners of a killed process close with its last thread. Until then they accept, and nothing is forwarded.
    eventually("the pod refuses", HANG_TIMEOUT, || {
        ensure!(client.try_connect(outside) == Err(ConnectionRefused));
        Ok(())
    })
    .unwrap();
    server.set_nonblocking(true).unwrap();
    let accepted = server.accept().map(drop).map_err(|error| error.kind());
    assert_eq!(
        accepted,
        Err(std::io::ErrorKind::WouldBlock),
        "no attempt may leave in plaintext"
    );
    lab.allow_start("ztunnel-a").unwrap();
    wait_until_held();
}
