// SPDX-License-Identifier: Apache-2.0
//! Per-request telemetry record. It is closed exactly once, which writes the access log and the `istio_request*`
//! metrics.
//!
//! A record starts with the request headers and ends with the last byte of the response, or with a failure.

#[cfg(feature = "wasm")]
mod summary;
mod tap_capture;
mod telemetry_api;

use std::borrow::Cow;
use std::hash::{Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use admin_api::cause::{Cause, Code};
use bytes::Bytes;
use hbone::wire::DisplayAddr;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header, request};
use hyper::body::Frame;
use l7_rules::attributes::{Progress, UpstreamSocket};
use l7_rules::route::Arrival;
use l7_rules::telemetry::{EvaluatedOverrides, MetricOverrides};
use metrics::{Counter, Histogram};
use ops::metrics::{HandleCache, Metrics, namespace_of};
use ops::workers::WorkerId;
use proxy_core::telemetry::{ServiceName, WorkloadLabels};
use tracing::Level;

#[cfg(feature = "wasm")]
pub(crate) use self::summary::{RequestObserver, RequestSummary};
use self::tap_capture::TapCapture;
use self::telemetry_api::RequestTelemetry;
use crate::body::grpc_messages::{MessageCounter, RequestBodyStats};
use crate::endpoints::{BreakerPermit, EndpointGuard, ResolvedEndpoint};
use crate::failure::{Failure, Flag};
use crate::labels::{ConnectionSecurity, MetricLabels, Reporter, peer_attributes};
use crate::telemetry::credentials::{Credentials, without_user};
use crate::telemetry::{BackendFailure, ConnectionInfo, DecisionLog, Recorder};

/// Label sets whose metric handles are cached per worker.
const CACHED_LABEL_SETS: usize = 4096;

/// Envoy's default histogram buckets, in milliseconds.
const DURATION_BUCKETS: &[f64] = &[
    0.5,
    1.0,
    5.0,
    10.0,
    25.0,
    50.0,
    100.0,
    250.0,
    500.0,
    1000.0,
    2500.0,
    5000.0,
    10_000.0,
    30_000.0,
    60_000.0,
    300_000.0,
    600_000.0,
    1_800_000.0,
    3_600_000.0,
];

/// Histogram buckets for body sizes, in bytes.
const SIZE_BUCKETS: &[f64] = &[
    0.0,
    64.0,
    256.0,
    1024.0,
    4096.0,
    16_384.0,
    65_536.0,
    262_144.0,
    1_048_576.0,
    16_777_216.0,
    268_435_456.0,
];

const FAMILIES: [(&str, &str); 6] = [
    ("istio_requests_total", "The total number of requests"),
    (
        "istio_request_duration_milliseconds",
        "Request duration, up to the last byte of the response",
    ),
    ("istio_request_bytes", "The size of request bodies"),
    ("istio_response_bytes", "The size of response bodies"),
    (
        "istio_request_messages_total",
        "The total number of gRPC messages received from clients",
    ),
    (
        "istio_response_messages_total",
        "The total number of gRPC messages sent to clients",
    ),
];

pub(crate) const ROUTE_REQUESTS: (&str, &str) = (
    "culvert_route_requests_total",
    "Requests by matched route rule and response code class",
);

const ROUTE_DURATION: (&str, &str) = (
    "culvert_route_request_duration_milliseconds",
    "Request duration by matched route rule, backend service and result",
);

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

#[derive(Debug, Clone, PartialEq, Eq)]
struct RequestMetricKey {
    labels: MetricLabels,
    grpc: bool,
    code: u16,
    flag: &'static str,
    grpc_status: Option<u8>,
    /// Metric overrides from the Telemetry API.
    overrides: Option<EvaluatedOverrides>,
}

/// Hashes only the fields that vary most: hashing every label costs more than the few extra key comparisons.
impl Hash for RequestMetricKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let MetricLabels {
            source,
            destination,
            ..
        } = &self.labels;
        source.workload.hash(state);
        destination.workload.hash(state);
        self.code.hash(state);
    }
}

