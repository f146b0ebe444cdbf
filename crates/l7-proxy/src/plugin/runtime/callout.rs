// SPDX-License-Identifier: Apache-2.0
//! A guest's HTTP and gRPC calls. Each is a task on the VM's worker, and ends when the VM does.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use foldhash::HashMap;
use futures_util::stream;
use http::header::{self, HeaderMap, HeaderValue};
use http::uri::PathAndQuery;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, Limited, StreamBody};
use hyper::body::Frame;
use l7_rules::route::Protocol;
use l7_rules::validate;
use ops::workers::WorkerId;
use proxy_core::log_throttle::{LogThrottle, ThrottleDecision};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use wasm::{GrpcCall, GrpcEvent, Headers, HttpCall, HttpCallResponse, Status};

use super::head::{Head, Pseudo};
use super::{Cluster, Environment};
use crate::body::{self, AnyBody};
use crate::failure::Failure;

const GRPC_PREFIX_BYTES: usize = 5;
const UNKNOWN: u32 = 2;
const DEADLINE_EXCEEDED: u32 = 4;
const RESOURCE_EXHAUSTED: u32 = 8;
const INTERNAL: u32 = 13;
const UNAVAILABLE: u32 = 14;

pub(super) enum Event {
    /// `None` if the response is incomplete or too large.
    Http(Option<HttpCallResponse>),
    Grpc(GrpcEvent),
}

impl Event {
    pub(super) fn is_last(&self) -> bool {
        matches!(self, Self::Http(_) | Self::Grpc(GrpcEvent::Close { .. }))
    }
}

/// The pending callouts of one VM.
pub(super) struct Callouts {
    environment: Weak<dyn Environment>,
    worker: WorkerId,
    reporter: Arc<Reporter>,
    pending: HashMap<u32, Pending>,
    /// One permit for each byte that may wait to be sent on the VM's gRPC streams.
    send_budget: Arc<Semaphore>,
}

struct Pending {
    /// Dropping it ends the task.
    _cancel: oneshot::Sender<()>,
    /// The framed messages of a gRPC stream, until the guest ends it.
    messages: Option<mpsc::UnboundedSender<(Bytes, OwnedSemaphorePermit)>>,
}

/// Takes the results of callouts to the VM, and their failures to the log.
struct Reporter {
    plugin: Box<str>,
    max_bytes: usize,
    /// Empty. Each response gets a reservation in the same budget.
    memory: wasm::Reservation,
    events: mpsc::Sender<(u32, Event)>,
    log: LogThrottle<1>,
}

impl Reporter {
    async fn send(&self, id: u32, event: Event) {
        // An error means that the VM is gone.
        let _ = self.events.send((id, event)).await;
    }

    fn log_failure(&self, cluster: &str, error: &dyn std::fmt::Display) {
        if let ThrottleDecision::Log { suppressed } = self.log.check(Instant::now()) {
            let (plugin, error) = (&*self.plugin, error.to_string());
            let cluster = cluster.get(..300).unwrap_or(cluster);
            tracing::warn!(plugin, cluster, error, suppressed, "plugin callout failed");
        }
    }
}

impl Callouts {
    pub(super) fn new(
        plugin: &wasm::Plugin,
        environment: Weak<dyn Environment>,
        worker: WorkerId,
        events: mpsc::Sender<(u32, Event)>,
    ) -> Self {
        let max_bytes = plugin.limits().buffer_bytes;
        Self {
            environment,
            worker,
            reporter: Arc::new(Reporter {
                plugin: plugin.name().into(),
                max_bytes,
                memory: plugin.reservation(),
                events,
                log: LogThrottle::default(),
            }),
            pending: HashMap::default(),
            send_budget: Arc::new(Semaphore::new(2 * max_bytes)),
        }
    }

