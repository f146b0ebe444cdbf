// SPDX-License-Identifier: Apache-2.0
//! Changes of a Service's waypoint, and of that waypoint's pods, reach open connections and fail no call.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use anyhow::ensure;
use e2e::handle::waypoints::Waypoint;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::topology::Node;

use super::fixture::{
    Host, WAYPOINT, lab, read_head, service, wait_for_service, wait_for_waypoint, wait_until_known,
};

const PORTS: &str = "{name: http, port: 80, targetPort: 8080}, {name: tcp, port: 9000}";

/// Returns the response's head.
fn head_request(stream: &mut TcpStream) -> String {
    stream
        .write_all(b"HEAD / HTTP/1.1\r\nhost: app\r\n\r\n")
        .unwrap();
    let head = read_head(stream).unwrap();
    assert!(head.starts_with("http/1.1 200"), "{head}");
    head
}

#[test]
fn a_connection_that_skips_a_new_waypoint_is_drained() {
    let address = SocketAddr::from(([10, 96, 0, 151], 9000));
    let labelled = |labels| service("meshed/later", address.ip(), labels, "near", PORTS);
    lab().apply(&labelled("")).unwrap();
    wait_for_service(lab(), "meshed/later", |_| true);
    let client = Host::of(lab(), "meshed/client");
    let mut skipping = client.echo_eventually(address);
    let mut to_pod = client.echo(lab().v4("meshed/near", 9000).unwrap()).unwrap();

    lab().apply(&labelled("istio.io/use-waypoint: wp")).unwrap();
    wait_for_waypoint(lab(), "meshed/later");
    let mut through_waypoint = client.echo_eventually(address);

    assert_eq!(
        skipping.read(&mut [0]).unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
    for other in [&mut to_pod, &mut through_waypoint] {
        other.write_all(b"x").unwrap();
        other.read_exact(&mut [0]).unwrap();
    }
}

/// Deploys a waypoint with a long grace period, and a Service behind it. Returns the manifest of a second pod.
fn deploy(waypoint: Waypoint, address: SocketAddr) -> String {
    let with_grace = |manifest: String| {
        manifest
            .replace("Seconds: 5\n", "Seconds: 120\n")
            .replace("value: \"5\"", "value: \"120\"")
    };
    let name = format!("meshed/behind-{}", waypoint.name);
    let label = format!("istio.io/use-waypoint: {}", waypoint.name);
    lab()
        .apply(
            &(with_grace(waypoint.manifest())
                + &service(&name, address.ip(), &label, "near", PORTS)),
        )
        .unwrap();
    wait_until_known(lab(), &waypoint.pod(), "HBONE");
    wait_for_waypoint(lab(), &name);
    with_grace(waypoint.pod_manifest(&format!("{}-2", waypoint.name), Node::A))
}

#[test]
fn the_only_pod_of_a_waypoint_serves_until_its_successor_is_ready() {
    let waypoint = Waypoint {
        name: "evicted",
        vip_suffix: 122,
        ..WAYPOINT
    };
    let address = SocketAddr::from(([10, 96, 0, 152], 80));
    let successor = deploy(waypoint, address);
    let client = Host::of(lab(), "meshed/client");
    let call = || head_request(&mut client.connect(address).unwrap());
    call();

    let old = lab().process(&waypoint.pod()).unwrap();
    lab().delete("pod", &waypoint.pod()).unwrap();
    lab()
        .wait_for_workload(Node::A, &waypoint.pod(), |pod| pod["draining"] == true)
        .unwrap();
    lab()
        .wait_for_log(&waypoint.pod(), &["serving until another replica is ready"])
        .unwrap();
    call();

    lab().apply(&successor).unwrap();
    eventually("the old pod has exited", HANG_TIMEOUT, || {
        call();
        ensure!(!old.is_running(), "it runs");
        Ok(())
    })
    .unwrap();
    call();
}

#[test]
fn a_new_replica_makes_long_lived_http_clients_reconnect() {
    let waypoint = Waypoint {
        name: "scaled",
        vip_suffix: 123,
        ..WAYPOINT
    };
    let address = SocketAddr::from(([10, 96, 0, 153], 80));
    let second = deploy(waypoint, address);
    let client = Host::of(lab(), "meshed/client");
    let mut long_lived = client.connect(address).unwrap();
    assert!(!head_request(&mut long_lived).contains("connection: close"));

    lab().apply(&second).unwrap();
    eventually("the client is asked to reconnect", HANG_TIMEOUT, || {
        ensure!(
            head_request(&mut long_lived).contains("connection: close"),
            "not yet"
        );
        Ok(())
    })
    .unwrap();
}
