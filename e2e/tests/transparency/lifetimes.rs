// SPDX-License-Identifier: Apache-2.0
//! Pods and hosts that go away: a terminating pod still serves, an exited one loses no bytes, and a vanished peer is noticed.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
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
    lab().apply(&pod(job, Node::A, "")).unwrap();
    wait_until_known(lab(), job, "HBONE");
    let listener = Host::of(lab(), server).listen(to.port());
    SockRef::from(&*listener)
        .set_recv_buffer_size(16 << 10)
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

#[test]
fn cni_del_waits_for_what_the_pod_has_sent() {
    let (mut client, server) =
        open_from("meshed/uploader", "external", (external().v4, 7500).into());
    // More than the server's buffer, and less than ztunnel's.
    client.write_all(&pattern(200_000)).unwrap();
    drop(client);

    lab().delete("pod", "meshed/uploader").unwrap();
    let mut sightings = 0;
    eventually("the plugin waits", HANG_TIMEOUT, || {
        sightings = if is_in_cni_del("uploader") {
            sightings + 1
        } else {
            0
        };
        ensure!(sightings > 6, "it does not");
        Ok(())
    })
    .unwrap();

    assert_receives(server, 200_000);
    lab().wait_gone("meshed/uploader").unwrap();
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
