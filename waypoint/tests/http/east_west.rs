// SPDX-License-Identifier: Apache-2.0
//! The east-west gateway, and a waypoint behind it. One proxy has both roles, on two listeners.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use hbone::wire::{Authority, Baggage, ConnectRequest};
use hbone::{GatewayTarget, OpenError, Pool, PoolKey, Stream};
use identity::FixedCertificates;
use identity::testing::TestCa;
use mesh::address::{GatewayDestination, NetworkAddress};
use mesh::workload::{HealthStatus, TunnelProtocol};
use mesh::{GatewayAddress, Service, Workload};
use proto::waypoint as wire;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket};
use waypoint::east_west::EastWestGateway;
use waypoint::listener;

use crate::harness::{
    CLIENT, LoopbackDialer, TestEnv, WAYPOINT, host, id, member, tcp_echo, tunnel_config,
    with_timeout,
};
use crate::networks::start_proxy_on;
use crate::policies::{condition, policy};

const APP_ID: &str = "spiffe://cluster.local/ns/shop/sa/app";
const OWN_POD: &str = "c//Pod/shop/wp-1";
/// Has a ztunnel.
const LISTENING: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));
/// Refuses connections.
const CLOSED: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 3));
const WAYPOINT_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 4));

struct Fixture {
    env: TestEnv,
    gateway: Arc<EastWestGateway>,
    address: SocketAddr,
    pool: Pool,
    /// The port of all next hops.
    port: u16,
    /// Keeps other tests from getting that port on any address.
    _reserved: TcpSocket,
}

