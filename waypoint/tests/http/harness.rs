// SPDX-License-Identifier: Apache-2.0
//! Test fixture: a waypoint, an HBONE client that connects to it, and backend applications outside the mesh.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hbone::wire::ConnectRequest;
use hbone::{BoxFuture, Dial, Pool, PoolKey, Stream};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use identity::testing::TestCa;
use identity::{Certificates, FixedCertificates};
use l7_proxy::dial_guard::DialGuard;
use l7_proxy::local::{HeaderLimits, Limits, LocalInfo};
use l7_proxy::otlp;
use l7_proxy::proxy::{Proxy, ProxyParts};
use l7_proxy::state::SharedState;
use l7_proxy::telemetry::Recorder;
use l7_rules::cluster::HostClusters;
use l7_rules::route;
use l7_rules::settings::Settings;
use mesh::address::{GatewayDestination, NetworkAddress, Ports};
use mesh::workload::Membership;
use mesh::{GatewayAddress, NamespacedHostname, Service, Workload};
use ops::metrics::Metrics;
use ops::workers::Workers;
use proto::waypoint as wire;
use spiffe::SpiffeId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use waypoint::listener;

pub(crate) const CLIENT: &str = "spiffe://cluster.local/ns/shop/sa/client";
pub(crate) const WAYPOINT: &str = "spiffe://cluster.local/ns/shop/sa/wp";

/// The first three octets of every service VIP.
const VIP_PREFIX: [u8; 3] = [10, 96, 0];
const WAYPOINT_VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 96, 0, 1));
const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

pub(crate) fn id(text: &str) -> SpiffeId {
    text.parse().unwrap()
}

pub(crate) fn linkerd_domain() -> spiffe::LinkerdDomain {
    spiffe::LinkerdDomain::new("linkerd", "cluster.local", &Default::default()).unwrap()
}

/// Only guards against a hang.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// For timeouts that are not under test: none fires before [`with_timeout`] does.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) const MAX_CONNECTIONS: usize = 1000;

pub(crate) fn tunnel_config() -> hbone::Config {
    hbone::Config {
        certificate_timeout: LONG_TIMEOUT,
        connect_timeout: LONG_TIMEOUT,
        handshake_timeout: LONG_TIMEOUT,
        response_timeout: LONG_TIMEOUT,
        ..hbone::Config::default()
    }
}

/// Fails the test if `future` takes longer than [`HANG_TIMEOUT`].
pub(crate) async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(HANG_TIMEOUT, future)
        .await
        .expect("the test timed out")
}

pub(crate) struct TestEnv {
    pub(crate) ca: Arc<TestCa>,
    pub(crate) state: Arc<SharedState>,
    pub(crate) metrics: Metrics,
    waypoint_addr: SocketAddr,
    waypoint: Arc<Proxy>,
    pool: Pool,
    last_vip_octet: u8,
    /// Dropping this would start a drain.
    shutdown: ops::shutdown::Shutdown,
}

impl TestEnv {
    pub(crate) async fn new() -> Self {
        Self::with_drain_idle_timeout(LONG_TIMEOUT).await
    }

    pub(crate) async fn with_header_limits(headers: HeaderLimits) -> Self {
        Self::start(LONG_TIMEOUT, headers, MAX_CONNECTIONS, Recorder::new).await
    }

    pub(crate) async fn with_drain_idle_timeout(drain_idle_timeout: Duration) -> Self {
        Self::start(
            drain_idle_timeout,
            HeaderLimits::default(),
            MAX_CONNECTIONS,
            Recorder::new,
        )
        .await
    }

    pub(crate) async fn for_gateway(connections: usize) -> Self {
        Self::start(
            LONG_TIMEOUT,
            HeaderLimits::default(),
            connections,
            Recorder::for_gateway,
        )
        .await
    }

    pub(crate) async fn for_east_west() -> Self {
        let (headers, recorder) = (HeaderLimits::default(), Recorder::for_east_west);
        Self::start(LONG_TIMEOUT, headers, MAX_CONNECTIONS, recorder).await
    }

