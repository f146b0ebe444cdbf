// SPDX-License-Identifier: Apache-2.0
//! Pods and hosts that go away: a terminating pod still serves, an exited one loses no bytes, and a vanished peer is noticed.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::topology::{Node, external};
use socket2::{SockFilter, SockRef};

use super::fixture::{Host, USE_WAYPOINT, lab, pod, service, wait_for_waypoint, wait_until_known};
use super::script::pattern;

#[test]
fn a_terminating_pod_serves_while_no_other_is_ready() {
    let slow = pod("meshed/single", Node::B, "")
        .replace("Seconds: 1", "Seconds: 600")
        .replace(
            "{name: app,",
            "{name: app, lifecycle: {preStop: {sleep: {seconds: 600}}},",
        );
    let [direct, routed] = [154, 155].map(|last| SocketAddr::from(([10, 96, 0, last], 9000)));
    let ports = "{name: tcp, port: 9000}";
    let services = service("meshed/single", direct.ip(), "", "single", ports)
        + &service(
            "meshed/single-routed",
            routed.ip(),
            USE_WAYPOINT,
            "single",
            ports,
        );
    lab().apply(&(slow + &services)).unwrap();
    wait_until_known(lab(), "meshed/single", "HBONE");
    wait_for_waypoint(lab(), "meshed/single-routed");
    let clients = ["meshed/client", "plain/client"].map(|client| Host::of(lab(), client));
    clients[0].echo_eventually(routed);
    clients[1].echo_eventually(direct);

    lab().delete("pod", "meshed/single").unwrap();
    for node in Node::ALL {
        lab()
            .wait_for_workload(node, "meshed/single", |pod| pod["draining"] == true)
            .unwrap();
    }
    for client in clients {
        client.echo(direct).unwrap();
        client.echo(routed).unwrap();
    }
}

/// Starts a pod, and connects it to a server that reads nothing yet. Returns both sockets.
fn open_from(job: &str, server: &str, to: SocketAddr) -> (TcpStream, TcpStream) {
    open_with_buffer(job, server, to, 16 << 10)
}

/// The kernel doubles the server's `buffer`.
fn open_with_buffer(
    job: &str,
    server: &str,
    to: SocketAddr,
    buffer: usize,
) -> (TcpStream, TcpStream) {
    lab().apply(&pod(job, Node::A, "")).unwrap();
    wait_until_known(lab(), job, "HBONE");
    let listener = Host::of(lab(), server).listen(to.port());
    SockRef::from(&*listener)
        .set_recv_buffer_size(buffer)
        .unwrap();

    let client = Host::of(lab(), job).connect(to).unwrap();
    (client, listener.accept().unwrap().0)
}

/// Whether the CNI plugin is running DEL for the pod.
fn is_in_cni_del(name: &str) -> bool {
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    processes
        .filter_map(|process| std::fs::read_to_string(process.path().join("environ")).ok())
        .any(|environment| {
            environment.contains("CNI_COMMAND=DEL")
                && environment.contains(&format!("K8S_POD_NAME={name}"))
        })
}

fn assert_receives(mut server: TcpStream, size: usize) {
    let mut received = Vec::new();
    let ending = server.read_to_end(&mut received);
    assert!(
        ending.is_ok() && received == pattern(size),
        "{} of {size} bytes, then {ending:?}",
        received.len()
    );
}

/// Deletes a pod, and returns once the plugin has waited for longer than it does with nothing in transit.
fn delete_and_see_the_plugin_wait(pod: &str) {
    lab().delete("pod", pod).unwrap();
    let name = pod.split_once('/').unwrap().1;
    let mut sightings = 0;
    eventually("the plugin waits", HANG_TIMEOUT, || {
        sightings = if is_in_cni_del(name) {
            sightings + 1
        } else {
            0
        };
        ensure!(sightings > 6, "it does not");
        Ok(())
    })
    .unwrap();
}

#[test]
fn cni_del_waits_for_what_the_pod_has_sent() {
    let (mut client, server) =
        open_from("meshed/uploader", "external", (external().v4, 7500).into());
    // More than the server's buffer, and less than ztunnel's.
    client.write_all(&pattern(200_000)).unwrap();
    drop(client);

    delete_and_see_the_plugin_wait("meshed/uploader");
    assert_receives(server, 200_000);
    lab().wait_gone("meshed/uploader").unwrap();
}