    pub(super) fn start_http(&mut self, id: u32, call: HttpCall<'_>) -> Result<(), Status> {
        let request = http_request(&call).ok_or(Status::BadArgument)?;
        let cluster = self.cluster(call.cluster, None);
        let cluster = cluster.ok_or(Status::BadArgument)?;
        let (reporter, name, limit) = (
            Arc::clone(&self.reporter),
            call.cluster.to_owned(),
            call.timeout,
        );
        self.spawn(id, None, async move {
            let response = http_round_trip(cluster, request, &reporter);
            let response = timeout(limit, response).await;
            let response = response.unwrap_or(Err(Failure::Timeout));
            let response = response.inspect_err(|failure| reporter.log_failure(&name, failure));
            let response = response.map_or_else(|failure| error_response(&failure), Some);
            reporter.send(id, Event::Http(response)).await;
        })
    }

    pub(super) fn start_grpc(&mut self, id: u32, call: GrpcCall<'_>) -> Result<(), Status> {
        let cluster = self.cluster(call.cluster, Some(Protocol::Grpc));
        let cluster = cluster.ok_or(Status::ParseFailure)?;
        let (body, messages) = match call.unary {
            Some((message, _)) => (body::text(grpc_frame(message)), None),
            None => {
                let (sender, mut queued) = mpsc::unbounded_channel();
                let frames = stream::poll_fn(move |cx| {
                    let frame = |(message, _permit)| Ok::<_, body::Error>(Frame::data(message));
                    queued.poll_recv(cx).map(|message| message.map(frame))
                });
                (body::streamed(StreamBody::new(frames)), Some(sender))
            }
        };
        let request = grpc_request(&call, body).ok_or(Status::BadArgument)?;
        let limit = call.unary.map_or(Duration::MAX, |(_, limit)| limit);
        let (reporter, name) = (Arc::clone(&self.reporter), call.cluster.to_owned());
        self.spawn(id, messages, async move {
            let closed = timeout(limit, grpc_round_trip(cluster, request, &reporter, id)).await;
            let closed = closed.unwrap_or(Err((DEADLINE_EXCEEDED, "timed out".to_owned())));
            let closed = closed.inspect_err(|(_, error)| reporter.log_failure(&name, error));
            let (Ok((status, message)) | Err((status, message))) = closed;
            let close = GrpcEvent::Close { status, message };
            reporter.send(id, Event::Grpc(close)).await;
        })
    }

    pub(super) fn send(&mut self, id: u32, message: &[u8]) -> Result<(), Status> {
        let messages = self
            .pending
            .get(&id)
            .and_then(|call| call.messages.as_ref());
        let messages = messages.ok_or(Status::NotFound)?;
        // An empty message takes memory too.
        let cost = u32::try_from(message.len() + 64).map_err(|_| Status::BadArgument)?;
        let permit = Arc::clone(&self.send_budget).try_acquire_many_owned(cost);
        let permit = permit.map_err(|_| Status::InternalFailure)?;
        // If the stream has failed, the guest learns that from its close event.
        let _ = messages.send((grpc_frame(message), permit));
        Ok(())
    }

    pub(super) fn end_sending(&mut self, id: u32) {
        if let Some(call) = self.pending.get_mut(&id) {
            call.messages = None;
        }
    }

    /// Forgets a callout, and cancels it if it has not ended.
    pub(super) fn remove(&mut self, id: u32) {
        self.pending.remove(&id);
    }

    fn cluster(&self, name: &str, protocol: Option<Protocol>) -> Option<Cluster> {
        let environment = self.environment.upgrade()?;
        let cluster = environment.cluster(&self.reporter.plugin, self.worker, name, protocol);
        let cluster = cluster.inspect_err(|error| self.reporter.log_failure(name, error));
        cluster.ok()
    }

    fn spawn(
        &mut self,
        id: u32,
        messages: Option<mpsc::UnboundedSender<(Bytes, OwnedSemaphorePermit)>>,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), Status> {
        let environment = self.environment.upgrade().ok_or(Status::InternalFailure)?;
        let (_cancel, cancelled) = oneshot::channel();
        self.pending.insert(id, Pending { _cancel, messages });
        environment.workers().spawn(self.worker, async move {
            tokio::select! {
                biased;
                _ = cancelled => {}
                () = task => {}
            }
        });
        Ok(())
    }
}