struct RequestHandles {
    requests: Counter,
    milliseconds: Histogram,
    request_bytes: Histogram,
    response_bytes: Histogram,
    /// For gRPC only: request and response messages.
    messages: Option<[Counter; 2]>,
}

#[derive(Clone, PartialEq, Eq)]
struct RouteMetricKey {
    route: Arc<str>,
    service: Option<ServiceName>,
    code_class: u16,
    grpc_status: Option<u8>,
    /// The response flag of a request that a policy denied.
    denial: Option<&'static str>,
}

/// Omits the service, since a rule has few backends.
impl Hash for RouteMetricKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.route.hash(state);
        self.code_class.hash(state);
    }
}

/// The request metrics, with cached handles.
pub(crate) struct RequestMetrics {
    reporter: Reporter,
    metrics: Metrics,
    cached: HandleCache<RequestMetricKey, RequestHandles>,
    by_route: HandleCache<RouteMetricKey, (Counter, Histogram)>,
}

impl RequestMetrics {
    pub(crate) fn new(reporter: Reporter, metrics: Metrics, workers: usize) -> Self {
        for (name, help) in FAMILIES.into_iter().chain([ROUTE_REQUESTS, ROUTE_DURATION]) {
            metrics.describe(name, help);
        }
        metrics.buckets("istio_request_duration_milliseconds", DURATION_BUCKETS);
        metrics.buckets(ROUTE_DURATION.0, DURATION_BUCKETS);
        metrics.buckets("istio_request_bytes", SIZE_BUCKETS);
        metrics.buckets("istio_response_bytes", SIZE_BUCKETS);
        Self {
            reporter,
            metrics,
            cached: HandleCache::new(workers, CACHED_LABEL_SETS),
            by_route: HandleCache::new(workers, CACHED_LABEL_SETS),
        }
    }

    pub(crate) fn evict_unused(&self) {
        self.cached.evict_unused();
        self.by_route.evict_unused();
    }

    fn handles(&self, worker: WorkerId, key: &RequestMetricKey) -> Arc<RequestHandles> {
        self.cached
            .get_or_insert(worker, key, || (key.clone(), self.register(key)))
    }

    fn record_route(
        &self,
        worker: WorkerId,
        route: &Arc<str>,
        request: &RequestMetricKey,
        duration: Duration,
    ) {
        let denials = [Flag::Denied, Flag::ExternalAuthorization].map(Flag::as_str);
        let key = RouteMetricKey {
            route: Arc::clone(route),
            service: request.labels.service.clone(),
            code_class: request.code / 100,
            grpc_status: request.grpc_status,
            denial: denials.contains(&request.flag).then_some(request.flag),
        };
        let register = || (key.clone(), self.register_route(&key));
        let (requests, milliseconds) = &*self.by_route.get_or_insert(worker, &key, register);
        requests.increment(1);
        milliseconds.record(duration.as_secs_f64() * 1000.0);
    }

    fn register_route(&self, key: &RouteMetricKey) -> (Counter, Histogram) {
        let class = format!("{}xx", key.code_class);
        let mut labels = vec![("route", &*key.route), ("response_code_class", &class)];
        let requests = self.metrics.counter(ROUTE_REQUESTS.0, &labels);
        let service = key.service.as_ref();
        let namespace = service.map_or("unknown", |service| &service.namespace);
        let name = service.map_or("unknown", |service| &service.name);
        labels.push(("destination_service_namespace", namespace));
        labels.push(("destination_service_name", name));
        let status = key.grpc_status.map(|status| status.to_string());
        labels.extend(status.as_deref().map(|code| ("grpc_response_status", code)));
        labels.extend(key.denial.map(|flag| ("response_flags", flag)));
        (requests, self.metrics.histogram(ROUTE_DURATION.0, &labels))
    }