    async fn start(
        drain_idle_timeout: Duration,
        headers: HeaderLimits,
        connections: usize,
        recorder: fn(Metrics, usize) -> Arc<Recorder>,
    ) -> Self {
        let ca = Arc::new(TestCa::new("root").with_linkerd(linkerd_domain()));
        let state = Arc::new(SharedState::new());
        let metrics = Metrics::default();
        let workers = Workers::start(2).unwrap();
        let (shutdown, draining) = ops::shutdown::channel();
        let certificates = Certificates::new(
            Arc::clone(&ca) as Arc<dyn identity::CaClient>,
            identity::Config::default(),
            tokio::runtime::Handle::current(),
        );
        let waypoint = Arc::new(Proxy::new(ProxyParts {
            node_id: "waypoint~127.0.0.1~wp-1.shop~shop.svc.cluster.local".into(),
            local: LocalInfo {
                gateway: "wp".into(),
                pod: "wp-1".into(),
                namespace: "shop".into(),
                service_account: "wp".into(),
                identity: id(WAYPOINT),
                address: LOCALHOST,
                node: "n".into(),
                network: "".into(),
                cluster_id: "Kubernetes".into(),
                istio_version: "unknown".into(),
                metadata: Default::default(),
            },
            state: Arc::clone(&state),
            certificates,
            recorder: recorder(metrics.clone(), workers.count()),
            workers: Arc::new(workers),
            hbone: tunnel_config(),
            limits: Limits {
                tunnels: 100,
                connections,
                requests_per_endpoint: 1024,
                idle_connections: 100,
                streams: 2000,
                retry_body_bytes: 64 << 10,
                headers,
            },
            drain_idle_timeout,
            upgrades: vec!["websocket".parse().unwrap(), "tcp-echo/2".parse().unwrap()],
            dial_guard: DialGuard {
                exempt: (2..=4).map(|last| [127, 0, 0, last].into()).collect(),
                ..DialGuard::default()
            },
            draining,
        }));
        let home = waypoint.workers.assign_home();
        let exporter = otlp::run(&waypoint, home);
        waypoint.workers.spawn(home, exporter);
        let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let handle = Arc::clone(&waypoint);
        tokio::spawn(async move {
            while let Ok((socket, peer)) = listener.accept().await {
                tokio::spawn(listener::hbone::serve(Arc::clone(&waypoint), socket, peer));
            }
        });
        let client_certs: FixedCertificates = [ca.issue(&id(CLIENT))].into_iter().collect();
        let mut env = Self {
            ca,
            state,
            metrics,
            waypoint_addr: address,
            waypoint: handle,
            pool: Pool::new(tunnel_config(), Arc::new(client_certs)),
            last_vip_octet: 1,
            shutdown,
        };
        env.register_waypoint();
        env.state.update_settings(Some(Settings::default()));
        env
    }

    fn register_waypoint(&mut self) {
        let mut gateway = Service::new("shop", "wp.shop.svc.cluster.local");
        gateway.vips = vec![vip(WAYPOINT_VIP)];
        gateway.ports = [(15008, 15008)].into_iter().collect();
        let mut pod = Workload::new("c//Pod/shop/wp-1", "shop", id(WAYPOINT));
        pod.name = "wp-1".into();
        pod.addresses = [LOCALHOST].into();
        pod.services = [member(&gateway.hostname, 15008, 15008)].into();
        self.state.update_mesh(|mesh| mesh.upsert_service(gateway));
        self.state.update_mesh(|mesh| mesh.upsert_workload(pod));
    }

    /// Adds a service on port 80 that is bound to the waypoint, with these endpoints. Returns its VIP and port.
    pub(crate) fn add_service(&mut self, name: &str, applications: &[SocketAddr]) -> SocketAddr {
        self.last_vip_octet += 1;
        let address = IpAddr::from([
            VIP_PREFIX[0],
            VIP_PREFIX[1],
            VIP_PREFIX[2],
            self.last_vip_octet,
        ]);
        let hostname = host(name);
        let mut service = Service::new("shop", &*hostname);
        service.name = name.into();
        service.vips = vec![vip(address)];
        service.ports = [(80, 0)].into_iter().collect();
        service.waypoint = Some(
            GatewayAddress {
                destination: GatewayDestination::Address(vip(WAYPOINT_VIP)),
                hbone_mtls_port: 15008,
            }
            .into(),
        );
        self.state.update_mesh(|mesh| mesh.upsert_service(service));
        for (index, application) in applications.iter().enumerate() {
            let identity = id("spiffe://cluster.local/ns/shop/sa/app");
            let uid = format!("c//Pod/shop/{name}-{index}");
            let mut pod = Workload::new(uid, "shop", identity);
            pod.name = format!("{name}-{index}").into();
            pod.workload_name = name.into();
            // A separate IP, so that it is never mistaken for the waypoint.
            pod.addresses = [application.ip()].into();
            pod.services = [member(&hostname, 80, application.port())].into();
            self.state.update_mesh(|mesh| mesh.upsert_workload(pod));
        }
        set_policy(self, name, wire::TrafficPolicy::default());
        SocketAddr::new(address, 80)
    }

