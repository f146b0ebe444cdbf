// SPDX-License-Identifier: Apache-2.0
//! A gateway on a loopback address of its own, builders for its resources, and clients.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use l7_proxy::gateway::HttpLimits;
use ops::health::Readiness;
use prost::Message;
use proto::waypoint as wire;
use proto::waypoint::gateway_route::{Attachment, Route};
use proto::waypoint::listener::Kind;
use proto::{GATEWAY_ROUTE_TYPE_URL, GATEWAY_SECRET_TYPE_URL, GATEWAY_TYPE_URL};
use rustls::ClientConfig;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use waypoint::gateway::{self, Gateway, GatewayConfig};
use xds::{Handler, Rejection, Resource};

use crate::harness::{
    LONG_TIMEOUT, MAX_CONNECTIONS, TestEnv, TestResponse, application, read_response, with_timeout,
};
use crate::rules::{backend_ref, destination, rule};

/// Below the range of ephemeral ports.
pub(super) const PORT: u16 = 18080;
pub(super) const OTHER_PORT: u16 = 18081;

pub(super) struct TestGateway {
    pub(super) env: TestEnv,
    pub(super) address: IpAddr,
    pub(super) readiness: Readiness,
    pub(super) serving: JoinHandle<()>,
    gateway: Arc<Gateway>,
    handlers: Vec<Box<dyn Handler>>,
}

impl TestGateway {
    pub(super) async fn new() -> Self {
        Self::with(MAX_CONNECTIONS, |_| {}).await
    }

    pub(super) async fn with(connections: usize, adjust: impl FnOnce(&mut GatewayConfig)) -> Self {
        static NEXT: AtomicU8 = AtomicU8::new(1);
        let [.., high, low] = std::process::id().to_be_bytes();
        let address = IpAddr::from([127, high | 0x80, low, NEXT.fetch_add(1, Ordering::Relaxed)]);
        let mut config = GatewayConfig {
            address,
            handshakes: 100,
            handshake_timeout: LONG_TIMEOUT,
            http: HttpLimits {
                header_timeout: LONG_TIMEOUT,
                idle_timeout: LONG_TIMEOUT,
                ..HttpLimits::default()
            },
            inactivity_timeout: LONG_TIMEOUT,
            drain_accept_period: Duration::ZERO,
            listener_drain_deadline: Duration::ZERO,
            udp_idle_timeout: LONG_TIMEOUT,
            total_udp_flows: 1024,
            max_udp_flows: 100,
        };
        adjust(&mut config);
        let env = TestEnv::for_gateway(connections).await;
        let gateway = Gateway::new(Arc::clone(env.waypoint()), config, env.metrics.clone());
        let readiness = Readiness::default();
        let serving = gateway::serve(Arc::clone(&gateway), readiness.register("listeners"));
        Self {
            handlers: waypoint::xds::handlers(&env.state, Some(&gateway)),
            serving: tokio::spawn(serving),
            env,
            address,
            readiness,
            gateway,
        }
    }

    fn handler(&mut self, type_url: &str) -> &mut Box<dyn Handler> {
        let mut handlers = self.handlers.iter_mut();
        handlers
            .find(|handler| handler.type_url() == type_url)
            .unwrap()
    }

    pub(super) fn push_bytes(
        &mut self,
        type_url: &str,
        name: &str,
        body: Vec<u8>,
    ) -> Vec<Rejection> {
        let resource = Resource {
            name: name.into(),
            version: String::new(),
            body: body.into(),
        };
        self.handler(type_url).apply(vec![resource], Vec::new())
    }

    pub(super) fn push(&mut self, type_url: &str, name: &str, message: &impl Message) {
        let rejections = self.push_bytes(type_url, name, message.encode_to_vec());
        assert!(rejections.is_empty(), "{rejections:?}");
    }

    pub(super) fn remove(&mut self, type_url: &str, name: &str) {
        self.handler(type_url).apply(Vec::new(), vec![name.into()]);
    }

    pub(super) fn secret(&mut self, name: &str, secret: &wire::GatewaySecret) {
        self.push(GATEWAY_SECRET_TYPE_URL, name, secret);
    }