    fn register(&self, key: &RequestMetricKey) -> RequestHandles {
        let code = key.code.to_string();
        let mut extra = vec![
            ("request_protocol", if key.grpc { "grpc" } else { "http" }),
            ("response_code", code.as_str()),
            ("response_flags", key.flag),
        ];
        let status = key.grpc_status.map(|status| status.to_string());
        if let Some(status) = &status {
            extra.push(("grpc_response_status", status));
        }
        let metrics = &self.metrics;
        let overrides = key.overrides.as_ref();
        key.labels.with_pairs(self.reporter, &extra, |labels| {
            // Overrides can change the labels that name the namespace.
            let namespace = namespace_of(labels);
            let counter = |name| {
                let register =
                    |labels: &[(&str, &str)]| metrics.counter_for(namespace, name, labels);
                MetricOverrides::apply(overrides, name, labels, register)
                    .unwrap_or_else(Counter::noop)
            };
            let histogram = |name| {
                let register =
                    |labels: &[(&str, &str)]| metrics.histogram_for(namespace, name, labels);
                MetricOverrides::apply(overrides, name, labels, register)
                    .unwrap_or_else(Histogram::noop)
            };
            RequestHandles {
                requests: counter("istio_requests_total"),
                milliseconds: histogram("istio_request_duration_milliseconds"),
                request_bytes: histogram("istio_request_bytes"),
                response_bytes: histogram("istio_response_bytes"),
                messages: key.grpc.then(|| {
                    let names = [
                        "istio_request_messages_total",
                        "istio_response_messages_total",
                    ];
                    names.map(counter)
                }),
            }
        })
    }
}

/// The record of an in-flight request. Dropping it unfinished counts as a client disconnect.
pub(crate) struct RequestRecord {
    recorder: Arc<Recorder>,
    worker: WorkerId,
    conn: ConnectionInfo,
    /// The labels, and the outcome as far as it is known.
    key: RequestMetricKey,
    method: http::Method,
    /// With the query.
    path: Box<str>,
    credentials: Credentials,
    /// Whether `credentials` has the names of the request's JWT rules, if they matter.
    knows_tokens: bool,
    version: http::Version,
    authority: Box<str>,
    request_id: Option<Box<str>>,
    user_agent: Option<Box<str>>,
    forwarded_for: Option<Box<str>>,
    /// The client, if trusted proxies report another address than the connection's.
    pub(crate) forwarded_client: Option<IpAddr>,
    route: Option<Arc<str>>,
    /// Why the request has failed.
    cause: Option<Box<Cause>>,
    decision: DecisionLog,
    upstream: Option<SocketAddr>,
    /// These count the request towards the endpoint's load, the circuit breaker and the retry budget until it finishes.
    pub(crate) endpoint_guard: Option<EndpointGuard>,
    pub(crate) request_permit: Option<BreakerPermit>,
    pub(crate) retry_permit: Option<BreakerPermit>,
    attempts: u32,
    received: Arc<RequestBodyStats>,
    sent: u64,
    messages: Option<MessageCounter>,
    /// The response flag and reason, if the waypoint itself determined them.
    flag_and_reason: Option<(Flag, Box<str>)>,
    /// State for the Telemetry API; `None` unless a Telemetry resource applies.
    telemetry: Option<Box<RequestTelemetry>>,
    /// Set if plugins or a Telemetry resource may read attributes.
    pub(crate) progress: Option<Box<Progress>>,
    tap: Option<Box<TapCapture>>,
    #[cfg(feature = "wasm")]
    observer: Option<Box<dyn RequestObserver>>,
    started_at: Instant,
    finished: bool,
}

