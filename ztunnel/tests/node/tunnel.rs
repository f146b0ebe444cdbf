// SPDX-License-Identifier: Apache-2.0
//! HBONE connections between pods: those that must work, and those that must be rejected.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr};

use proto::zds::{SnapshotSent, workload_request};

use crate::harness::{
    ATTEMPTS, CLIENT_IP, Node, SERVER_IP, SERVICE_VIP, SHORT_WORKLOAD_WAIT, UNKNOWN_IP,
    client_without_address, connect_was_reset, echoes, is_reset, server_with_uid,
};

const CLIENT_ID: &str = "spiffe://cluster.local/ns/default/sa/client";
const SERVER_ID: &str = "spiffe://cluster.local/ns/default/sa/server";

#[tokio::test(flavor = "multi_thread")]
async fn two_pods_connect_through_a_tunnel_with_their_own_identities() {
    let (node, _agent) = Node::start(vec![]).await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"hello").unwrap();
    socket.shutdown(Shutdown::Write).unwrap();
    let mut rest = Vec::new();
    socket.read_to_end(&mut rest).unwrap();
    assert!(rest.is_empty());

    let (source, destination) = (
        format!("src.identity=\"{CLIENT_ID}\""),
        format!("dst.identity=\"{SERVER_ID}\""),
    );
    for direction in ["outbound", "inbound"] {
        let direction = format!("direction=\"{direction}\"");
        let line = node
            .wait_for_log(&[
                "connection complete",
                &direction,
                &source,
                &destination,
                "bytes_sent=5",
                "bytes_recv=5",
            ])
            .await;
        assert!(line.contains("10.77.0.2:8080"), "{line}");
        assert!(
            line.contains("dst.service=\"echo.default.svc.cluster.local\""),
            "{line}"
        );
        assert!(!line.contains("error="), "{line}");
    }
    for reporter in ["reporter=\"source\"", "reporter=\"destination\""] {
        let mtls = [
            reporter,
            "connection_security_policy=\"mutual_tls\"",
            "response_flags=\"-\"",
        ];
        assert_eq!(node.counter("istio_tcp_connections_opened_total", &mtls), 1);
        node.wait_for_counter("istio_tcp_connections_closed_total", &mtls, 1)
            .await;
        assert_eq!(node.counter("istio_tcp_received_bytes_total", &mtls), 5);
        assert_eq!(node.counter("istio_tcp_sent_bytes_total", &mtls), 5);
        assert_eq!(
            node.counter("istio_tcp_connections_failed_total", &[reporter]),
            0
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_file_is_enough_without_a_control_plane() {
    let node = Node::start_from_file(
        r#"
workloads:
- {uid: c, name: client, namespace: default, serviceAccount: client, trustDomain: cluster.local,
   workloadIps: ["10.77.0.1"], protocol: HBONE, node: n1, network: "", services: {}}
- uid: s
  name: server
  namespace: default
  serviceAccount: server
  trustDomain: cluster.local
  workloadIps: ["10.77.0.2"]
  protocol: HBONE
  node: n1
  services:
    "default/echo.default.svc.cluster.local":
      15001: 8080
policies: []
services:
- name: echo
  namespace: default
  hostname: echo.default.svc.cluster.local
  vips: ["/10.99.0.9"]
  ports:
    15001: 8080
"#,
    )
    .await;
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    node.wait_ready().await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"hello").unwrap();
    drop(socket);
    node.wait_for_log(&[
        "connection complete",
        "direction=\"inbound\"",
        CLIENT_ID,
        SERVER_ID,
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dump_shows_the_current_state_while_a_connection_is_open() {
    let (node, _agent) = Node::start(vec![]).await;
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"x").unwrap();
    let response = node.get(15000, "/config_dump");
    let body = response.split_once("\r\n\r\n").unwrap().1;
    let dump: serde_json::Value = serde_json::from_str(body).unwrap();
    assert_eq!(dump["workloads"].as_array().unwrap().len(), 2);
    assert_eq!(dump["services"].as_array().unwrap().len(), 1);
    assert_eq!(dump["certificates"].as_array().unwrap().len(), 2);
    assert_eq!(dump["certificates"][0]["state"], "Available");
    assert_eq!(dump["config"]["nodeName"], "n1");
    let client = &dump["workloadState"]["uid-client"];
    assert_eq!(client["state"], "Up");
    assert_eq!(client["connections"]["outbound"][0]["protocol"], "HBONE");
    let inbound = &dump["workloadState"]["uid-server"]["connections"]["inbound"][0];
    assert_eq!(inbound["actualDst"], "10.77.0.2:8080");
    assert_eq!(inbound["verdict"], "allowed: no ALLOW policy applies");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_connections_transfer_bulk_data_intact() {
    let (node, _agent) = Node::start(vec![]).await;
    let clients: Vec<_> = (0..20u8)
        .map(|seed| {
            let mut socket = node.connect().unwrap();
            std::thread::spawn(move || {
                let block = vec![seed; 64 << 10];
                for _ in 0..16 {
                    echoes(&mut socket, &block).unwrap();
                }
            })
        })
        .collect();
    for client in clients {
        client.join().unwrap();
    }
    let total_bytes = 20 * (1 << 20);
    node.eventually("all bytes counted", |node| {
        node.counter(
            "istio_tcp_received_bytes_total",
            &["reporter=\"destination\""],
        ) == total_bytes
            && node.counter(
                "istio_tcp_connections_closed_total",
                &["response_flags=\"-\""],
            ) == 40
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pods_second_address_uses_its_identity() {
    let (node, _agent) = Node::start(vec![]).await;
    echoes(
        &mut node.connect_from(UNKNOWN_IP, SERVICE_VIP).unwrap(),
        b"hello",
    )
    .unwrap();
    let source = format!("src.identity=\"{CLIENT_ID}\"");
    node.wait_for_log(&["src.addr=10.99.0.8:", &source]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_opens_connections_before_its_address_is_reported() {
    let (node, _agent) = Node::start(vec![]).await;
    node.plane.push_address(client_without_address()).await;
    node.eventually("the workload has no address", |node| {
        let dump = node.get(15000, "/config_dump");
        let dump: serde_json::Value =
            serde_json::from_str(dump.split_once("\r\n\r\n").unwrap().1).unwrap();
        let mut workloads = dump["workloads"].as_array().unwrap().iter();
        workloads.any(|workload| workload["podUid"] == "uid-client")
    })
    .await;
    echoes(&mut node.connect().unwrap(), b"hello").unwrap();
    let source = format!("src.identity=\"{CLIENT_ID}\"");
    node.wait_for_log(&["direction=\"inbound\"", &source]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_outside_the_pod_cannot_use_its_outbound_port() {
    let (node, _agent) = Node::start(vec![]).await;
    for _ in 0..ATTEMPTS {
        let connect = || std::net::TcpStream::connect((CLIENT_IP, 15001));
        assert!(connect_was_reset(node.server.enter(connect).unwrap()));
    }
    let reason =
        format!("{SERVER_IP} is not configured in the network namespace of pod default/client");
    node.wait_for_log(&["connection failed", &reason]).await;
    let labels = ["response_flags=\"WRONG_POD\""];
    node.wait_for_counter("istio_tcp_connections_failed_total", &labels, ATTEMPTS)
        .await;
    assert!(node.get(15000, "/config_dump").contains(&reason));
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_added_with_swapped_network_namespaces_get_no_identity() {
    let node = Node::start_with(vec![], vec![], &SHORT_WORKLOAD_WAIT).await;
    let agent = node.accept_agent().await;
    assert_eq!(agent.add("client", &node.server).await, "");
    assert_eq!(agent.add("server", &node.client).await, "");
    let sent = workload_request::Payload::SnapshotSent(SnapshotSent {});
    assert_eq!(agent.request(sent).await, "");
    node.wait_ready().await;
    let reason = "the network namespace handed over as pod default/server has none of the addresses of that workload (10.77.0.2)";
    node.assert_all_reset();
    node.wait_for_log(&["connection failed", reason]).await;
    let labels = ["reporter=\"source\"", "response_flags=\"WRONG_POD\""];
    node.wait_for_counter("istio_tcp_connections_failed_total", &labels, ATTEMPTS)
        .await;
    let dump = node.get(15000, "/config_dump");
    let dump: serde_json::Value =
        serde_json::from_str(dump.split_once("\r\n\r\n").unwrap().1).unwrap();
    assert_eq!(dump["workloadState"]["uid-server"]["unbound"], reason);

    // An inbound tunnel to one of them is not served either.
    let mut tunnel = node
        .connect_direct(SocketAddr::from((SERVER_IP, 15008)))
        .unwrap();
    assert_eq!(tunnel.read(&mut [0; 1]).unwrap_or(0), 0);
    node.wait_for_log(&["direction=\"inbound\"", "handed over as pod default/client"])
        .await;

    for name in ["client", "server"] {
        assert_eq!(agent.delete(name).await, "");
    }
    assert_eq!(agent.add("client", &node.client).await, "");
    assert_eq!(agent.add("server", &node.server).await, "");
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"put right").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_is_not_served_while_its_workload_has_the_previous_pods_uid() {
    let (node, _agent) = Node::start_with_settings(&SHORT_WORKLOAD_WAIT).await;
    node.plane.push_address(server_with_uid("uid-before")).await;
    let reason = "the node agent handed over pod default/server with UID uid-server, but the workload has pod UID uid-before";
    node.eventually("the workload has another pod's UID", |node| {
        let dump = node.get(15000, "/config_dump");
        let dump: serde_json::Value =
            serde_json::from_str(dump.split_once("\r\n\r\n").unwrap().1).unwrap();
        dump["workloadState"]["uid-server"]["unbound"] == reason
    })
    .await;
    node.assert_all_reset();
    node.wait_for_log(&["direction=\"inbound\"", reason]).await;
    let labels = ["reporter=\"destination\"", "response_flags=\"OTHER_POD\""];
    node.wait_for_counter("istio_tcp_connections_failed_total", &labels, ATTEMPTS)
        .await;

    node.plane.push_address(server_with_uid("uid-server")).await;
    node.eventually("the workload has this pod's UID", |node| {
        node.connect()
            .is_ok_and(|mut socket| echoes(&mut socket, b"put right").is_ok())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_would_loop_back_to_the_proxy_is_refused() {
    let (mut node, _agent) = Node::start(vec![]).await;
    for to in [UNKNOWN_IP, CLIENT_IP] {
        // A reset is reported only once, by the first call that sees it.
        let sent = node.connect_from(CLIENT_IP, to).and_then(|mut socket| {
            socket.write_all(b"x")?;
            Ok(socket)
        });
        match sent {
            Ok(mut socket) => assert!(is_reset(&mut socket)),
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset),
        }
    }
    // The client sees the reset before the counter is updated.
    node.eventually("both are counted", |node| {
        node.counter(
            "istio_tcp_connections_failed_total",
            &["response_flags=\"NO_ROUTE\""],
        ) == 2
    })
    .await;
    assert!(node.is_running());
}

#[tokio::test(flavor = "multi_thread")]
async fn with_restricted_algorithms_pods_connect_and_a_client_without_them_is_refused() {
    use rustls::ContentType::{Alert, Handshake};
    use rustls::crypto::aws_lc_rs::{cipher_suite, kx_group};
    let aes_128_first = "TLS_AES_128_GCM_SHA256,TLS_AES_256_GCM_SHA384";
    for (setting, first_record) in [
        (("MESH_CIPHER_SUITES", aes_128_first), Handshake),
        (("MESH_CIPHER_SUITES", "TLS_AES_128_GCM_SHA256"), Alert),
        (("COMPLIANCE_POLICY", "pqc"), Alert),
    ] {
        let (node, _agent) = Node::start_with_settings(&[setting]).await;
        echoes(&mut node.connect().unwrap(), b"hello").unwrap();

        let mut provider = (*identity::tls::provider()).clone();
        provider.cipher_suites = vec![cipher_suite::TLS13_AES_256_GCM_SHA384];
        provider.kx_groups = vec![kx_group::X25519];
        let mut config = rustls::ClientConfig::builder_with_provider(provider.into())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        config.alpn_protocols = vec![identity::tls::ALPN_H2.to_vec()];
        let client = rustls::ClientConnection::new(config.into(), identity::tls::server_name());
        let mut socket = node.connect_direct((SERVER_IP, 15008).into()).unwrap();
        client.unwrap().write_tls(&mut socket).unwrap();
        let mut content_type = [0];
        socket.read_exact(&mut content_type).unwrap();
        assert_eq!(content_type, [u8::from(first_record)], "{setting:?}");
    }
}