    /// Adds a pod that belongs to no service and is bound directly to the waypoint.
    pub(crate) fn add_pod(&self, name: &str, application: SocketAddr) -> SocketAddr {
        let identity = id("spiffe://cluster.local/ns/shop/sa/app");
        let mut pod = Workload::new(format!("c//Pod/shop/{name}"), "shop", identity);
        pod.addresses = [application.ip()].into();
        pod.waypoint = Some(
            GatewayAddress {
                destination: GatewayDestination::Address(vip(WAYPOINT_VIP)),
                hbone_mtls_port: 15008,
            }
            .into(),
        );
        self.state.update_mesh(|mesh| mesh.upsert_workload(pod));
        application
    }

    /// Adds an endpoint to service `name` that has only a hostname.
    pub(crate) fn add_dns_endpoint(&self, name: &str, hostname: &str) {
        let identity = id("spiffe://cluster.local/ns/shop/sa/app");
        let mut pod = Workload::new(format!("c//Endpoint/{name}"), "shop", identity);
        pod.hostname = hostname.into();
        pod.services = [member(&host(name), 80, 80)].into();
        self.state.update_mesh(|mesh| mesh.upsert_workload(pod));
    }

    /// Configures the protocol and route rules of a service's port, as the control plane would.
    pub(crate) fn serve(&self, name: &str, protocol: wire::Protocol, routes: Vec<wire::HttpRule>) {
        self.push_rules(name, protocol, routes, (None, Vec::new()));
    }

    /// Like [`Self::serve`], with a traffic policy.
    pub(crate) fn serve_with_policy(
        &self,
        name: &str,
        protocol: wire::Protocol,
        routes: Vec<wire::HttpRule>,
        policy: Option<wire::TrafficPolicy>,
    ) {
        self.push_rules(name, protocol, routes, (policy, Vec::new()));
    }

    /// Like [`Self::serve`], with authorization policies.
    pub(crate) fn serve_with_authz(
        &self,
        name: &str,
        protocol: wire::Protocol,
        routes: Vec<wire::HttpRule>,
        policies: Vec<wire::Policy>,
    ) {
        self.push_rules(name, protocol, routes, (None, policies));
    }

    fn push_rules(
        &self,
        name: &str,
        protocol: wire::Protocol,
        routes: Vec<wire::HttpRule>,
        (policy, policies): (Option<wire::TrafficPolicy>, Vec<wire::Policy>),
    ) {
        let tables = if routes.is_empty() {
            vec![]
        } else {
            vec![wire::RouteTable {
                http: vec![wire::HttpRoute {
                    policies: Vec::new(),
                    rate_limit: None,
                    kind: "HTTPRoute".into(),
                    namespace: "shop".into(),
                    name: "route".into(),
                    created: 1,
                    rules: routes,
                }],
                ..wire::RouteTable::default()
            }]
        };
        self.push_tables(name, protocol, tables, (policy, policies));
    }

    pub(crate) fn serve_tables(
        &self,
        name: &str,
        protocol: wire::Protocol,
        tables: Vec<wire::RouteTable>,
        policy: Option<wire::TrafficPolicy>,
    ) {
        self.push_tables(name, protocol, tables, (policy, Vec::new()));
    }

    /// Configures route tables of any kind, with authorization policies.
    pub(crate) fn serve_tables_with_authz(
        &self,
        name: &str,
        protocol: wire::Protocol,
        tables: Vec<wire::RouteTable>,
        policies: Vec<wire::Policy>,
    ) {
        self.push_tables(name, protocol, tables, (None, policies));
    }