impl RequestRecord {
    pub(crate) fn begin(
        recorder: &Arc<Recorder>,
        worker: WorkerId,
        conn: ConnectionInfo,
        (source, service): (WorkloadLabels, Option<ServiceName>),
        head: &request::Parts,
    ) -> Box<Self> {
        let text = |name: &HeaderName| header_text(&head.headers, name);
        let content_type = head.headers.get(header::CONTENT_TYPE);
        let is_grpc =
            content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
        let path = head.uri.path_and_query();
        Box::new(Self {
            recorder: Arc::clone(recorder),
            worker,
            conn,
            key: RequestMetricKey {
                labels: MetricLabels {
                    source,
                    destination: WorkloadLabels::default(),
                    service,
                    security: ConnectionSecurity::MutualTls,
                },
                grpc: is_grpc,
                code: 0,
                flag: Flag::None.as_str(),
                grpc_status: None,
                overrides: None,
            },
            method: head.method.clone(),
            path: path.map_or("", |path| path.as_str()).into(),
            credentials: Credentials::default(),
            knows_tokens: false,
            version: head.version,
            authority: head.uri.authority().map_or_else(
                || {
                    head.headers
                        .get(header::HOST)
                        .and_then(host_text)
                        .unwrap_or_default()
                },
                |authority| without_user(authority.as_str()).into(),
            ),
            request_id: text(&REQUEST_ID),
            user_agent: text(&header::USER_AGENT),
            forwarded_for: text(&FORWARDED_FOR),
            forwarded_client: None,
            route: None,
            cause: None,
            decision: DecisionLog::default(),
            upstream: None,
            endpoint_guard: None,
            request_permit: None,
            retry_permit: None,
            attempts: 0,
            received: Arc::new(RequestBodyStats::new(is_grpc)),
            sent: 0,
            messages: is_grpc.then(MessageCounter::default),
            flag_and_reason: None,
            telemetry: None,
            progress: None,
            tap: None,
            #[cfg(feature = "wasm")]
            observer: None,
            started_at: Instant::now(),
            finished: false,
        })
    }

    pub(crate) fn is_grpc(&self) -> bool {
        self.key.grpc
    }

    pub(crate) fn method(&self) -> &http::Method {
        &self.method
    }

    pub(crate) fn started_at(&self) -> Instant {
        self.started_at
    }

    pub(crate) fn arrival(&self) -> Arrival {
        Arrival {
            at: self.started_at,
            forwarded_client: self.forwarded_client,
        }
    }

    /// The counters of the request body received so far.
    pub(crate) fn received(&self) -> &Arc<RequestBodyStats> {
        &self.received
    }

