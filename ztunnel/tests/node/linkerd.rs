// SPDX-License-Identifier: Apache-2.0
//! Linkerd's mutual TLS in both directions, against a stand-in sidecar.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener};

use linkerd_bridge::header::{Header, SessionProtocol};
use linkerd_bridge::testing::{Incoming, Sidecar};
use proto::workload::{GatewayAddress, Linkerd, NetworkAddress, address, gateway_address};
use redirect::rules::model::{Action, CmpOp, Match, Transport};
use redirect::rules::plan::{Dns, Families, PodOptions, PodPlan, pod_plan};
use redirect::rules::program;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::endpoints::{assert_connections_work, mesh_config, start_from_config};
use crate::harness::{
    APPLICATION_PORT, DRAINED_TOTAL, FakeAgent, HANG_TIMEOUT, Node, SERVER_IP, SHORT_PROBATION,
    addresses, connect_was_reset, deny_client, echoes, is_reset,
};

const CLIENT_ID: &str = "spiffe://cluster.local/ns/default/sa/client";
const SERVER_ID: &str = "spiffe://cluster.local/ns/default/sa/server";
const CLIENT_NAME: &str = "client.default.serviceaccount.identity.linkerd.cluster.local";
const SERVER_NAME: &str = "server.default.serviceaccount.identity.linkerd.cluster.local";
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: echo\r\n\r\n";
const OPENED_TOTAL: &str = "istio_tcp_connections_opened_total";

/// An endpoint of the service at the server's address, with these further Linkerd settings.
fn sidecar_endpoint(uid: &str, settings: &str) -> String {
    format!(
        "- {{uid: {uid}, name: {uid}, namespace: default, serviceAccount: server, node: n2, workloadIps: [10.77.0.2], \
         services: {{default/echo.default.svc.cluster.local: {{15001: 8080}}}}, \
         linkerd: {{serverName: {SERVER_NAME}, sidecar: true, {settings}}}}}"
    )
}

/// Starts a node whose service has only this endpoint.
async fn start_with_only(endpoint: &str) -> (Node, FakeAgent) {
    let config = mesh_config(&[endpoint], "[]");
    let membership = "{\"default/echo.default.svc.cluster.local\": {15001: 8080}}";
    start_from_config(&config.replacen(membership, "{}", 1)).await
}

/// Serves as an echoing sidecar in the server's pod. Returns the client's name and the header of each connection.
fn serve_sidecar(
    node: &Node,
    port: u16,
    identity: &str,
) -> mpsc::UnboundedReceiver<(String, Header)> {
    let (sidecar, _) = node.plane.sidecar(identity);
    let bound = node
        .server
        .enter(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)));
    let listener = bound.unwrap().unwrap();
    listener.set_nonblocking(true).unwrap();
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    let (seen, receiver) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let (sidecar, seen) = (sidecar.clone(), seen.clone());
            tokio::spawn(async move {
                let Incoming {
                    client,
                    header,
                    stream,
                    ..
                } = sidecar.accept(socket).await.ok()?;
                let _ = seen.send((client, header));
                let (mut reader, mut writer) = tokio::io::split(stream);
                tokio::io::copy(&mut reader, &mut writer).await.ok()?;
                writer.shutdown().await.ok()
            });
        }
    });
    receiver
}

/// The node agent's rule for inbound plaintext, narrowed to Linkerd's port. The harness expects no other capture.
fn capture_linkerd_port() -> PodPlan {
    let options = PodOptions::for_pod(&BTreeMap::new(), Families::V4, Dns::Untouched);
    let mut plan = pod_plan(&options);
    plan.routing.clear();
    let chains = plan.tables.iter_mut().flat_map(|table| &mut table.chains);
    for chain in chains.filter(|chain| chain.base.is_none()) {
        chain
            .rules
            .retain(|rule| rule.action == Action::Redirect(15006));
        for rule in &mut chain.rules {
            let port = Match::DestinationPort(Transport::Tcp, CmpOp::Eq, 4143);
            rule.matches.push(port);
        }
    }
    plan
}