    fn push_tables(
        &self,
        name: &str,
        protocol: wire::Protocol,
        tables: Vec<wire::RouteTable>,
        (policy, policies): (Option<wire::TrafficPolicy>, Vec<wire::Policy>),
    ) {
        let message = wire::Service {
            namespace: "shop".into(),
            hostname: host(name).to_string(),
            ports: vec![wire::Port {
                with_plugins: None,
                number: 80,
                protocol: protocol.into(),
                tables,
                traffic_policy: policy.map(Box::new),
            }],
            policies,
            ..wire::Service::default()
        };
        let service = route::Service::compile(&message).unwrap();
        let key = NamespacedHostname::new("shop", host(name));
        self.state.update_served(vec![(key, Ok(service))], &[]);
    }

    /// Starts a drain.
    pub(crate) fn drain(&self) {
        self.shutdown.start();
    }

    /// Opens a client connection to `to`, as the client's ztunnel would.
    pub(crate) async fn connect(&self, to: SocketAddr) -> Stream {
        self.try_connect(to).await.unwrap()
    }

    /// Like [`Self::connect`], but returns the error if the CONNECT fails.
    pub(crate) async fn try_connect(&self, to: SocketAddr) -> Result<Stream, String> {
        let key = PoolKey {
            source: id(CLIENT),
            destination: Arc::new([id(WAYPOINT)]),
            address: self.waypoint_addr,
            source_ip: LOCALHOST,
        };
        let opened = self
            .pool
            .open(&key, &LoopbackDialer, ConnectRequest::new(to.into()));
        let opened = with_timeout(opened).await;
        opened
            .map(|opened| opened.0)
            .map_err(|error| error.to_string())
    }

    /// Sets the waypoint-wide telemetry configuration, which services may override.
    pub(crate) fn set_telemetry(&self, telemetry: &wire::Telemetry) {
        self.state.update_settings(Some(Settings {
            telemetry: l7_rules::telemetry::compile_or_warn(Some(telemetry), "wp"),
            ..Settings::default()
        }));
    }

    pub(crate) fn waypoint(&self) -> &Arc<Proxy> {
        &self.waypoint
    }

    /// Recent failures, oldest first.
    pub(crate) fn failures(&self) -> Vec<l7_proxy::telemetry::FailureEntry> {
        self.waypoint.recorder.recent_failures().latest()
    }

    /// Reauthorizes open connections, as the binary does after each update. Returns how many were closed.
    pub(crate) fn reauthorize(&self) -> usize {
        self.waypoint.reauthorize_connections()
    }

    /// Sends one request on a new connection.
    pub(crate) async fn send(&self, to: SocketAddr, request: Request<Full<Bytes>>) -> TestResponse {
        let stream = self.connect(to).await;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .unwrap();
        tokio::spawn(connection);
        read_response(with_timeout(sender.send_request(request)).await.unwrap()).await
    }

    pub(crate) async fn get(&self, to: SocketAddr, path: &str) -> TestResponse {
        self.send(to, get(path)).await
    }