    /// Hides the headers and query parameters with these names. Call it after the taps and the telemetry are set.
    pub(crate) fn hide_tokens<'n>(&mut self, names: impl Iterator<Item = &'n str>) {
        self.knows_tokens = true;
        if self.tap.is_some() || self.telemetry.is_some() || self.path.contains(['=', '%']) {
            self.credentials.add(names);
        }
    }

    /// Changes what logs, spans, metrics and taps will read.
    fn hide_credentials(&mut self) {
        if !self.knows_tokens
            && let Some((path, _)) = self.path.split_once('?')
        {
            self.path = format!("{path}?[hidden]").into();
        }
        if let Cow::Owned(shown) = self.credentials.hide_in_uri(&self.path) {
            self.path = shown.into();
        }
        if let Some(telemetry) = &mut self.telemetry {
            telemetry.hide(&self.credentials);
        }
    }

    pub(crate) fn set_route(&mut self, rule: Arc<str>) {
        self.route = Some(rule);
    }

    pub(crate) fn set_decision(&mut self, decision: DecisionLog) {
        self.decision = decision;
    }

    pub(crate) fn decision(&self) -> &DecisionLog {
        &self.decision
    }

    /// The downstream connection's source and authority.
    pub(crate) fn conn(&self) -> &ConnectionInfo {
        &self.conn
    }

    pub(crate) fn set_request_id(&mut self, id: &str) {
        self.request_id = Some(id.into());
    }

    pub(crate) fn record_attempt(
        &mut self,
        endpoint: &ResolvedEndpoint,
        service: Option<ServiceName>,
    ) {
        self.attempts += 1;
        self.upstream = Some(endpoint.address);
        if let Some(tap) = &mut self.tap {
            tap.record_attempt(endpoint);
        }
        let (peer, security) = endpoint.peer_labels();
        if let Some(progress) = &mut self.progress {
            progress.upstream = Some(endpoint.attributes(&peer, self.attempts));
        }
        (self.key.labels.destination, self.key.labels.security) = (peer, security);
        if let Some(service) = service {
            self.key.labels.service = Some(service);
        }
    }

    /// Records that the attempt has a connection. A peer behind a network gateway replaces the endpoint's labels.
    pub(crate) fn record_connection(
        &mut self,
        socket: Option<&Arc<UpstreamSocket>>,
        behind_gateway: Option<&WorkloadLabels>,
    ) {
        if let Some(peer) = behind_gateway {
            self.key.labels.destination.clone_from(peer);
        }
        if let Some(Progress {
            upstream: Some(upstream),
            ..
        }) = self.progress.as_deref_mut()
        {
            upstream.peer = peer_attributes(&self.key.labels.destination);
            upstream.connect_time = Some(upstream.started_at.elapsed());
            upstream.socket = socket.cloned();
        }
    }

    /// Adds the bytes relayed after a protocol upgrade.
    pub(crate) fn add_upgraded_bytes(&mut self, received: u64, sent: u64) {
        self.received.add(received);
        self.sent += sent;
    }

    pub(crate) fn record_response(&mut self, status: StatusCode, headers: &HeaderMap) {
        self.key.code = status.as_u16();
        if let Some(tap) = &mut self.tap {
            tap.record_response(headers, self.started_at.elapsed());
        }
        if let Some(telemetry) = &mut self.telemetry {
            telemetry.capture_response_headers(headers);
        }
        if self.key.grpc {
            self.key.grpc_status = grpc_status(headers);
        }
    }

    /// Records the response flag and reason that the waypoint itself determined.
    pub(crate) fn set_response_flag(&mut self, flag: Flag, reason: impl Into<Box<str>>) {
        self.flag_and_reason = Some((flag, reason.into()));
    }

    pub(crate) fn set_cause(&mut self, cause: Cause) {
        self.cause = Some(Box::new(cause));
    }

    /// Counts one frame of the response body.
    pub(crate) fn record_frame(&mut self, frame: &Frame<Bytes>) {
        if let Some(data) = frame.data_ref() {
            self.sent += data.len() as u64;
            if let Some(messages) = &mut self.messages {
                messages.feed(data);
            }
        } else if let Some(trailers) = frame.trailers_ref() {
            if self.key.grpc {
                self.key.grpc_status = grpc_status(trailers);
            }
            if let Some(progress) = &mut self.progress {
                progress.response_trailers = Some(Box::new(trailers.clone()));
            }
        }
    }

    pub(crate) fn finish(mut self: Box<Self>, result: Result<(), Failure>) {
        self.close(result);
    }

    fn close(&mut self, result: Result<(), Failure>) {
        self.finished = true;
        let (flag, error) = match (&self.flag_and_reason, &result) {
            (Some((flag, error)), _) => (*flag, Some(error.to_string())),
            (None, Err(failure)) => (failure.flag(), Some(failure.to_string())),
            (None, Ok(())) => (Flag::None, None),
        };
        if let (None, Err(failure)) = (&self.cause, &result) {
            self.set_cause(failure.cause());
        }
        let received = self.received.bytes();
        let duration = self.started_at.elapsed();

        let record = |failure| {
            self.recorder
                .failing_calls
                .record(&self.authority, &self.path, failure)
        };
        match flag {
            Flag::None if self.upstream.is_some() => {
                record((self.key.code >= 400).then_some(BackendFailure::Status(self.key.code)))
            }
            // The next proxy explains its own refusals.
            _ if self
                .cause
                .as_ref()
                .is_some_and(|cause| cause.code == Code::TunnelRefused) => {}
            Flag::UpstreamConnectionFailure
            | Flag::UpstreamConnectionTermination
            | Flag::UpstreamTimeout => record(Some(BackendFailure::NoResponse)),
            _ => {}
        }

        // Plugins go first, because they may set values for metrics and logs.
        #[cfg(feature = "wasm")]
        self.notify_observer(flag, error.as_deref(), duration);
        self.hide_credentials();
        self.key.flag = flag.as_str();
        self.key.overrides = self.metric_overrides(flag, error.as_deref(), duration);
        let handles = self.recorder.requests.handles(self.worker, &self.key);
        handles.requests.increment(1);
        handles.milliseconds.record(duration.as_secs_f64() * 1000.0);
        handles.request_bytes.record(received as f64);
        handles.response_bytes.record(self.sent as f64);
        if let Some([requests, responses]) = &handles.messages {
            requests.increment(self.received.messages());
            responses.increment(self.messages.as_ref().map_or(0, MessageCounter::count));
        }
        if let Some(route) = &self.route {
            let requests = &self.recorder.requests;
            requests.record_route(self.worker, route, &self.key, duration);
        }
        if self.recorder.taps().has_subscribers() {
            self.send_to_taps(flag, error.as_deref(), duration);
        }
        self.report(flag, error.as_deref(), duration);
    }

    /// Writes the default access log line.
    fn log(&self, flag: Flag, error: Option<&str>, duration: Duration) {
        let service = self.key.labels.service_host();
        let destination = &self.key.labels.destination;
        let (source_cluster, destination_cluster) = self.key.labels.clusters().unzip();
        tracing::event!(
            target: "access",
            parent: None,
            Level::INFO,
            {
                src.addr = %DisplayAddr(self.conn.source),
                src.identity = self.conn.principal(),
                src.workload = &*self.key.labels.source.workload,
                src.cluster = source_cluster,
                dst.hbone_addr = &*self.conn.authority,
                dst.service = service,
                dst.addr = self.upstream.map(DisplayAddr).map(tracing::field::display),
                dst.workload = Some(&*destination.workload).filter(|name| !name.is_empty()),
                dst.identity = destination.principal.as_ref().map(spiffe::SpiffeId::as_str),
                dst.cluster = destination_cluster,
                direction = self.recorder.reporter.direction(),
                method = %self.method,
                path = &*self.path,
                protocol = ?self.version,
                authority = &*self.authority,
                response_code = self.key.code,
                response_flags = flag.as_str(),
                grpc_status = self.key.grpc_status,
                route_name = self.route.as_deref(),
                reason_code = self.cause.as_ref().map(|cause| tracing::field::display(&cause.code)),
                reason_objects = self.cause.as_deref().and_then(Cause::listed_objects),
                policy = self.decision.policy.as_deref(),
                dry_run = self.decision.dry_run.as_deref(),
                audit = self.decision.audit.as_deref(),
                attempts = (self.attempts > 1).then_some(self.attempts),
                bytes_recv = self.received.bytes(),
                bytes_sent = self.sent,
                duration = format!("{}ms", duration.as_millis()),
                request_id = self.request_id.as_deref(),
                user_agent = self.user_agent.as_deref(),
                x_forwarded_for = self.forwarded_for.as_deref(),
                error = error,
            },
            "request complete"
        );
    }
}

impl Drop for RequestRecord {
    fn drop(&mut self) {
        if !self.finished {
            self.close(Err(Failure::ClientGone(
                "before the response started".into(),
            )));
        }
    }
}

/// Header values are truncated to this length for logging.
const MAX_HEADER_BYTES: usize = 1024;

fn header_text(headers: &HeaderMap, name: &HeaderName) -> Option<Box<str>> {
    let text = headers.get(name)?.to_str().ok()?;
    Some(text.get(..MAX_HEADER_BYTES).unwrap_or(text).into())
}

fn host_text(host: &HeaderValue) -> Option<Box<str>> {
    let text = without_user(host.to_str().ok()?);
    Some(text.get(..MAX_HEADER_BYTES).unwrap_or(text).into())
}

/// The gRPC status as a label of bounded cardinality: an invalid value becomes `UNKNOWN`, as in gRPC clients.
fn grpc_status(headers: &HeaderMap) -> Option<u8> {
    const UNKNOWN: u8 = 2;
    let value = headers.get(&GRPC_STATUS)?.to_str().ok();
    let status = value.and_then(|text| text.parse().ok());
    Some(status.filter(|status| *status <= 16).unwrap_or(UNKNOWN))
}