impl Fixture {
    async fn new() -> Self {
        let env = TestEnv::for_east_west().await;
        let reserved = TcpSocket::new_v4().unwrap();
        reserved.set_reuseaddr(true).unwrap();
        reserved.bind((Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
        let port = reserved.local_addr().unwrap().port();
        start_proxy_on(&env, (LISTENING, port).into(), APP_ID, tcp_echo().await).await;

        let gateway = EastWestGateway::new(Arc::clone(env.waypoint()), port);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let (address, serving) = (listener.local_addr().unwrap(), Arc::clone(&gateway));
        tokio::spawn(async move {
            while let Ok((socket, peer)) = listener.accept().await {
                tokio::spawn(Arc::clone(&serving).serve(socket, peer));
            }
        });
        let fixture = Self {
            pool: client_of(&env.ca),
            env,
            gateway,
            address,
            port,
            _reserved: reserved,
        };
        let own = fixture.env.state.read().mesh.workload(OWN_POD).cloned();
        let own = Arc::unwrap_or_clone(own.unwrap());
        fixture.add(own.with_template(|pod| pod.east_west_gateway = true));
        fixture
    }

    fn add(&self, pod: Workload) {
        self.env.state.update_mesh(|mesh| mesh.upsert_workload(pod));
    }

    /// Changes a service, which is first created as an exposed one with port 80.
    fn set_service(&self, name: &str, change: impl FnOnce(&mut Service)) {
        let existing = self
            .env
            .state
            .read()
            .mesh
            .service("shop", &host(name))
            .cloned();
        let mut service = existing.map_or_else(
            || Service {
                ports: [(80, 8080)].into_iter().collect(),
                exposed: true,
                ..Service::new("shop", host(name))
            },
            Arc::unwrap_or_clone,
        );
        change(&mut service);
        let state = &self.env.state;
        state.update_mesh(|mesh| mesh.upsert_service(service));
    }

    /// Adds a service with a TCP echo server, whose waypoint listens behind the gateway. Returns its VIP.
    async fn add_service_with_waypoint(&mut self, name: &str, exposed: Exposed) -> SocketAddr {
        let vip = self.env.add_service(name, &[tcp_echo().await]);
        self.env.serve(name, wire::Protocol::Tcp, vec![]);
        let port = self.port;
        self.set_service(name, |service| {
            service.exposed = exposed == Exposed::Yes;
            let waypoint = service.waypoint.as_mut().unwrap();
            Arc::make_mut(waypoint).hbone_mtls_port = port;
        });
        vip
    }

    async fn start_waypoint(&self) {
        let port = self.port;
        self.set_service("wp", |service| {
            service.ports = [(port, port)].into_iter().collect();
        });
        // The proxy's own pod has the gateway's address, so another replica stands for the listener.
        let mut replica = Workload::new("c//Pod/shop/wp-2", "shop", id(WAYPOINT));
        replica.addresses = [WAYPOINT_IP].into();
        replica.services = [member(&host("wp"), port, port)].into();
        self.add(replica);
        let listener = TcpListener::bind((WAYPOINT_IP, port)).await.unwrap();
        let proxy = Arc::clone(self.env.waypoint());
        tokio::spawn(async move {
            while let Ok((socket, peer)) = listener.accept().await {
                tokio::spawn(listener::hbone::serve(Arc::clone(&proxy), socket, peer));
            }
        });
    }

    async fn open(&self, name: &str) -> Result<Stream, OpenError> {
        self.open_with(&self.pool, service(name), service(name))
            .await
    }

    /// Opens a double-HBONE connection as a client in the cluster `far`.
    async fn open_with(
        &self,
        pool: &Pool,
        outer: Authority,
        inner: Authority,
    ) -> Result<Stream, OpenError> {
        let key = PoolKey {
            source: id(CLIENT),
            destination: Arc::new([id(WAYPOINT)]),
            address: self.address,
            source_ip: Ipv4Addr::LOCALHOST.into(),
        };
        let request = |authority| ConnectRequest {
            baggage: Some(Baggage {
                cluster: Some("far".into()),
                ..Baggage::default()
            }),
            ..ConnectRequest::new(authority)
        };
        // Without `x-forwarded-network`: no check may depend on what the client says.
        let target = GatewayTarget {
            outer_request: request(outer),
            expected: Arc::new([id(APP_ID), id(WAYPOINT)]),
            inner_request: request(inner),
        };
        let opened = with_timeout(pool.open_via_gateway(&key, &LoopbackDialer, target)).await;
        opened.map(|(stream, _)| stream)
    }

    /// Requires a rejection with this status, and a recent failure with this text.
    #[track_caller]
    fn assert_rejected(&self, result: Result<Stream, OpenError>, status: u16, reason: &str) {
        let error = result.map(drop).unwrap_err().to_string();
        assert!(error.contains(&format!("status {status}")), "{error}");
        let failures = self.env.failures();
        let is_recorded = failures.iter().any(|entry| entry.reason.contains(reason));
        assert!(is_recorded, "{reason:?} in {failures:?}");
    }

    fn dump(&self) -> Value {
        serde_json::to_value(self.gateway.dump()).unwrap()
    }
}

#[derive(PartialEq, Eq, Clone, Copy)]
enum Exposed {
    Yes,
    No,
}

fn client_of(ca: &TestCa) -> Pool {
    let certificates: FixedCertificates = [ca.issue(&id(CLIENT))].into_iter().collect();
    Pool::new(tunnel_config(), Arc::new(certificates))
}

fn service(name: &str) -> Authority {
    Authority::Host(host(name).to_string(), 80)
}

fn endpoint(name: &str, service: &str, ip: IpAddr) -> Workload {
    let mut pod = Workload::new(format!("c//Pod/shop/{name}"), "shop", id(APP_ID));
    pod.addresses = [ip].into();
    pod.protocol = TunnelProtocol::Hbone;
    pod.services = [member(&host(service), 80, 8080)].into();
    pod
}

async fn assert_echoes(stream: &mut Stream) {
    let mut reply = [0; 4];
    stream.write_all(b"ping").await.unwrap();
    with_timeout(stream.read_exact(&mut reply)).await.unwrap();
    assert_eq!(&reply, b"ping");
}

#[tokio::test]
async fn gateway_relays_only_to_ports_of_exposed_services() {
    let gw = Fixture::new().await;
    gw.set_service("cart", |_| {});
    gw.add(endpoint("cart", "cart", LISTENING));
    gw.set_service("ledger", |service| service.exposed = false);
    gw.add(endpoint("ledger", "ledger", LISTENING));

    assert_echoes(&mut gw.open("cart").await.unwrap()).await;
    let principal = format!("source_principal=\"{CLIENT}\"");
    let opened = "istio_tcp_connections_opened_total{reporter=\"east-west\"";
    let labels = [opened, &principal, "source_cluster=\"far\"", &host("cart")];
    gw.env.wait_for_metric(&labels).await;
    let endpoints = json!({"endpoints": [SocketAddr::new(LISTENING, gw.port)]});
    let exposed = json!({service("cart").to_string(): endpoints});
    assert_eq!(gw.dump()["exposed"], exposed);

    for (authority, reason) in [
        (service("ledger"), "is not exposed to other networks"),
        (service("missing"), "unknown service"),
        (Authority::Host(host("cart").to_string(), 81), "no port 81"),
        (SocketAddr::new(LISTENING, 80).into(), "is not the hostname"),
    ] {
        let result = gw.open_with(&gw.pool, authority, service("cart")).await;
        gw.assert_rejected(result, 404, reason);
    }
    let refused = ["culvert_connections_refused_total{flag=\"NR\"} 4"];
    gw.env.wait_for_metric(&refused).await;
}

#[tokio::test]
async fn gateway_uses_only_ready_mesh_endpoints_of_its_cluster() {
    let gw = Fixture::new().await;
    gw.set_service("cart", |_| {});
    let pod = |name| endpoint(name, "cart", LISTENING);
    gw.add(pod("network").with_template(|pod| pod.network = "other".into()));
    gw.add(pod("cluster").with_template(|pod| pod.cluster_id = "other".into()));
    gw.add(Workload {
        status: HealthStatus::Unhealthy,
        ..pod("unready")
    });
    gw.add(Workload {
        protocol: TunnelProtocol::None,
        ..pod("plain")
    });
    gw.assert_rejected(gw.open("cart").await, 503, "no endpoint available");
    gw.add(pod("ready"));
    assert_echoes(&mut gw.open("cart").await.unwrap()).await;
}

#[tokio::test]
async fn gateway_tries_another_endpoint_after_a_failed_connect() {
    let gw = Fixture::new().await;
    // The endpoint that refuses is the preferred one.
    gw.set_service("cart", |service| {
        service.load_balancer.mode = mesh::service::Mode::Failover;
        service.load_balancer.routing_preferences = vec![mesh::service::Scope::Node];
    });
    gw.add(endpoint("down", "cart", CLOSED));
    gw.add(Workload {
        node: "other".into(),
        ..endpoint("up", "cart", LISTENING)
    });
    assert_echoes(&mut gw.open("cart").await.unwrap()).await;
    let retries = ["culvert_connect_retries_total 1"];
    gw.env.wait_for_metric(&retries).await;

    gw.env
        .state
        .update_mesh(|mesh| mesh.remove("c//Pod/shop/up"));
    gw.assert_rejected(gw.open("cart").await, 503, "cannot connect to 127.0.0.3");
}

#[tokio::test]
async fn gateway_closes_the_connections_of_a_service_that_is_no_longer_exposed() {
    let gw = Fixture::new().await;
    for name in ["cart", "web"] {
        gw.set_service(name, |_| {});
        gw.add(endpoint(name, name, LISTENING));
    }
    let mut cart = gw.open("cart").await.unwrap();
    let mut web = gw.open("web").await.unwrap();
    assert_eq!(gw.gateway.reauthorize_connections(), 0);
    gw.set_service("cart", |service| service.exposed = false);
    assert_eq!(gw.gateway.reauthorize_connections(), 1);
    assert!(with_timeout(cart.read(&mut [0])).await.is_err());
    let closed = ["istio_tcp_connections_closed_total", "\"DENY\""];
    gw.env.wait_for_metric(&closed).await;

    // A drain leaves open connections alone.
    gw.env.drain();
    assert_echoes(&mut web).await;
}

#[tokio::test]
async fn gateway_refuses_a_client_of_an_unrelated_root() {
    let gw = Fixture::new().await;
    gw.set_service("cart", |_| {});
    gw.add(endpoint("cart", "cart", LISTENING));
    // The first client accepts the gateway's certificate. The second ends the handshake itself.
    for (ca, label, text) in [
        (
            TestCa::new("other").also_trusting(&gw.env.ca),
            "unknown_issuer",
            "UnknownIssuer",
        ),
        (TestCa::new("other"), "refused_by_peer", "UnknownCA"),
    ] {
        let client = client_of(&ca);
        let result = gw
            .open_with(&client, service("cart"), service("cart"))
            .await;
        assert!(result.is_err());
        let refused = ["culvert_handshakes_refused_total", label];
        gw.env.wait_for_metric(&refused).await;
        let failures = gw.env.failures();
        let is_recorded = failures.iter().any(|entry| entry.reason.contains(text));
        assert!(is_recorded, "{failures:?}");
    }
}

#[tokio::test]
async fn waypoint_behind_the_gateway_authorizes_the_caller_and_checks_the_inner_authority() {
    let mut gw = Fixture::new().await;
    gw.start_waypoint().await;
    let vip = gw.add_service_with_waypoint("cart", Exposed::Yes).await;
    gw.add_service_with_waypoint("ledger", Exposed::No).await;
    assert_echoes(&mut gw.open("cart").await.unwrap()).await;

    for inner in [service("ledger"), vip.into()] {
        let reason = format!("{inner} is not exposed");
        let result = gw.open_with(&gw.pool, service("cart"), inner).await;
        gw.assert_rejected(result, 404, &reason);
    }

    let caller = wire::pattern::Kind::Suffix("/ns/shop/sa/client".into());
    let caller = condition(wire::Attribute::SourcePrincipal, caller);
    let deny = policy("no-client", wire::PolicyAction::Deny, &[&[caller]]);
    gw.env
        .serve_with_authz("cart", wire::Protocol::Tcp, vec![], vec![deny]);
    gw.assert_rejected(gw.open("cart").await, 403, "no-client");
}

#[tokio::test]
async fn waypoint_behind_the_gateway_uses_no_endpoint_on_another_network() {
    let mut gw = Fixture::new().await;
    gw.start_waypoint().await;
    gw.add_service_with_waypoint("cart", Exposed::Yes).await;
    // The only endpoint with capacity is behind a gateway that would answer.
    gw.set_service("cart", |cart| cart.subject_alt_names = vec![id(APP_ID)]);
    let ztunnel = SocketAddr::new(LISTENING, gw.port);
    let (far, relay) = start_proxy_on(&gw.env, (CLOSED, 0).into(), APP_ID, ztunnel).await;
    let mut far_gateway = Workload::new("far-gateway", "shop", id(APP_ID));
    far_gateway.addresses = [far.ip()].into();
    gw.add(far_gateway);
    let reference = GatewayAddress {
        destination: GatewayDestination::Address(NetworkAddress {
            network: "".into(),
            address: far.ip(),
        }),
        hbone_mtls_port: far.port(),
    };
    gw.add(endpoint("far", "cart", LISTENING).with_template(|pod| {
        pod.network = "far".into();
        pod.network_gateway = Some(reference.into());
    }));
    let local = "c//Pod/shop/cart-0";
    let pod = gw.env.state.read().mesh.workload(local).cloned().unwrap();
    gw.add(Workload {
        capacity: 0,
        ..Arc::unwrap_or_clone(pod)
    });
    gw.assert_rejected(gw.open("cart").await, 503, "capacity of 0");

    // Without a local endpoint the gateway answers, so that the client tries another cluster.
    gw.env.state.update_mesh(|mesh| mesh.remove(local));
    let result = gw.open("cart").await;
    assert!(matches!(
        result,
        Err(OpenError::Rejected { status: 503, .. })
    ));
    assert!(relay.requests.lock().is_empty());
}