    /// Replaces the listeners, and waits until their ports are open.
    pub(super) async fn listen(&mut self, listeners: Vec<wire::Listener>) {
        self.configure(&gateway(listeners)).await;
    }

    pub(super) async fn configure(&mut self, message: &wire::Gateway) {
        self.push(GATEWAY_TYPE_URL, "shop/wp", message);
        until(|| {
            let dump = self.dump();
            let listeners = dump["listeners"].as_array().unwrap();
            assert_eq!(
                listeners.len(),
                message.listeners.len() + message.restricted_listeners.len(),
                "{:?}",
                self.problems()
            );
            listeners
                .iter()
                .all(|listener| listener["listening"] == true)
        })
        .await;
    }

    /// Starts an application, and routes all requests of these listeners to it.
    pub(super) async fn application(&mut self, name: &'static str, listeners: &[&str]) {
        self.env.add_service(name, &[application(name).await]);
        self.route(name, listeners, &[], http_route(name, backend_ref(name, 1)));
    }

    /// Routes all requests of the plain HTTP listener `a` by one rule, and connects to it.
    pub(super) async fn serve_rule(&mut self, rule: wire::HttpRule) -> HttpClient {
        let route = wire::HttpRoute {
            namespace: "shop".into(),
            rules: vec![rule],
            ..wire::HttpRoute::default()
        };
        self.route("app", &["a"], &[], Route::Http(route));
        self.listen(vec![listener("a", Kind::Http, PORT, "")]).await;
        HttpClient::new(self.connect(PORT).await).await
    }

    pub(super) fn route(
        &mut self,
        name: &str,
        listeners: &[&str],
        hostnames: &[&str],
        route: Route,
    ) {
        let attachments = listeners.iter().map(|&listener| Attachment {
            listener_id: String::new(),
            listener: listener.into(),
            hostnames: hostnames.iter().map(ToString::to_string).collect(),
        });
        let message = wire::GatewayRoute {
            attachments: attachments.collect(),
            route: Some(route),
            ..wire::GatewayRoute::default()
        };
        self.push(GATEWAY_ROUTE_TYPE_URL, name, &message);
    }

    pub(super) fn dump(&self) -> serde_json::Value {
        serde_json::to_value(self.gateway.dump()).unwrap()
    }

    pub(super) fn problems(&self) -> Vec<String> {
        self.gateway.dump().problems
    }

    pub(super) async fn connect(&self, port: u16) -> TcpStream {
        self.connect_from(1, port).await
    }

    /// Connects from 127.0.0.`client`.
    pub(super) async fn connect_from(&self, client: u8, port: u16) -> TcpStream {
        let socket = TcpSocket::new_v4().unwrap();
        socket
            .bind(SocketAddr::from(([127, 0, 0, client], 0)))
            .unwrap();
        let stream = socket.connect((self.address, port).into()).await.unwrap();
        stream.set_nodelay(true).unwrap();
        stream
    }

