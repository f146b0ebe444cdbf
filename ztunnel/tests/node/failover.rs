// SPDX-License-Identifier: Apache-2.0
//! Several clusters: one that is cut off fails no client, and telemetry names the right cluster.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::pin::pin;
use std::sync::Arc;

use capture::Netns;
use hbone::wire::{Baggage, ConnectRequest};
use hbone::{BoxFuture, OpenError, Pool, PoolKey};
use identity::testing::TestCa;
use identity::{FixedCertificates, WorkloadCertificate};
use spiffe::SpiffeId;
use tokio::sync::watch;

use crate::endpoints::{assert_connections_work, mesh_config, start_from_config, start_node};
use crate::harness::{APPLICATION_PORT, CLIENT_IP, FakeAgent, Node, SERVER_IP};

const EJECTIONS: &str = "culvert_cluster_ejections_total";
const UNTRUSTED: &str = "culvert_untrusted_root_handshakes_total";
const MEMBER: &str = "services: {default/echo.default.svc.cluster.local: {15001: 8080}}";
const GATEWAY_PORT: u16 = 15009;
const ENDPOINT_PORT: u16 = 15010;

fn id(name: &str) -> SpiffeId {
    let text = format!("spiffe://cluster.local/ns/default/sa/{name}");
    text.parse().unwrap()
}

fn east() -> Baggage {
    Baggage::parse("k8s.cluster.name=east,k8s.deployment.name=far")
}

/// Relays every stream to a port of the server's pod, or answers 503 if that is closed.
struct Relay(Netns, u16);

impl hbone::Handler for Relay {
    async fn connect(self: Arc<Self>, incoming: hbone::Incoming) {
        let Ok(socket) = self
            .0
            .enter(|| TcpStream::connect((SERVER_IP, self.1)))
            .unwrap()
        else {
            return incoming.reject(http::StatusCode::SERVICE_UNAVAILABLE);
        };
        socket.set_nonblocking(true).unwrap();
        let socket = tokio::net::TcpStream::from_std(socket).unwrap();
        let stream = incoming.accept(Some(&east())).unwrap();
        stream.relay_to(socket, &Arc::default()).await;
    }
}

/// Serves tunnels on a port of the server's pod. While the returned value is true, they are open but silent.
fn serve(
    node: &Node,
    certificate: Arc<WorkloadCertificate>,
    port: u16,
    to: u16,
) -> watch::Sender<bool> {
    let listener = node.server.enter(|| TcpListener::bind((SERVER_IP, port)));
    let listener = listener.unwrap().unwrap();
    listener.set_nonblocking(true).unwrap();
    let listener = tokio::net::TcpListener::from_std(listener).unwrap();
    let handler = Arc::new(Relay(node.server.clone(), to));
    let cut = watch::Sender::new(false);
    let switch = cut.clone();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let (certificate, handler) = (Arc::clone(&certificate), Arc::clone(&handler));
            let mut cut = cut.subscribe();
            tokio::spawn(async move {
                let (server, drain) = (hbone::Server::new(<_>::default()), watch::channel(false));
                let mut serving = pin!(server.serve(socket, certificate, handler, drain.1));
                while cut.wait_for(|is_cut| !is_cut).await.is_ok() {
                    tokio::select! {
                        biased;
                        _ = cut.changed() => {}
                        _ = &mut serving => return,
                    }
                }
            });
        }
    });
    switch
}

/// A node whose service has the local server, and a split-horizon workload behind a gateway.
async fn start_with_gateway() -> (Node, FakeAgent) {
    let remote = format!(
        "- {{uid: remote, namespace: default, network: far, clusterId: east, protocol: HBONE, workloadIps: [], {MEMBER}, \
         networkGateway: {{destination: far/10.77.0.2, hboneMtlsPort: {GATEWAY_PORT}}}}}"
    );
    let gateway = "- {uid: gateway, name: gateway, namespace: default, serviceAccount: server, network: far, \
                   workloadIps: [10.77.0.2], protocol: HBONE, services: {}}";
    let names = format!("subjectAltNames: ['{}'], vips:", id("server"));
    start_from_config(&mesh_config(&[&remote, gateway], "[]").replace("vips:", &names)).await
}

/// Makes connections, which must all work, until a counter has grown.
async fn connect_until_counted(node: &Node, name: &str, labels: &[&str]) {
    let before = node.counter(name, labels);
    node.eventually(&format!("{name}{labels:?} grows"), |node| {
        assert_connections_work(node, 1);
        node.counter(name, labels) > before
    })
    .await;
}

/// Makes connections, which must all work, until the config dump lists this many ejected clusters and gateways.
async fn connect_until_ejected(node: &Node, count: usize) -> serde_json::Value {
    let ejected = |node: &Node| {
        let response = node.get(15000, "/config_dump");
        let dump: serde_json::Value =
            serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
        dump["ejectedClusters"].clone()
    };
    node.eventually(&format!("{count} are ejected"), |node| {
        assert_connections_work(node, 1);
        ejected(node).as_array().map_or(0, Vec::len) == count
    })
    .await;
    ejected(node)
}