/// Starts a node whose server accepts Linkerd's TLS, with the capture rule for its port. `waypoint` gives the service one.
async fn start_accepting(
    settings: &[(&str, &str)],
    waypoint: Option<GatewayAddress>,
) -> (Node, FakeAgent) {
    let (node, agent) = Node::start_with_settings(settings).await;
    program::apply(&node.server, &capture_linkerd_port()).unwrap();
    // The service first, so that the server's update shows that both have arrived.
    for mut address in addresses(vec![]).into_iter().skip(1).rev() {
        match address.r#type.as_mut().unwrap() {
            address::Type::Service(service) => service.waypoint = waypoint.clone(),
            address::Type::Workload(server) => {
                server.linkerd = Some(Box::new(Linkerd {
                    server_name: SERVER_NAME.into(),
                    ..Linkerd::default()
                }));
            }
        }
        node.plane.push_address(address).await;
    }
    let has_arrived = |node: &Node| node.get(15000, "/config_dump").contains("inboundPort");
    node.eventually("the server accepts Linkerd's TLS", has_arrived)
        .await;
    (node, agent)
}

trait Connection: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Connection for T {}

async fn connect_as(node: &Node, sidecar: &Sidecar, header: &Header) -> impl Connection + use<> {
    let socket = node.connect_direct((SERVER_IP, 4143).into()).unwrap();
    socket.set_nonblocking(true).unwrap();
    let connecting = sidecar.connect(TcpStream::from_std(socket).unwrap(), SERVER_NAME, header);
    timeout(HANG_TIMEOUT, connecting).await.unwrap().unwrap()
}

async fn assert_echoes(stream: &mut impl Connection) {
    stream.write_u32(7).await.unwrap();
    stream.flush().await.unwrap();
    assert_eq!(
        timeout(HANG_TIMEOUT, stream.read_u32())
            .await
            .unwrap()
            .unwrap(),
        7
    );
}