    /// Waits for a metric line that contains all of `parts`.
    pub(crate) async fn wait_for_metric(&self, parts: &[&str]) {
        let poll = async {
            loop {
                let page = self.metrics.render();
                let is_match = |line: &str| parts.iter().all(|part| line.contains(part));
                if page.lines().any(is_match) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let found = tokio::time::timeout(HANG_TIMEOUT, poll).await;
        assert!(found.is_ok(), "{parts:?} in {}", self.metrics.render());
    }
}

#[derive(Debug)]
pub(crate) struct TestResponse {
    pub(crate) status: u16,
    pub(crate) headers: http::HeaderMap,
    pub(crate) body: String,
    pub(crate) trailers: Option<http::HeaderMap>,
}

impl TestResponse {
    pub(crate) fn header(&self, name: &str) -> &str {
        let value = self.headers.get(name);
        value.map_or("", |value| value.to_str().unwrap())
    }

    /// The request as the application received it.
    pub(crate) fn echoed(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

pub(crate) async fn read_response(response: Response<Incoming>) -> TestResponse {
    let (head, body) = response.into_parts();
    let body = with_timeout(body.collect()).await.unwrap();
    let trailers = body.trailers().cloned();
    TestResponse {
        status: head.status.as_u16(),
        headers: head.headers,
        body: String::from_utf8(body.to_bytes().to_vec()).unwrap(),
        trailers,
    }
}

pub(crate) fn get(path: &str) -> Request<Full<Bytes>> {
    Request::builder()
        .uri(path)
        .header("host", "app.shop")
        .body(Full::default())
        .unwrap()
}

/// Starts an HTTP/1.1 application that echoes each request as JSON.
pub(crate) async fn application(name: &'static str) -> SocketAddr {
    http_server(move |request| async move { echo_request(name, request).await }).await
}

pub(crate) async fn echo_request(name: &str, request: Request<Incoming>) -> Response<Full<Bytes>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.map(|body| body.to_bytes());
    let body = body.unwrap_or_default();
    let headers: serde_json::Map<_, _> = head
        .headers
        .iter()
        .map(|(name, value)| {
            (
                name.to_string(),
                String::from_utf8_lossy(value.as_bytes()).into(),
            )
        })
        .collect();
    let echo = serde_json::json!({
        "app": name,
        "method": head.method.as_str(),
        "uri": head.uri.to_string(),
        "version": format!("{:?}", head.version),
        "headers": headers,
        "bytes": body.len(),
    });
    let mut response = Response::new(Full::from(echo.to_string()));
    let headers = response.headers_mut();
    headers.insert("x-app", name.parse().unwrap());
    // A hop-by-hop header, which the waypoint must strip.
    headers.insert("keep-alive", "timeout=5".parse().unwrap());
    response
}

/// Starts an HTTP/1.1 server with the given handler.
pub(crate) async fn http_server<F, Fut>(handler: F) -> SocketAddr
where
    F: Fn(Request<Incoming>) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Response<Full<Bytes>>> + Send + 'static,
{
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(serve_http1(socket, handler.clone()));
        }
    });
    address
}

/// Starts a TCP echo server.
pub(crate) async fn tcp_echo() -> SocketAddr {
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (mut reader, mut writer) = socket.into_split();
                // A client disconnect is expected.
                let _ = tokio::io::copy(&mut reader, &mut writer).await;
            });
        }
    });
    address
}

pub(crate) async fn serve_http1<F, Fut>(
    socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    handler: F,
) where
    F: Fn(Request<Incoming>) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Response<Full<Bytes>>> + Send + 'static,
{
    let service = service_fn(move |request| {
        let responding = handler(request);
        async move { Ok::<_, Infallible>(responding.await) }
    });
    let served = hyper::server::conn::http1::Builder::new()
        .serve_connection(TokioIo::new(socket), service)
        .await;
    // A client disconnect is expected.
    let _ = served;
}

/// Like [`http_server`], for HTTP/2 with prior knowledge.
pub(crate) async fn http2_server<F, Fut>(handler: F) -> SocketAddr
where
    F: Fn(Request<Incoming>) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Response<Full<Bytes>>> + Send + 'static,
{
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let service = service_fn(move |request| {
        let responding = handler(request);
        async move { Ok::<_, Infallible>(responding.await) }
    });
    tokio::spawn(async move {
        let server = hyper::server::conn::http2::Builder::new(hyper_util::rt::TokioExecutor::new());
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(server.serve_connection(TokioIo::new(socket), service.clone()));
        }
    });
    address
}

pub(crate) struct LoopbackDialer;

impl Dial for LoopbackDialer {
    fn dial(&self, to: SocketAddr) -> BoxFuture<'static, std::io::Result<TcpStream>> {
        Box::pin(TcpStream::connect(to))
    }
}

pub(crate) fn host(name: &str) -> Arc<str> {
    format!("{name}.shop.svc.cluster.local").into()
}

fn vip(address: IpAddr) -> NetworkAddress {
    NetworkAddress {
        network: "".into(),
        address,
    }
}

pub(crate) fn member(hostname: &str, port: u16, target: u16) -> Membership {
    Membership {
        service: NamespacedHostname::new("shop", hostname),
        ports: [(port, target)].into_iter().collect::<Ports>(),
    }
}

pub(crate) fn set_policy(env: &TestEnv, name: &str, policy: wire::TrafficPolicy) {
    let cluster = wire::Cluster {
        port: 80,
        traffic_policy: Some(policy),
        ..wire::Cluster::default()
    };
    let resource = format!("shop/{}", host(name));
    let clusters = HostClusters::compile(
        &resource,
        wire::Clusters {
            clusters: vec![cluster],
            refusal: String::new(),
        },
    );
    env.state
        .update_clusters(vec![(resource.into(), clusters)], &[]);
}
