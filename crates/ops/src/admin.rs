// SPDX-License-Identifier: Apache-2.0
//! Small HTTP/1.1 admin servers for readiness, metrics and debug pages.
//!
//! [`Routes`] maps a method and path to a handler, and [`Routes::serve`] runs it on a listener. Header size, body size,
//! read time and concurrent connections are limited. Large responses are compressed if the client accepts that.
//! Requests of foreign web pages get 403. Not intended for application traffic.

mod body;
mod compress;
mod guard;

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use self::guard::Exposure;
use crate::health::Readiness;
use crate::http_server::{HttpServer, OnDisconnect};
use crate::metrics::Metrics;
use crate::shutdown::DrainSignal;

pub const SERVER: HttpServer = HttpServer {
    name: "admin",
    max_connections: 64,
    max_head_bytes: 8 * 1024,
    head_timeout: HEADER_READ_TIMEOUT,
    on_disconnect: OnDisconnect::Finish,
};
/// The maximum request body size in bytes.
const MAX_BODY_BYTES: usize = 64 * 1024;
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(2);
const BODY_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// A request as passed to a handler.
#[derive(Debug)]
pub struct AdminRequest {
    /// The method.
    pub method: Method,
    /// The path, without the query.
    pub path: String,
    /// `key=value` pairs of the query, percent-decoded; a key without `=` has an empty value.
    pub query: Vec<(String, String)>,
    /// The headers.
    pub headers: HeaderMap,
    /// The body, up to 64 KiB.
    pub body: Bytes,
    /// Whether it comes from loopback, as through `kubectl port-forward`, and would be admitted at an admin port.
    pub is_local: bool,
}

impl AdminRequest {
    /// The first value of a query key.
    pub fn query_value(&self, key: &str) -> Option<&str> {
        self.query
            .iter()
            .find(|(k, _)| k == key)
            .map(|(_, value)| value.as_str())
    }
}

pub use body::AdminBody;

/// A handler's response.
pub type AdminResponse = Response<AdminBody>;

type ResponseFuture = Pin<Box<dyn Future<Output = AdminResponse> + Send>>;
type Handler = Arc<dyn Fn(AdminRequest) -> ResponseFuture + Send + Sync>;

