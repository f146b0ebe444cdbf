// SPDX-License-Identifier: Apache-2.0
//! Multi-network: an endpoint on another network is reached through that network's gateway, with double HBONE.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hbone::wire::ConnectRequest;
use hbone::{Handler, Incoming, Meter, Server, StopToken};
use mesh::address::{GatewayDestination, NetworkAddress};
use mesh::{GatewayAddress, Workload};
use parking_lot::Mutex;
use proto::waypoint::Protocol;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::harness::{TestEnv, application, host, id, member};

const GATEWAY_ID: &str = "spiffe://cluster.local/ns/far/sa/gateway";
const APP_ID: &str = "spiffe://cluster.local/ns/shop/sa/app";

/// Relays each CONNECT stream to `to`. Acts as the gateway or as the destination's ztunnel.
pub(crate) struct RelayHandler {
    to: SocketAddr,
    pub(crate) requests: Mutex<Vec<ConnectRequest>>,
}

impl Handler for RelayHandler {
    async fn connect(self: Arc<Self>, incoming: Incoming) {
        self.requests.lock().push(incoming.request.clone());
        let upstream = TcpStream::connect(self.to).await.unwrap();
        let stream = incoming.accept(None).unwrap();
        let (meter, stop) = (Arc::new(Meter::new()), StopToken::new());
        stream.relay(upstream, &meter, &stop).await;
    }
}

/// Starts an HBONE server on `at` with this identity.
pub(crate) async fn start_proxy(
    env: &TestEnv,
    ip: IpAddr,
    identity: &str,
    to: SocketAddr,
) -> (SocketAddr, Arc<RelayHandler>) {
    start_proxy_on(env, (ip, 0).into(), identity, to).await
}

pub(crate) async fn start_proxy_on(
    env: &TestEnv,
    address: SocketAddr,
    identity: &str,
    to: SocketAddr,
) -> (SocketAddr, Arc<RelayHandler>) {
    let listener = TcpListener::bind(address).await.unwrap();
    let address = listener.local_addr().unwrap();
    let relay = Arc::new(RelayHandler {
        to,
        requests: Mutex::default(),
    });
    let handler = Arc::clone(&relay);
    let certificate = env.ca.issue(&id(identity));
    let server = Server::new(hbone::Config::default());
    tokio::spawn(async move {
        let (_drain, draining) = watch::channel(false);
        while let Ok((socket, _)) = listener.accept().await {
            let (server, certificate) = (server.clone(), Arc::clone(&certificate));
            let (handler, draining) = (Arc::clone(&handler), draining.clone());
            tokio::spawn(async move {
                let _ = server.serve(socket, certificate, handler, draining).await;
            });
        }
    });
    (address, relay)
}

#[tokio::test]
async fn a_request_reaches_an_endpoint_behind_the_gateway_of_its_network() {
    let mut env = TestEnv::new().await;
    let app = application("far").await;
    let (inner, destination) = start_proxy(&env, [127, 0, 0, 4].into(), APP_ID, app).await;
    let (outer, gateway) = start_proxy(&env, [127, 0, 0, 3].into(), GATEWAY_ID, inner).await;
    let vip = env.add_service("app", &[]);
    env.serve("app", Protocol::Http1, vec![]);

    let mut gateway_pod = Workload::new("c//Pod/far/gateway", "far", id(GATEWAY_ID));
    gateway_pod.addresses = [outer.ip()].into();
    let mut remote = Workload::new("d//Pod/shop/app", "shop", id(APP_ID));
    remote.network = "far".into();
    remote.protocol = mesh::workload::TunnelProtocol::Hbone;
    remote.network_gateway = Some(
        GatewayAddress {
            destination: GatewayDestination::Address(NetworkAddress {
                network: "".into(),
                address: outer.ip(),
            }),
            hbone_mtls_port: outer.port(),
        }
        .into(),
    );
    remote.services = [member(&host("app"), 80, 8080)].into();
    env.state
        .update_mesh(|mesh| mesh.upsert_workload(gateway_pod));
    env.state.update_mesh(|mesh| mesh.upsert_workload(remote));

    // The service lists no SAN against which to verify the remote endpoint.
    let response = env.get(vip, "/").await;
    assert_eq!(response.status, 503);
    assert!(response.body.contains("UH"), "{response:?}");
    assert!(gateway.requests.lock().is_empty());

    let existing = env.state.read().mesh.service("shop", &host("app")).cloned();
    let mut service = Arc::unwrap_or_clone(existing.unwrap());
    service.subject_alt_names = vec![id(APP_ID)];
    env.state
        .update_mesh(|mesh| mesh.upsert_service(service.clone()));
    assert_eq!(env.get(vip, "/").await.header("x-app"), "far");
    for (proxy, network) in [(&gateway, None), (&destination, Some(""))] {
        let requests = proxy.requests.lock();
        assert_eq!(requests.len(), 1, "{requests:?}");
        let authority = requests[0].authority.to_string();
        assert_eq!(authority, format!("{}:80", host("app")));
        assert_eq!(requests[0].network.as_deref(), network);
    }

    // An endpoint with a different identity is not trusted.
    service.subject_alt_names = vec![id("spiffe://cluster.local/ns/shop/sa/other")];
    env.state.update_mesh(|mesh| mesh.upsert_service(service));
    let response = env.get(vip, "/").await;
    assert_eq!(response.status, 503);
    assert!(response.body.contains("UF"), "{response:?}");
}