/// Builds a request whose framing and client identity the guest does not control.
fn request(
    (method, authority, path): (Method, HeaderValue, &[u8]),
    mut headers: HeaderMap,
    body: AnyBody,
) -> Option<Request<AnyBody>> {
    validate::remove_hop_by_hop(&mut headers);
    validate::remove_header(&mut headers, &validate::CLIENT_CERT);
    validate::remove_header(&mut headers, &validate::LINKERD_CLIENT_ID);
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::EXPECT);
    headers.insert(header::HOST, authority);
    let mut request = Request::new(body);
    *request.uri_mut() = PathAndQuery::try_from(path).ok()?.into();
    validate::request(&method, request.version(), request.uri(), &headers).ok()?;
    (*request.method_mut(), *request.headers_mut()) = (method, headers);
    (request.method() != Method::CONNECT).then_some(request)
}

/// The host in a cluster's name.
fn default_authority(cluster: &str) -> Option<HeaderValue> {
    HeaderValue::from_bytes(cluster.rsplit('|').next()?.as_bytes()).ok()
}

fn http_request(call: &HttpCall<'_>) -> Option<Request<AnyBody>> {
    let mut head = Head::from_pairs(call.headers).ok()?;
    let mut body = body::text(Bytes::copy_from_slice(call.body));
    if !call.trailers.is_empty() {
        let mut trailers = Head::from_pairs(call.trailers).ok()?.headers;
        validate::sanitize_trailers(&mut trailers, &[]);
        let trailers = std::future::ready(Some(Ok(trailers)));
        body = body.with_trailers(trailers).boxed_unsync();
    }
    let headers = std::mem::take(&mut head.headers);
    let method = Method::from_bytes(head.pseudo(Pseudo::Method)?.as_bytes()).ok()?;
    let authority = match head.pseudo(Pseudo::Authority)? {
        empty if empty.is_empty() => default_authority(call.cluster)?,
        authority => authority.clone(),
    };
    let path = head.pseudo(Pseudo::Path)?.as_bytes();
    request((method, authority, path), headers, body)
}

async fn http_round_trip(
    cluster: Cluster,
    request: Request<AnyBody>,
    reporter: &Reporter,
) -> Result<HttpCallResponse, Failure> {
    let (head, body) = cluster(request).await?.into_parts();
    let mut body = Limited::new(body, reporter.max_bytes).boxed_unsync();

    let mut memory = reporter.memory.sibling();
    let mut received = Vec::new();
    let mut trailers = Headers::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(Failure::upstream_reset)?;
        if let Some(data) = frame.data_ref() {
            memory.grow(data.len()).map_err(Failure::upstream_reset)?;
            received.extend_from_slice(data);
        }
        trailers.extend(frame.trailers_ref().into_iter().flat_map(pairs));
    }
    Ok(HttpCallResponse {
        headers: response_headers(head.status, &head.headers),
        trailers,
        body: memory.attach(received.len(), received.into()),
    })
}

/// As in Envoy, a callout that gets no response headers has an error response. One whose body breaks has none.
fn error_response(failure: &Failure) -> Option<HttpCallResponse> {
    let text = match failure {
        Failure::UpstreamReset(_) => return None,
        Failure::Timeout => "upstream request timeout",
        Failure::NoEndpoint { .. } => "no healthy upstream",
        _ => "upstream connect error or disconnect/reset before headers",
    };
    let headers = HeaderMap::from_iter([
        (header::CONTENT_LENGTH, text.len().into()),
        (header::CONTENT_TYPE, HeaderValue::from_static("text/plain")),
    ]);
    Some(HttpCallResponse {
        headers: response_headers(failure.status(), &headers),
        body: text.into(),
        trailers: Headers::new(),
    })
}

fn pairs(headers: &HeaderMap) -> impl Iterator<Item = (Bytes, Bytes)> {
    let copy = Bytes::copy_from_slice;
    let all = headers.iter();
    all.map(move |(name, value)| (copy(name.as_ref()), copy(value.as_bytes())))
}

fn response_headers(status: StatusCode, headers: &HeaderMap) -> Headers {
    let status = (":status".into(), status.as_str().to_owned().into());
    [status].into_iter().chain(pairs(headers)).collect()
}