/// Builds a response with a status, a content type and a body.
pub fn build_response(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> AdminResponse {
    let mut response = Response::new(AdminBody::from(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        header::HeaderValue::from_static(content_type),
    );
    response
}

/// Builds a plain-text response.
pub fn text(status: StatusCode, body: impl Into<Bytes>) -> AdminResponse {
    build_response(status, "text/plain; charset=utf-8", body)
}

/// Builds a JSON response, or a 500 with the error if serialization fails.
pub fn json(value: &impl serde::Serialize) -> AdminResponse {
    match serde_json::to_vec_pretty(value) {
        Ok(body) => build_response(StatusCode::OK, "application/json", body),
        Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
    }
}

/// Builds a response that streams `lines` for at most `duration`. The headers do not wait for the first line.
pub fn stream_lines(
    content_type: &'static str,
    lines: mpsc::Receiver<Bytes>,
    duration: Duration,
) -> AdminResponse {
    let response = build_response(StatusCode::OK, content_type, Bytes::new());
    response.map(|_| AdminBody::lines(lines, duration))
}

/// The routing table of one admin server.
#[derive(Clone, Default)]
pub struct Routes(BTreeMap<&'static str, Vec<(Option<Method>, Handler)>>);

impl std::fmt::Debug for Routes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl Routes {
    /// An empty table: everything is a 404.
    pub fn new() -> Self {
        Self::default()
    }

    /// Handles GET and HEAD at `path`.
    pub fn get(
        self,
        path: &'static str,
        handler: impl Fn(AdminRequest) -> AdminResponse + Send + Sync + 'static,
    ) -> Self {
        self.route(Some(Method::GET), path, sync_handler(handler))
    }

    /// Handles POST at `path`.
    pub fn post(
        self,
        path: &'static str,
        handler: impl Fn(AdminRequest) -> AdminResponse + Send + Sync + 'static,
    ) -> Self {
        self.route(Some(Method::POST), path, sync_handler(handler))
    }

    /// Handles any method at `path`.
    pub fn any(
        self,
        path: &'static str,
        handler: impl Fn(AdminRequest) -> AdminResponse + Send + Sync + 'static,
    ) -> Self {
        self.route(None, path, sync_handler(handler))
    }

    /// Handles any method at `path` asynchronously.
    pub fn any_async<Fut>(
        self,
        path: &'static str,
        handler: impl Fn(AdminRequest) -> Fut + Send + Sync + 'static,
    ) -> Self
    where
        Fut: Future<Output = AdminResponse> + Send + 'static,
    {
        self.route(
            None,
            path,
            Arc::new(move |request| Box::pin(handler(request))),
        )
    }

    /// Adds `/healthz/ready`: 200 when ready, otherwise 500 with the pending components.
    pub fn readiness(self, readiness: Readiness) -> Self {
        self.get("/healthz/ready", move |_| match readiness.report() {
            Ok(body) => text(StatusCode::OK, body),
            Err(body) => text(StatusCode::INTERNAL_SERVER_ERROR, body),
        })
    }

    /// Adds `/metrics` and `/stats/prometheus`, with the content type negotiated from `Accept`.
    pub fn metrics(self, metrics: Metrics) -> Self {
        let handler = move |request: AdminRequest| {
            let open_metrics = request
                .headers
                .get_all(header::ACCEPT)
                .iter()
                .filter_map(|value| value.to_str().ok())
                .flat_map(|value| value.split(','))
                .any(|item| item.trim().starts_with("application/openmetrics-text"));
            let content_type = if metrics.exposition() == crate::metrics::Exposition::Prometheus {
                "text/plain; version=0.0.4; charset=utf-8"
            } else if open_metrics {
                "application/openmetrics-text;charset=utf-8;version=1.0.0"
            } else {
                "text/plain; charset=utf-8"
            };
            build_response(StatusCode::OK, content_type, metrics.render())
        };
        self.any("/metrics", handler.clone())
            .any("/stats/prometheus", handler)
    }

    fn route(mut self, method: Option<Method>, path: &'static str, handler: Handler) -> Self {
        self.0.entry(path).or_default().push((method, handler));
        self
    }

    /// Serves the routes until the drain completes.
    ///
    /// # Errors
    /// Only if the listener itself fails.
    pub async fn serve(
        self,
        listener: TcpListener,
        name: &'static str,
        drain: DrainSignal,
    ) -> io::Result<()> {
        let routes = Arc::new(self);
        let exposure = Exposure::of(listener.local_addr()?);
        let draining = drain.clone();
        let on_accept = move |stream, peer: SocketAddr| {
            let routes = Arc::clone(&routes);
            let client = Exposure::of(peer);
            let handler = move |request| Arc::clone(&routes).respond(request, exposure, client);
            HttpServer { name, ..SERVER }.serve_connection(stream, draining.clone(), handler)
        };
        crate::serve::serve(listener, name, SERVER.max_connections, drain, on_accept).await
    }

    /// Serves one connection that the caller has accepted on a port that is not on loopback.
    pub async fn serve_from_network(
        self: Arc<Self>,
        socket: impl AsyncRead + AsyncWrite + Unpin,
        drain: DrainSignal,
    ) {
        let handler =
            |request| Arc::clone(&self).respond(request, Exposure::Network, Exposure::Network);
        SERVER.serve_connection(socket, drain, handler).await;
    }

    /// Serves one connection over any byte stream.
    async fn serve_connection<T>(self: Arc<Self>, socket: T, drain: DrainSignal)
    where
        T: AsyncRead + AsyncWrite + Unpin,
    {
        let handler =
            |request| Arc::clone(&self).respond(request, Exposure::Loopback, Exposure::Loopback);
        SERVER.serve_connection(socket, drain, handler).await;
    }

    /// Serves one connection over any byte stream, for the fuzz target.
    #[doc(hidden)]
    pub async fn serve_for_fuzzing<T: AsyncRead + AsyncWrite + Unpin>(self, socket: T) {
        let (_shutdown, drain) = crate::shutdown::channel();
        Arc::new(self).serve_connection(socket, drain).await;
    }

    /// `exposure` is that of the port, and `client` says where the connection comes from.
    async fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
        exposure: Exposure,
        client: Exposure,
    ) -> AdminResponse {
        if let Err(error) = guard::check(request.headers(), exposure) {
            tracing::warn!(%error, "admin request refused");
            metrics::counter!("culvert_admin_requests_refused_total", "reason" => error.label())
                .increment(1);
            return text(StatusCode::FORBIDDEN, format!("{error}\n"));
        }

        let Some(handlers) = self.0.get(request.uri().path()) else {
            return text(StatusCode::NOT_FOUND, "not found\n");
        };
        let effective_method = if request.method() == Method::HEAD {
            Method::GET
        } else {
            request.method().clone()
        };
        let Some((_, handler)) = handlers
            .iter()
            .find(|(method, _)| method.as_ref().is_none_or(|m| *m == effective_method))
        else {
            return text(StatusCode::METHOD_NOT_ALLOWED, "method not allowed\n");
        };
        let (parts, body) = request.into_parts();
        let body = Limited::new(body, MAX_BODY_BYTES).collect();
        let body = match tokio::time::timeout(BODY_READ_TIMEOUT, body).await {
            Ok(Ok(body)) => body.to_bytes(),
            Ok(Err(error)) => return text(StatusCode::PAYLOAD_TOO_LARGE, format!("{error}\n")),
            Err(_) => return text(StatusCode::REQUEST_TIMEOUT, "timed out reading the body\n"),
        };
        let headers = parts.headers.clone();
        let response = handler(AdminRequest {
            is_local: client == Exposure::Loopback && guard::check(&headers, client).is_ok(),
            method: parts.method,
            path: parts.uri.path().to_owned(),
            query: parse_query(parts.uri.query().unwrap_or_default()),
            headers: parts.headers,
            body,
        })
        .await;
        compress::compressed(response, &headers)
    }
}

fn sync_handler(
    handler: impl Fn(AdminRequest) -> AdminResponse + Send + Sync + 'static,
) -> Handler {
    Arc::new(move |request| Box::pin(std::future::ready(handler(request))))
}

fn parse_query(query: &str) -> Vec<(String, String)> {
    form_urlencoded::parse(query.as_bytes())
        .into_owned()
        .collect()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;
    use crate::shutdown;

    async fn send_request(routes: Routes, request: &str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (shutdown, drain) = shutdown::channel();
        let server_task = tokio::spawn(routes.serve(listener, "test", drain));
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).await.unwrap();
        shutdown.start();
        server_task.await.unwrap().unwrap();
        response
    }

    fn request(method: &str, path: &str, headers: &str) -> String {
        format!("{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{headers}\r\n")
    }

    #[tokio::test]
    async fn readiness_is_500_with_the_pending_components_then_200() {
        let readiness = Readiness::default();
        let component = readiness.register("proxy");
        let routes = Routes::new().readiness(readiness);
        let before = send_request(routes.clone(), &request("GET", "/healthz/ready", "")).await;
        assert!(before.starts_with("HTTP/1.1 500 "), "{before}");
        assert!(before.ends_with("not ready, pending: proxy\n"), "{before}");
        component.ready();
        let after = send_request(routes.clone(), &request("GET", "/healthz/ready", "")).await;
        assert!(
            after.starts_with("HTTP/1.1 200 ") && after.ends_with("ready\n"),
            "{after}"
        );
        let post = send_request(routes.clone(), &request("POST", "/healthz/ready", "")).await;
        assert!(post.starts_with("HTTP/1.1 405 "), "{post}");
        let other = send_request(routes, &request("GET", "/nope", "")).await;
        assert!(other.starts_with("HTTP/1.1 404 "), "{other}");
    }

    #[tokio::test]
    async fn a_request_is_local_only_if_it_comes_from_loopback() {
        let routes = Routes::new().get("/", |request| {
            text(StatusCode::OK, request.is_local.to_string())
        });
        let request = request("GET", "/", "");
        assert!(
            send_request(routes.clone(), &request)
                .await
                .ends_with("true")
        );

        let (_shutdown, drain) = shutdown::channel();
        let (mut client, server) = tokio::io::duplex(1024);
        tokio::spawn(Arc::new(routes).serve_from_network(server, drain));
        client.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("false"), "{response}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_accepted_before_the_drain_gets_its_first_response() {
        let routes = Arc::new(Routes::new().get("/", |_| text(StatusCode::OK, "served")));
        let (shutdown, drain) = shutdown::channel();
        let (mut client, server) = tokio::io::duplex(1024);
        shutdown.start();
        let server_task = tokio::spawn(routes.serve_connection(server, drain));
        tokio::time::sleep(HEADER_READ_TIMEOUT / 2).await;
        let request = b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n";
        client.write_all(request).await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("served"), "{response}");
        server_task.await.unwrap();
    }

    #[tokio::test]
    async fn metrics_content_type_is_negotiated_from_accept() {
        let routes = Routes::new().metrics(Metrics::default());
        let accept = "accept: text/html, application/openmetrics-text; version=1.0.0\r\n";
        let open = send_request(routes.clone(), &request("GET", "/metrics", accept)).await;
        assert!(
            open.contains("content-type: application/openmetrics-text"),
            "{open}"
        );
        assert!(open.ends_with("# EOF\n"), "{open}");
        let plain = send_request(routes, &request("GET", "/stats/prometheus", "")).await;
        assert!(plain.contains("content-type: text/plain"), "{plain}");
    }

    #[tokio::test]
    async fn a_foreign_host_is_refused_on_a_loopback_listener() {
        let routes = Routes::new().post("/x", |_| unreachable!());
        let request = request("POST", "/x", "").replace("localhost", "page.example");
        let response = send_request(routes, &request).await;
        assert!(response.starts_with("HTTP/1.1 403 "), "{response}");
    }

    #[tokio::test]
    async fn oversized_body_is_rejected() {
        let routes = Routes::new().post("/x", |_| text(StatusCode::OK, "read"));
        let body = "y".repeat(MAX_BODY_BYTES + 1);
        let head = request("POST", "/x", &format!("content-length: {}\r\n", body.len()));
        let response = send_request(routes, &(head + &body)).await;
        assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_body_times_out_and_frees_its_connection() {
        let routes = Arc::new(Routes::new().post("/x", |_| text(StatusCode::OK, "read")));
        let (_shutdown, drain) = shutdown::channel();
        let (mut client, server) = tokio::io::duplex(1024);
        tokio::spawn(routes.serve_connection(server, drain));
        let request = b"POST /x HTTP/1.1\r\nhost: localhost\r\ncontent-length: 9\r\n\r\ny";
        client.write_all(request).await.unwrap();
        let mut response = String::new();
        let closed =
            tokio::time::timeout(BODY_READ_TIMEOUT * 2, client.read_to_string(&mut response));
        closed.await.unwrap().unwrap();
        assert!(response.starts_with("HTTP/1.1 408 "), "{response}");
    }

    #[tokio::test]
    async fn lines_are_streamed_until_the_time_limit() {
        const LIMIT: Duration = Duration::from_secs(60);
        let (sender, receiver) = mpsc::channel(1);
        let receiver = std::sync::Mutex::new(Some(receiver));
        let routes = Routes::new().get("/lines", move |_| {
            let receiver = receiver.lock().unwrap().take().unwrap();
            stream_lines("application/jsonl", receiver, LIMIT)
        });
        let request = request("GET", "/lines", "accept-encoding: gzip\r\n");
        let client = send_request(routes, &request);
        let producer = async {
            sender.send(Bytes::from_static(b"one\n")).await.unwrap();
            sender.send(Bytes::from_static(b"two\n")).await.unwrap();
            // The channel has capacity again once the body has consumed the second line.
            drop(sender.reserve().await.unwrap());
            tokio::time::pause();
            tokio::time::advance(LIMIT).await;
            tokio::time::resume();
            sender.closed().await;
        };
        let (response, ()) = tokio::join!(client, producer);
        assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
        assert!(
            response.contains("4\r\none\n\r\n4\r\ntwo\n\r\n0\r\n"),
            "{response}"
        );
    }

    #[test]
    fn queries_are_split_and_decoded() {
        let pairs = parse_query("level=a%3Ddebug,b&reset&x=%zz+1");
        let want = [("level", "a=debug,b"), ("reset", ""), ("x", "%zz 1")];
        let want: Vec<_> = want.map(|(k, v)| (k.to_owned(), v.to_owned())).into();
        assert_eq!(pairs, want);
    }
}