fn assert_no_connection_is_retried(node: &Node) {
    let retries = || node.counter("culvert_connect_retries_total", &[]);
    let before = retries();
    assert_connections_work(node, 30);
    assert_eq!(retries(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_refuses_fails_or_is_silent_is_avoided_until_it_recovers() {
    let (node, _agent) = start_with_gateway().await;
    let ejected = connect_until_ejected(&node, 1).await;
    assert_eq!(ejected[0]["name"], "far/10.77.0.2");
    assert_eq!(ejected[0]["reason"], "refused");
    assert_no_connection_is_retried(&node);

    // The gateway has no endpoint.
    let certificate = || node.plane.issue(&id("server"));
    let cut = serve(&node, certificate(), GATEWAY_PORT, ENDPOINT_PORT);
    connect_until_counted(
        &node,
        "culvert_connect_retries_total",
        &["reason=\"status\""],
    )
    .await;
    serve(&node, certificate(), ENDPOINT_PORT, APPLICATION_PORT);
    let opened = "istio_tcp_connections_opened_total";
    let remote = [
        "destination_cluster=\"east\"",
        "destination_workload=\"far\"",
    ];
    connect_until_counted(&node, opened, &remote).await;

    // The outer tunnel is in the pool now.
    cut.send_replace(true);
    assert_eq!(
        connect_until_ejected(&node, 1).await[0]["reason"],
        "timeout"
    );
    assert_no_connection_is_retried(&node);
    cut.send_replace(false);
    connect_until_counted(&node, opened, &remote).await;
    node.wait_for_log(&["remote cluster or gateway recovered"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_on_this_network_that_are_cut_off_are_ejected_as_a_whole() {
    let pod = |index: usize| {
        let cluster = ["east", "west"][index % 2];
        format!(
            "- {{uid: {cluster}-{index}, namespace: default, serviceAccount: server, clusterId: {cluster}, \
             workloadIps: [10.77.0.3], protocol: HBONE, {MEMBER}}}"
        )
    };
    let pods: Vec<_> = (0..40).map(pod).collect();
    let (node, _agent) = start_node(&[&pods.join("\n")], "[]").await;
    connect_until_ejected(&node, 2).await;
    assert_no_connection_is_retried(&node);
    assert_eq!(node.counter("culvert_connect_retries_total", &[]), 2);
    assert_eq!(
        node.counter(EJECTIONS, &["kind=\"cluster\"", "name=\"east\""]),
        1
    );
    node.wait_for_log(&["remote cluster or gateway ejected", "west"])
        .await;
}

/// Dials from the client's pod.
struct ClientDialer(Netns);

impl hbone::Dial for ClientDialer {
    fn dial(&self, to: SocketAddr) -> BoxFuture<'static, std::io::Result<tokio::net::TcpStream>> {
        let socket = self.0.enter(|| TcpStream::connect(to)).unwrap().unwrap();
        socket.set_nonblocking(true).unwrap();
        Box::pin(async { tokio::net::TcpStream::from_std(socket) })
    }
}

/// Connects to the server from the client's address, as a pod of the cluster `east` on `network`.
async fn connect_as(
    node: &Node,
    (name, certificate): (&str, Arc<WorkloadCertificate>),
    network: Option<&str>,
) -> Result<(), OpenError> {
    let pool = Pool::new(
        <_>::default(),
        Arc::new(FixedCertificates::from_iter([certificate])),
    );
    let key = PoolKey {
        source: id(name),
        destination: [id("server")].into(),
        address: (SERVER_IP, 15008).into(),
        source_ip: CLIENT_IP.into(),
    };
    let request = ConnectRequest {
        baggage: Some(east()),
        network: network.map(str::to_owned),
        ..ConnectRequest::new(SocketAddr::from((SERVER_IP, APPLICATION_PORT)).into())
    };
    let dialer = ClientDialer(node.client.clone());
    pool.open(&key, &dialer, request).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_remote_caller_is_not_taken_for_the_local_pod_with_its_address() {
    let (node, _agent) = start_node(&[], "[]").await;
    for (name, network) in [("client", Some("far")), ("stranger", None)] {
        let certificate = node.plane.issue(&id(name));
        connect_as(&node, (name, certificate), network)
            .await
            .unwrap();
        let principal = format!("source_principal=\"{}\"", id(name));
        let labels = [
            &*principal,
            "source_cluster=\"east\"",
            "source_workload=\"far\"",
            "source_workload_namespace=\"default\"",
        ];
        node.wait_for_counter("istio_tcp_connections_opened_total", &labels, 1)
            .await;
        node.wait_for_log(&[id(name).as_str(), "src.cluster=\"east\""])
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unrelated_root_is_the_reason_on_both_ends() {
    let (node, _agent) = start_with_gateway().await;
    let other = TestCa::new("other");
    serve(
        &node,
        other.issue(&id("server")),
        GATEWAY_PORT,
        ENDPOINT_PORT,
    );
    assert_eq!(
        connect_until_ejected(&node, 1).await[0]["reason"],
        "untrusted_root"
    );
    assert_eq!(node.counter(UNTRUSTED, &["direction=\"outbound\""]), 1);
    node.wait_for_log(&["ejected", "does not chain to a root of this mesh"])
        .await;

    let refused = connect_as(&node, ("client", other.issue(&id("client"))), None).await;
    assert!(refused.unwrap_err().is_untrusted_root());
    node.wait_for_counter(UNTRUSTED, &["direction=\"inbound\""], 1)
        .await;
    node.wait_for_log(&["connection failed", "the peer does not trust the root"])
        .await;
    assert!(
        node.get(15000, "/config_dump")
            .contains("the peer does not trust the root")
    );
}