async fn assert_reset(mut stream: impl Connection) {
    let read = timeout(HANG_TIMEOUT, stream.read_u8()).await.unwrap();
    assert_eq!(read.unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sidecar_gets_the_clients_name_the_port_and_the_protocol() {
    let (node, _agent) = start_with_only(&sidecar_endpoint("meshed", "")).await;
    let mut seen = serve_sidecar(&node, 4143, SERVER_ID);
    let mut socket = node.connect().unwrap();
    socket.write_all(REQUEST).unwrap();
    socket.shutdown(Shutdown::Write).unwrap();
    let mut response = Vec::new();
    socket.read_to_end(&mut response).unwrap();
    assert_eq!(response, REQUEST);
    let header = Header {
        protocol: Some(SessionProtocol::Http1),
        ..Header::for_port(APPLICATION_PORT)
    };
    assert_eq!(seen.try_recv().unwrap(), (CLIENT_NAME.to_owned(), header));
    let bytes = format!("bytes_sent={0} bytes_recv={0} ", REQUEST.len());
    let line = node
        .wait_for_log(&[
            "direction=\"outbound\"",
            CLIENT_ID,
            SERVER_ID,
            ":4143",
            &bytes,
        ])
        .await;
    assert!(!line.contains("error="), "{line}");
    assert_eq!(
        node.counter(OPENED_TOTAL, &[CLIENT_ID, SERVER_ID, "mutual_tls"]),
        1
    );
    let explanation = node.get(
        15000,
        "/debug/explain?source=default/client&destination=10.99.0.9&port=15001",
    );
    assert!(explanation.contains("\"linkerd\""), "{explanation}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sidecar_that_is_down_or_has_another_name_is_never_reached_in_plaintext() {
    let (node, _agent) = start_with_only(&sidecar_endpoint("meshed", "")).await;
    // The application listens on its own port, and would echo.
    assert!(connect_was_reset(node.connect()));
    node.wait_for_log(&["cannot connect to 10.77.0.2:4143"])
        .await;
    let mut seen = serve_sidecar(&node, 4143, "spiffe://cluster.local/ns/default/sa/other");
    assert!(connect_was_reset(node.connect()));
    node.wait_for_log(&["peer is spiffe://cluster.local/ns/default/sa/other"])
        .await;
    assert!(seen.try_recv().is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_skipped_port_is_reached_in_plaintext() {
    let (node, _agent) =
        start_with_only(&sidecar_endpoint("meshed", "skippedPorts: [[8000, 8080]]")).await;
    assert_connections_work(&node, 1);
    assert_eq!(node.counter(OPENED_TOTAL, &["reporter=\"source\""]), 1);
    assert_eq!(node.counter(OPENED_TOTAL, &["mutual_tls"]), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_are_balanced_and_retried_across_sidecars_and_tunnels() {
    let others = [
        sidecar_endpoint("up", ""),
        sidecar_endpoint("down", "inboundPort: 4144"),
    ];
    let (node, _agent) = start_from_config(&mesh_config(&[&others[0], &others[1]], "[]")).await;
    let seen = serve_sidecar(&node, 4143, SERVER_ID);
    node.eventually("each endpoint was picked", |node| {
        assert_connections_work(node, 5);
        !seen.is_empty()
            && node.counter(OPENED_TOTAL, &["reporter=\"destination\""]) > 0
            && node.log().contains("failed=10.77.0.2:4144")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sidecar_is_authorized_by_its_identity_also_while_it_is_connected() {
    let (node, _agent) = start_accepting(&[], None).await;
    let ((client, _), header) = (
        node.plane.sidecar(CLIENT_ID),
        Header::for_port(APPLICATION_PORT),
    );
    let mut finished = connect_as(&node, &client, &header).await;
    finished.write_all(b"half").await.unwrap();
    finished.shutdown().await.unwrap();
    let mut response = String::new();
    // It fails without close_notify.
    timeout(HANG_TIMEOUT, finished.read_to_string(&mut response))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(response, "half");
    let parts = [
        "direction=\"inbound\"",
        CLIENT_ID,
        SERVER_ID,
        "10.77.0.2:8080",
        "bytes_sent=4 bytes_recv=4 ",
    ];
    let line = node.wait_for_log(&parts).await;
    assert!(!line.contains("error="), "{line}");
    assert_eq!(
        node.counter(OPENED_TOTAL, &[CLIENT_ID, SERVER_ID, "mutual_tls"]),
        1
    );

    let mut live = connect_as(&node, &client, &header).await;
    let mut other = connect_as(&node, &node.plane.sidecar(SERVER_ID).0, &header).await;
    assert_echoes(&mut live).await;
    assert!(node.get(15000, "/config_dump").contains("\"LINKERD\""));
    node.plane.push_policy(deny_client("no-client")).await;
    assert_reset(live).await;
    node.wait_for_log(&["policy changed", "default/no-client rule[0]"])
        .await;
    assert_reset(connect_as(&node, &client, &header).await).await;
    node.wait_for_counter(
        "istio_tcp_connections_failed_total",
        &["DENY", CLIENT_ID],
        2,
    )
    .await;
    assert_echoes(&mut other).await;
    assert!(!node.log().contains("bypassed the waypoint"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_header_reaches_neither_the_proxy_nor_another_address() {
    let (node, _agent) = start_accepting(&[], None).await;
    let (client, _) = node.plane.sidecar(CLIENT_ID);
    let named = Header {
        name: Some("echo.default.svc.cluster.local".into()),
        ..Header::for_port(APPLICATION_PORT)
    };
    for (header, reason) in [
        (
            Header::for_port(15001),
            "port 15001 is a port of this pod's own proxy",
        ),
        (
            Header::for_port(15006),
            "port 15006 is a port of this pod's own proxy",
        ),
        (
            Header::for_port(15008),
            "port 15008 is a port of this pod's own proxy",
        ),
        (Header::for_port(0), "port 0 is not a valid port"),
        (named, "is not a gateway"),
    ] {
        assert_reset(connect_as(&node, &client, &header).await).await;
        node.wait_for_log(&[reason]).await;
    }
    let mut plaintext = node.connect_direct((SERVER_IP, 4143).into()).unwrap();
    plaintext.write_all(REQUEST).unwrap();
    for reason in ["not_tls", "transport_header"] {
        node.wait_for_counter("culvert_handshakes_refused_total", &[reason], 1)
            .await;
    }
    assert_eq!(node.counter(OPENED_TOTAL, &[]), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sidecar_that_bypasses_the_waypoint_is_reported() {
    let waypoint = GatewayAddress {
        destination: Some(gateway_address::Destination::Address(NetworkAddress {
            address: vec![10, 99, 0, 7].into(),
            ..NetworkAddress::default()
        })),
        hbone_mtls_port: 15008,
    };
    let (node, _agent) = start_accepting(&[], Some(waypoint)).await;
    let ((client, _), header) = (
        node.plane.sidecar(CLIENT_ID),
        Header::for_port(APPLICATION_PORT),
    );
    assert_echoes(&mut connect_as(&node, &client, &header).await).await;
    node.plane.push_policy(deny_client("no-client")).await;
    node.wait_for_policy("no-client").await;
    assert_reset(connect_as(&node, &client, &header).await).await;
    for result in ["allowed", "refused"] {
        let labels = ["echo.default.svc.cluster.local", result];
        node.wait_for_counter("culvert_linkerd_waypoint_bypasses_total", &labels, 1)
            .await;
        node.wait_for_log(&["bypassed the waypoint", CLIENT_ID, labels[0], result])
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_sidecar_loses_its_connection() {
    let dir = tempfile::tempdir().unwrap();
    let crl = dir.path().join("crl.pem");
    let (node, _agent) = start_accepting(&[("CRL_PATH", crl.to_str().unwrap())], None).await;
    let (client, serial) = node.plane.sidecar(CLIENT_ID);
    let mut live = connect_as(&node, &client, &Header::for_port(APPLICATION_PORT)).await;
    assert_echoes(&mut live).await;
    std::fs::write(&crl, node.plane.revocation_list(&[serial])).unwrap();
    assert_reset(live).await;
    node.wait_for_counter("istio_tcp_connections_closed_total", &["CERT_REVOKED"], 1)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_inbound_connection_drains_in_a_hot_restart_and_is_counted() {
    let (mut node, _agent) = start_accepting(&[SHORT_PROBATION], None).await;
    let ((client, _), header) = (
        node.plane.sidecar(CLIENT_ID),
        Header::for_port(APPLICATION_PORT),
    );
    let mut old = connect_as(&node, &client, &header).await;
    assert_echoes(&mut old).await;
    let mut tunneled = node.connect().unwrap();
    echoes(&mut tunneled, b"before").unwrap();
    let _successor = node.upgrade("log2", &[]).await;
    node.wait_for_counter(DRAINED_TOTAL, &["reason=\"linkerd\""], 1)
        .await;
    assert_eq!(node.counter(DRAINED_TOTAL, &[]), 1);
    assert_echoes(&mut old).await;
    let mut new = connect_as(&node, &client, &header).await;
    assert_echoes(&mut new).await;
    assert!(node.is_running());
    drop(old);
    assert!(node.exited().await.success());
    assert_echoes(&mut new).await;
    echoes(&mut tunneled, b"after").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outbound_connection_is_reset_when_its_pod_is_removed() {
    let (node, agent) = start_with_only(&sidecar_endpoint("meshed", "")).await;
    let _seen = serve_sidecar(&node, 4143, SERVER_ID);
    let mut socket = node.connect().unwrap();
    echoes(&mut socket, b"before").unwrap();
    assert_eq!(agent.delete("client").await, "");
    assert!(is_reset(&mut socket));
    node.wait_for_log(&["direction=\"outbound\"", "no longer served here"])
        .await;
}
