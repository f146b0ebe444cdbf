// SPDX-License-Identifier: Apache-2.0
//! A remote cluster or gateway that is cut off fails no request that another endpoint can serve.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mesh::address::{GatewayDestination, NetworkAddress};
use mesh::service::{Mode, Scope};
use mesh::{GatewayAddress, Workload};
use proto::waypoint::Protocol;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::harness::{TestEnv, application, get, host, id, member, with_timeout};
use crate::networks::start_proxy;

const GATEWAY_ID: &str = "spiffe://cluster.local/ns/far/sa/gateway";
const APP_ID: &str = "spiffe://cluster.local/ns/shop/sa/app";

/// A network path to `to`. While the returned value is true, its connections are open but silent.
async fn start_path(to: SocketAddr) -> (SocketAddr, watch::Sender<bool>) {
    let listener = TcpListener::bind((to.ip(), 0)).await.unwrap();
    let (address, cut) = (listener.local_addr().unwrap(), watch::Sender::new(false));
    let switch = cut.clone();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let (mut far, mut cut) = (TcpStream::connect(to).await.unwrap(), cut.subscribe());
            tokio::spawn(async move {
                let mut copying =
                    std::pin::pin!(tokio::io::copy_bidirectional(&mut near, &mut far));
                while cut.wait_for(|is_cut| !is_cut).await.is_ok() {
                    tokio::select! {
                        biased;
                        _ = cut.changed() => {}
                        _ = &mut copying => return,
                    }
                }
            });
        }
    });
    (address, switch)
}

/// A service with a local endpoint, which prefers the one behind a gateway. Returns its VIP and the path's switch.
async fn start(env: &mut TestEnv, protocol: Protocol) -> (SocketAddr, watch::Sender<bool>) {
    let (inner, _) =
        start_proxy(env, [127, 0, 0, 4].into(), APP_ID, application("far").await).await;
    let (outer, _) = start_proxy(env, [127, 0, 0, 3].into(), GATEWAY_ID, inner).await;
    let (path, cut) = start_path(outer).await;
    let vip = env.add_service("app", &[application("near").await]);
    env.serve("app", protocol, vec![]);
    let mut gateway = Workload::new("gateway", "far", id(GATEWAY_ID));
    gateway.addresses = [path.ip()].into();
    let mut remote = Workload::new("split-horizon", "shop", id(APP_ID));
    remote.network = "far".into();
    remote.cluster_id = "east".into();
    remote.network_gateway = Some(Arc::new(GatewayAddress {
        destination: GatewayDestination::Address(NetworkAddress {
            network: "".into(),
            address: path.ip(),
        }),
        hbone_mtls_port: path.port(),
    }));
    remote.services = [member(&host("app"), 80, 8080)].into();
    let mesh = || env.state.read();
    let mut service =
        Arc::unwrap_or_clone(mesh().mesh.service("shop", &host("app")).cloned().unwrap());
    service.subject_alt_names = vec![id(APP_ID)];
    // Only the remote endpoint is in the waypoint's region.
    service.load_balancer.mode = Mode::Failover;
    service.load_balancer.routing_preferences = [Scope::Region].into();
    let mut local =
        Arc::unwrap_or_clone(mesh().mesh.workload("c//Pod/shop/app-0").cloned().unwrap());
    Arc::make_mut(&mut local.locality).region = "elsewhere".into();
    env.state.update_mesh(|mesh| mesh.upsert_service(service));
    for workload in [gateway, remote, local] {
        env.state.update_mesh(|mesh| mesh.upsert_workload(workload));
    }
    (vip, cut)
}

/// Sends requests, which must all succeed, until one reaches the remote endpoint.
async fn until_remote(env: &TestEnv, vip: SocketAddr) {
    with_timeout(async {
        loop {
            let response = env.get(vip, "/").await;
            assert_eq!(response.status, 200, "{response:?}");
            if response.header("x-app") == "far" {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_silent_gateway_is_avoided_despite_pooled_connections_until_it_recovers() {
    for (protocol, metric) in [
        (Protocol::Http1, "istio_requests_total"),
        (Protocol::Tcp, "istio_tcp_connections_opened_total"),
    ] {
        let mut env = TestEnv::new().await;
        let (vip, cut) = start(&mut env, protocol).await;
        // Several at once, so that every pool has a connection.
        join_all((0..4).map(|_| until_remote(&env, vip))).await;
        let principal = format!("destination_principal=\"{APP_ID}\"");
        env.wait_for_metric(&[metric, "destination_cluster=\"east\"", &principal])
            .await;

        cut.send_replace(true);
        assert_eq!(env.get(vip, "/").await.header("x-app"), "near");
        let ejected = env.waypoint().endpoints.ejected_clusters();
        assert_eq!((ejected[0].kind, ejected[0].reason), ("gateway", "timeout"));
        env.wait_for_metric(&["culvert_cluster_ejections_total", "reason=\"timeout\""])
            .await;

        cut.send_replace(false);
        until_remote(&env, vip).await;
        assert!(env.waypoint().endpoints.ejected_clusters().is_empty());
    }
}

#[tokio::test]
async fn unsent_requests_fail_over_beyond_the_retry_budget() {
    let mut env = TestEnv::new().await;
    let (vip, cut) = start(&mut env, Protocol::Http1).await;
    cut.send_replace(true);
    let post = |_| {
        let mut request = get("/").map(|_| "order".into());
        *request.method_mut() = http::Method::POST;
        env.send(vip, request)
    };
    for response in join_all((0..50).map(post)).await {
        assert_eq!((response.status, response.header("x-app")), (200, "near"));
    }
}