/// The bytes that a socket's peer has yet to acknowledge.
fn unacknowledged(job: &str, socket: &TcpStream) -> usize {
    let port = socket.local_addr().unwrap().port();
    let table = Host::of(lab(), job)
        .0
        .enter(|| std::fs::read_to_string("/proc/thread-self/net/tcp"));
    let table = table.unwrap().unwrap();
    let mut rows = table
        .lines()
        .map(|line| Vec::from_iter(line.split_whitespace()));
    let row = rows
        .find(|row| row[1].ends_with(&format!(":{port:04X}")))
        .unwrap();
    usize::from_str_radix(&row[4][..8], 16).unwrap()
}

/// Writes `data` to a server that reads nothing, until the mesh takes no more. Returns how much that was.
fn fill(mut client: &TcpStream, data: &[u8], piece: usize) -> usize {
    let mut written = 0;
    let mut polls = 0;
    eventually("the mesh takes no more", HANG_TIMEOUT, || {
        while capture::socket::unsent(client)? == 0 {
            written += client.write(&data[written..][..piece])?;
            polls = 0;
        }
        polls += 1;
        ensure!(polls > 6, "it has taken {written} bytes");
        Ok(written)
    })
    .unwrap()
}

#[test]
fn little_is_acknowledged_ahead_of_a_server_that_does_not_read() {
    const BUFFER: usize = 64 << 10;
    let outside = (external().v4, 7504).into();
    let far = lab().v4("meshed/far", 7504).unwrap();
    // What the server has read before lets the kernel's buffers grow, and also a tunnel's window, which may reach 4 MiB.
    for (job, server, to, read_before) in [
        ("meshed/ahead-plain", "external", outside, 16 << 20),
        ("meshed/ahead-tunnel", "meshed/far", far, 0),
    ] {
        let (client, mut server) = open_with_buffer(job, server, to, BUFFER);
        std::thread::scope(|scope| {
            scope.spawn(|| (&client).write_all(&vec![0; read_before]).unwrap());
            server.read_exact(&mut vec![0; read_before]).unwrap();
        });

        let written = fill(&client, &pattern(16 << 20), 64 << 10);
        let ahead = written - unacknowledged(job, &client) - 2 * BUFFER;
        assert!(ahead < 1 << 20, "{job}: {ahead} bytes");
    }
}

/// ztunnel's socket then leaves the kernel's table with the last bytes unread.
#[test]
fn cni_del_waits_for_a_server_in_the_mesh_that_has_closed_its_sending_side() {
    let to = lab().v4("meshed/far", 7505).unwrap();
    let (mut client, mut server) = open_from("meshed/half", "meshed/far", to);
    server.shutdown(Shutdown::Write).unwrap();
    assert_eq!(client.read(&mut [0]).unwrap(), 0);
    let data = pattern(16 << 20);
    let written = fill(&client, &data, 4 << 10);
    client.shutdown(Shutdown::Write).unwrap();

    let mut received = Vec::new();
    server.set_nonblocking(true).unwrap();
    eventually("ztunnel acknowledges the rest", HANG_TIMEOUT, || {
        if capture::socket::unsent(&client)? == 0 {
            return Ok(());
        }
        let mut piece = [0; 32 << 10];
        let count = server.read(&mut piece)?;
        received.extend(&piece[..count]);
        anyhow::bail!("the server has read {} of {written} bytes", received.len())
    })
    .unwrap();
    server.set_nonblocking(false).unwrap();

    delete_and_see_the_plugin_wait("meshed/half");
    server.read_to_end(&mut received).unwrap();
    assert!(
        received == data[..written],
        "{} of {written} bytes",
        received.len()
    );
}

#[test]
#[ignore = "waits for the clock"]
fn what_a_stuck_server_loses_ends_in_a_reset() {
    let far = |port| lab().v4("meshed/far", port).unwrap();
    let routed = (super::fixture::Mode::Meshed.routed(), 7038).into();
    let routes = [
        (
            "meshed/lost-plain",
            "external",
            (external().v4, 7506).into(),
        ),
        ("meshed/lost-half", "external", (external().v4, 7507).into()),
        ("meshed/lost-tunnel", "meshed/far", far(7506)),
        ("meshed/lost-routed", "meshed/far", routed),
    ];
    let servers = routes.map(|(job, server, to)| {
        let (mut client, server) = open_from(job, server, to);
        if job == "meshed/lost-half" {
            // Both directions end, and the rest is in the queue of ztunnel's socket.
            server.shutdown(Shutdown::Write).unwrap();
            client.write_all(&pattern(100_000)).unwrap();
        } else {
            fill(&client, &pattern(16 << 20), 64 << 10);
        }
        drop(client);
        lab().delete("pod", job).unwrap();
        (job, server)
    });

    for (job, mut server) in servers {
        lab().wait_gone(job).unwrap();
        let ending = server
            .read_to_end(&mut Vec::new())
            .map_err(|error| error.kind());
        assert_eq!(ending, Err(ErrorKind::ConnectionReset), "{job}");
    }
}