fn grpc_frame(message: &[u8]) -> Bytes {
    let mut frame = BytesMut::with_capacity(GRPC_PREFIX_BYTES + message.len());
    frame.put_u8(0);
    // The VM limits a message to far less.
    frame.put_u32(message.len() as u32);
    frame.put_slice(message);
    frame.freeze()
}

fn grpc_request(call: &GrpcCall<'_>, body: AnyBody) -> Option<Request<AnyBody>> {
    let mut headers = Head::from_pairs(call.metadata).ok()?.headers;
    let grpc = HeaderValue::from_static("application/grpc");
    headers.insert(header::CONTENT_TYPE, grpc);
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
    if let Some((_, limit)) = call.unary {
        let limit = HeaderValue::try_from(format!("{}m", limit.as_millis())).ok()?;
        headers.insert("grpc-timeout", limit);
    }
    let host = default_authority(call.cluster)?;
    let path = format!("/{}/{}", call.service, call.method);
    request((Method::POST, host, path.as_bytes()), headers, body)
}

/// A gRPC status and its message.
type GrpcStatus = (u32, String);

/// Reports a call's events except its close. Returns the server's status, or one for a local error.
async fn grpc_round_trip(
    cluster: Cluster,
    request: Request<AnyBody>,
    reporter: &Reporter,
    id: u32,
) -> Result<GrpcStatus, GrpcStatus> {
    let report = |event| reporter.send(id, Event::Grpc(event));
    let response = cluster(request).await;
    let response = response.map_err(|failure| (UNAVAILABLE, failure.to_string()))?;
    let (head, mut body) = response.into_parts();
    let headers = response_headers(head.status, &head.headers);
    if let Some(status) = grpc_status(&head.headers) {
        report(GrpcEvent::InitialMetadata(Headers::new())).await;
        report(GrpcEvent::TrailingMetadata(headers)).await;
        return Ok(status);
    }
    if head.status != StatusCode::OK {
        let status = crate::failure::grpc_status_for(head.status).into();
        return Err((status, format!("HTTP status {}", head.status.as_u16())));
    }
    report(GrpcEvent::InitialMetadata(headers)).await;
    let mut buffer = BytesMut::new();
    let mut memory = reporter.memory.sibling();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| (INTERNAL, error.to_string()))?;
        if let Some(trailers) = frame.trailers_ref().filter(|_| buffer.is_empty()) {
            report(GrpcEvent::TrailingMetadata(pairs(trailers).collect())).await;
            return grpc_status(trailers).ok_or((UNKNOWN, "no grpc-status".to_owned()));
        }
        let data = frame.into_data().unwrap_or_default();
        memory
            .grow(data.len())
            .map_err(|error| (RESOURCE_EXHAUSTED, error.to_string()))?;
        buffer.extend_from_slice(&data);
        while let Some(message) = next_message(&mut buffer, reporter.max_bytes)? {
            let message = memory.attach(GRPC_PREFIX_BYTES + message.len(), message);
            report(GrpcEvent::Message(message)).await;
        }
    }
    Err((INTERNAL, "the response is incomplete".to_owned()))
}

fn next_message(buffer: &mut BytesMut, max_bytes: usize) -> Result<Option<Bytes>, GrpcStatus> {
    let Some(&[flags, a, b, c, d]) = buffer.first_chunk::<GRPC_PREFIX_BYTES>() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    if flags != 0 {
        return Err((INTERNAL, "a message is compressed".to_owned()));
    }
    if length > max_bytes {
        let error = format!("a message is larger than {max_bytes} bytes");
        return Err((RESOURCE_EXHAUSTED, error));
    }
    if buffer.len() < GRPC_PREFIX_BYTES + length {
        return Ok(None);
    }
    buffer.advance(GRPC_PREFIX_BYTES);
    Ok(Some(buffer.split_to(length).freeze()))
}

fn grpc_status(headers: &HeaderMap) -> Option<GrpcStatus> {
    let text = |name| Some(String::from_utf8_lossy(headers.get(name)?.as_bytes()));
    let status = text("grpc-status")?.parse().unwrap_or(UNKNOWN);
    Some((status, text("grpc-message").unwrap_or_default().into()))
}