    pub(super) async fn wait_until_closed(&self, port: u16) {
        with_timeout(async {
            while TcpStream::connect((self.address, port)).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
    }

    pub(super) async fn tls(
        &self,
        client: &ClientConfig,
        sni: &str,
    ) -> io::Result<TlsStream<TcpStream>> {
        handshake(self.connect(PORT).await, client, sni).await
    }

    /// Waits for a refusal in the metrics, and checks its text in the admin view.
    pub(super) async fn refused(&self, reason: &str, text: &str) {
        let label = format!("reason=\"{reason}\"");
        let metric = ["culvert_gateway_connections_refused_total", &label];
        self.env.wait_for_metric(&metric).await;
        let failures = self.env.failures();
        assert!(
            failures.iter().any(|failure| failure.reason.contains(text)),
            "{failures:?}"
        );
    }
}

pub(super) async fn until(mut condition: impl FnMut() -> bool) {
    with_timeout(async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

pub(super) fn gateway(listeners: Vec<wire::Listener>) -> wire::Gateway {
    wire::Gateway {
        namespace: "shop".into(),
        name: "wp".into(),
        listeners,
        ..wire::Gateway::default()
    }
}

pub(super) fn listener(name: &str, kind: Kind, port: u16, hostname: &str) -> wire::Listener {
    wire::Listener {
        name: name.into(),
        kind: kind.into(),
        port: port.into(),
        hostname: hostname.into(),
        ..wire::Listener::default()
    }
}

pub(super) fn https(name: &str, hostname: &str, certificates: &[&str]) -> wire::Listener {
    wire::Listener {
        tls: Some(wire::ServerTls {
            certificates: certificates.iter().map(ToString::to_string).collect(),
            ..wire::ServerTls::default()
        }),
        ..listener(name, Kind::Https, PORT, hostname)
    }
}

pub(super) fn http_route(name: &str, backend: wire::HttpBackend) -> Route {
    Route::Http(wire::HttpRoute {
        kind: "HTTPRoute".into(),
        namespace: "shop".into(),
        name: name.into(),
        rules: vec![rule(vec![backend])],
        ..wire::HttpRoute::default()
    })
}

fn tcp_backends(service: &str) -> Vec<wire::TcpBackend> {
    let target = Some(wire::tcp_backend::Target::Destination(wire::Destination {
        protocol: wire::Protocol::Tcp.into(),
        ..destination(service)
    }));
    vec![wire::TcpBackend { weight: 1, target }]
}

pub(super) fn tcp_route(service: &str) -> Route {
    Route::Tcp(wire::TcpRoute {
        namespace: "shop".into(),
        name: service.into(),
        backends: tcp_backends(service),
        ..wire::TcpRoute::default()
    })
}

pub(super) fn tls_route(service: &str) -> Route {
    Route::Tls(wire::TlsRoute {
        namespace: "shop".into(),
        name: service.into(),
        backends: tcp_backends(service),
        ..wire::TlsRoute::default()
    })
}

pub(super) async fn handshake(
    socket: TcpStream,
    client: &ClientConfig,
    sni: &str,
) -> io::Result<TlsStream<TcpStream>> {
    let connector = TlsConnector::from(Arc::new(client.clone()));
    with_timeout(connector.connect(sni.to_owned().try_into().unwrap(), socket)).await
}

/// Waits until the gateway closes or resets the connection, and returns what it had sent.
pub(super) async fn read_until_closed(mut stream: impl AsyncRead + Unpin) -> String {
    let mut received = Vec::new();
    let _reset = with_timeout(stream.read_to_end(&mut received)).await;
    String::from_utf8_lossy(&received).into_owned()
}

pub(super) fn request(host: &str, path: &str, headers: &[(&str, &str)]) -> Request<Full<Bytes>> {
    let mut request = Request::builder().uri(path).header("host", host);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.body(Full::default()).unwrap()
}

/// One HTTP/1.1 connection.
pub(super) struct HttpClient(http1::SendRequest<Full<Bytes>>);

impl HttpClient {
    pub(super) async fn new(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Self {
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        Self(sender)
    }

    pub(super) async fn send(
        &mut self,
        request: Request<Full<Bytes>>,
    ) -> hyper::Result<TestResponse> {
        with_timeout(self.0.ready()).await?;
        Ok(read_response(with_timeout(self.0.send_request(request)).await?).await)
    }

    /// For a body that is not text.
    pub(super) async fn send_for_bytes(
        &mut self,
        request: Request<Full<Bytes>>,
    ) -> Response<Bytes> {
        with_timeout(self.0.ready()).await.unwrap();
        let response = with_timeout(self.0.send_request(request)).await.unwrap();
        let (head, body) = response.into_parts();
        Response::from_parts(head, with_timeout(body.collect()).await.unwrap().to_bytes())
    }

    /// The name of the application that responds for this host, or else the status.
    pub(super) async fn ask(&mut self, host: &str) -> String {
        let response = self.send(request(host, "/", &[])).await.unwrap();
        match response.status {
            200 => response.header("x-app").into(),
            status => status.to_string(),
        }
    }

    pub(super) async fn closed(&self) {
        until(|| self.0.is_closed()).await;
    }
}

/// A backend whose port has this protocol.
pub(super) fn backend_with(name: &str, protocol: wire::Protocol) -> wire::HttpBackend {
    let destination = wire::Destination {
        protocol: protocol.into(),
        ..destination(name)
    };
    wire::HttpBackend {
        target: Some(wire::http_backend::Target::Destination(destination)),
        ..backend_ref(name, 1)
    }
}