#[test]
#[ignore = "waits for the clock"]
fn a_slow_server_gets_all_for_as_long_as_it_reads() {
    let routed = (super::fixture::Mode::Meshed.routed(), 7037).into();
    let routes = [
        (
            "meshed/slow-plain",
            "external",
            (external().v4, 7508).into(),
        ),
        (
            "meshed/slow-tunnel",
            "meshed/far",
            lab().v4("meshed/far", 7508).unwrap(),
        ),
        ("meshed/slow-routed", "meshed/far", routed),
    ];
    std::thread::scope(|scope| {
        for (job, server, to) in routes {
            scope.spawn(move || {
                let (client, mut server) = open_from(job, server, to);
                let data = pattern(16 << 20);
                let written = fill(&client, &data, 64 << 10);
                drop(client);
                lab().delete("pod", job).unwrap();

                // It takes 42 s, which is longer than data may stand still.
                let mut received = Vec::new();
                let piece = written.div_ceil(42) as u64;
                while (&mut server)
                    .take(piece)
                    .read_to_end(&mut received)
                    .unwrap()
                    > 0
                {
                    #[expect(clippy::disallowed_methods, reason = "a timer is under test")]
                    std::thread::sleep(Duration::from_secs(1));
                }
                assert!(
                    received == data[..written],
                    "{job}: {} of {written} bytes",
                    received.len()
                );
            });
        }
    });
}

#[test]
#[ignore = "waits for the clock"]
fn a_slow_server_in_the_mesh_gets_all_from_a_pod_that_is_gone() {
    let routes = [
        ("meshed/job-direct", lab().v4("meshed/far", 7501).unwrap()),
        (
            "meshed/job-routed",
            (super::fixture::Mode::Meshed.routed(), 7039).into(),
        ),
    ];
    for (job, to) in routes {
        let (mut client, server) = open_from(job, "meshed/far", to);
        // More than the server's buffer, and less than that and a stream's first window, so the pod need not wait.
        client.write_all(&pattern(90_000)).unwrap();
        drop(client);
        lab().delete("pod", job).unwrap();
        lab().wait_gone(job).unwrap();

        // Longer than the time for which the data of a stream that did not end is kept.
        #[expect(clippy::disallowed_methods, reason = "a timer is under test")]
        std::thread::sleep(Duration::from_secs(10));
        assert_receives(server, 90_000);
    }
}

#[test]
#[ignore = "takes minutes"]
fn a_vanished_peer_is_noticed_within_about_a_minute() {
    let entry = format!(
        "{{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {{name: vanishing, namespace: meshed, labels: {{{USE_WAYPOINT}}}}},
          spec: {{hosts: [host-vanishing.lab.example], addresses: [240.240.9.10], resolution: DNS, ports: [{{name: tcp, number: 7503, protocol: TCP}}]}}}}"
    );
    lab().apply(&entry).unwrap();
    wait_for_waypoint(lab(), "meshed/vanishing");

    let routes = [
        ("external", SocketAddr::from((external().v4, 7502))),
        ("resolver", ([240, 240, 9, 10], 7503).into()),
    ];
    let open = routes.map(|(host, to)| {
        let listener = Host::of(lab(), host).listen(to.port());
        let client = Host::of(lab(), "meshed/client").connect(to).unwrap();
        let server = listener.accept().unwrap().0;
        // From now on it ignores all packets.
        SockRef::from(&server)
            .attach_filter(&[SockFilter::new(0x06, 0, 0, 0)])
            .unwrap();
        client
            .set_read_timeout(Some(Duration::from_secs(75)))
            .unwrap();
        (client, server)
    });
    for (mut client, _server) in open {
        assert_eq!(
            client.read(&mut [0]).unwrap_err().kind(),
            ErrorKind::ConnectionReset
        );
    }
}
