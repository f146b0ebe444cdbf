// SPDX-License-Identifier: Apache-2.0
//! Telemetry recorder. Each TCP connection has a record that is closed exactly once, which writes the access log, the
//! `istio_tcp_*` metrics and the list of recent failures.

mod access_log;
mod connection_tap;
mod credentials;
mod decisions;
mod failing_calls;
mod failure_entry;
pub(crate) mod records;
pub(crate) mod request_record;
mod tap;
pub mod trace;

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use hbone::Meter;
use l7_rules::authz::jwt::JwtError;
use l7_rules::authz::rbac::Decision;
use l7_rules::plugin::OnFailure;
use l7_rules::telemetry::{EvaluatedOverrides, MetricOverrides};
use metrics::Counter;
use ops::metrics::{HandleCache, Metrics};
use ops::workers::WorkerId;
use proxy_core::log_throttle::{LogThrottle, ThrottleDecision};
use proxy_core::telemetry::{
    NearSide, RecentFailures, ServiceName, TcpCounters, WorkloadLabels, caller_name,
};
use spiffe::SpiffeId;
use tracing::Level;

pub use self::decisions::DecisionLog;
use self::decisions::DecisionMetrics;
pub use self::failing_calls::{BackendFailure, FailingCalls};
pub use self::failure_entry::FailureEntry;
pub use self::tap::{RequestFilter, RequestTaps, TapParams};
use crate::failure::{Failure, Flag, PluginFault};
use crate::labels::{ConnectionSecurity, MetricLabels, Reporter};
pub use crate::telemetry::access_log::TcpTelemetry;
use crate::telemetry::records::Exporters;
use crate::telemetry::request_record::RequestMetrics;

/// Label sets whose counter handles are cached per worker.
const CACHED_LABEL_SETS: usize = 4096;

/// Rejected connections that a gateway logs per second.
const MAX_REJECTIONS_LOGGED: u32 = 100;

const FAMILIES: [(&str, &str); 4] = [
    (
        "culvert_handshakes_refused_total",
        "Failed TLS handshakes of inbound tunnels, by reason",
    ),
    (
        "culvert_connections_refused_total",
        "Rejected connections and tunnels, by response flag",
    ),
    (
        "culvert_connect_retries_total",
        "Connect attempts that were retried on another endpoint",
    ),
    (
        "culvert_endpoint_ejections_total",
        "Endpoints ejected by outlier detection",
    ),
];

const EXT_AUTHZ_CHECKS: (&str, &str) = (
    "culvert_authorizer_questions_total",
    "ext_authz checks for CUSTOM policies, by result: allowed, denied, error, or passed (failed open)",
);

const JWT_REJECTIONS: (&str, &str) = (
    "culvert_tokens_refused_total",
    "Requests rejected for an invalid JWT, by reason",
);

const RATE_LIMITED: (&str, &str) = (
    "culvert_rate_limited_requests_total",
    "Requests rejected by a rate limit, by route",
);

const RATE_LIMIT_CHECKS: (&str, &str) = (
    "culvert_rate_limit_checks_total",
    "Calls to a rate limit server, by result: allowed, denied, error, or passed (failed open)",
);

const PLUGIN_FAILED_STREAMS: (&str, &str) = (
    "culvert_wasm_failed_streams_total",
    "Requests and connections that a plugin could not process or closed, by reason and by action: rejected or bypassed",
);

const PLUGIN_UNKNOWN: (&str, &str) = (
    "culvert_wasm_unknown_requests_total",
    "Requests of a plugin for a property, foreign function or expression that the proxy does not have",
);
const PLUGIN_REPLIES: (&str, &str) = (
    "culvert_wasm_local_replies_total",
    "Responses that a plugin sent itself, by response code class",
);

const PLUGIN_VM_FAILURES: (&str, &str) = (
    "culvert_wasm_vm_failures_total",
    "Plugin VMs that trapped or could not start again, by reason",
);

pub struct Recorder {
    reporter: Reporter,
    metrics: Metrics,
    cached: HandleCache<TcpMetricKey, TcpCounters>,
    requests: RequestMetrics,
    decisions: DecisionMetrics,
    recent_failures: RecentFailures<FailureEntry>,
    pub failing_calls: FailingCalls,
    taps: Arc<RequestTaps>,
    /// Limits the log lines for rejected clients outside the mesh, who could flood the log. Metrics count all.
    rejection_log: LogThrottle<MAX_REJECTIONS_LOGGED>,
    pub(crate) exporters: Exporters,
}

/// The `result` label of a call to an authorizer or a rate limit server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProviderResult {
    Allowed,
    Denied,
    /// The check failed, and the request was denied.
    Error,
    /// The check failed, and the request was allowed.
    FailedOpen,
}

impl ProviderResult {
    fn as_str(self) -> &'static str {
        match self {
            Self::Allowed => "allowed",
            Self::Denied => "denied",
            Self::Error => "error",
            Self::FailedOpen => "passed",
        }
    }
}

/// The source and requested destination of a downstream connection.
#[derive(Debug, Clone)]
pub struct ConnectionInfo {
    /// The client's address.
    pub source: SocketAddr,
    pub identity: Option<SpiffeId>,
    /// The authority that the client dialled.
    pub authority: Arc<str>,
    /// The scheme of the client's requests.
    pub scheme: &'static str,
}

impl ConnectionInfo {
    fn principal(&self) -> Option<&str> {
        self.identity.as_ref().map(SpiffeId::as_str)
    }
}

/// A connection that has not reached an endpoint.
pub struct Rejected<'a> {
    pub conn: &'a ConnectionInfo,
    pub source: &'a WorkloadLabels,
    pub service: Option<ServiceName>,
    pub port: u16,
    pub protocol: network_policy::Protocol,
}

/// Identifies one set of TCP counters.
#[derive(Debug, Clone, PartialEq, Eq)]
struct TcpMetricKey {
    labels: MetricLabels,
    protocol: network_policy::Protocol,
    /// Metric overrides from the Telemetry API.
    overrides: Option<EvaluatedOverrides>,
}

impl Hash for TcpMetricKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.labels.hash(state);
    }
}

impl TcpMetricKey {
    /// `None` for TCP, which Istio's logs do not name.
    fn other_protocol(&self) -> Option<&'static str> {
        (self.protocol == network_policy::Protocol::Udp).then_some("udp")
    }

    /// The counter `name` with this response flag; a no-op if an override disables the metric.
    fn counter(&self, recorder: &Recorder, name: &str, flag: Flag) -> Counter {
        let extra = [
            ("request_protocol", self.other_protocol().unwrap_or("tcp")),
            ("response_flags", flag.as_str()),
        ];
        let with_overrides = |labels: &[(&str, &str)]| {
            // Overrides can change the labels that name the namespace.
            let namespace = ops::metrics::namespace_of(labels);
            let register =
                |labels: &[(&str, &str)]| recorder.metrics.counter_for(namespace, name, labels);
            MetricOverrides::apply(self.overrides.as_ref(), name, labels, register)
        };
        let counter = self
            .labels
            .with_pairs(recorder.reporter, &extra, with_overrides);
        counter.unwrap_or_else(Counter::noop)
    }
}

/// The parameters for opening a [`TcpRecord`].
pub struct TcpRecordParams {
    /// A UDP flow counts as a connection.
    pub protocol: network_policy::Protocol,
    pub conn: ConnectionInfo,
    /// The endpoint's address.
    pub upstream: SocketAddr,
    pub labels: MetricLabels,
    pub near: NearSide,
    pub telemetry: Option<Box<TcpTelemetry>>,
}

/// The record of an open TCP connection. Dropping it without a result closes it as drained.
pub struct TcpRecord {
    recorder: Arc<Recorder>,
    conn: ConnectionInfo,
    /// The endpoint's address.
    upstream: SocketAddr,
    key: TcpMetricKey,
    telemetry: Option<Box<TcpTelemetry>>,
    near: NearSide,
    meter: Arc<Meter>,
    pub(crate) decision: DecisionLog,
    opened_at: Instant,
    closed: bool,
}

impl Recorder {
    /// The recorder of a waypoint.
    pub fn new(metrics: Metrics, workers: usize) -> Arc<Self> {
        Self::with_reporter(Reporter::Waypoint, metrics, workers)
    }

    /// The recorder of an ingress gateway.
    pub fn for_gateway(metrics: Metrics, workers: usize) -> Arc<Self> {
        Self::with_reporter(Reporter::Gateway, metrics, workers)
    }

    /// The recorder of an east-west gateway.
    pub fn for_east_west(metrics: Metrics, workers: usize) -> Arc<Self> {
        Self::with_reporter(Reporter::EastWest, metrics, workers)
    }

    /// A recorder of the same kind, which nothing reads.
    pub(crate) fn detached(&self, workers: usize) -> Arc<Self> {
        Self::with_reporter(
            self.reporter,
            Metrics::new(ops::metrics::Limits::default()),
            workers,
        )
    }

    fn with_reporter(reporter: Reporter, metrics: Metrics, workers: usize) -> Arc<Self> {
        TcpCounters::describe(&metrics);
        proxy_core::failover::describe(&metrics);
        proxy_core::network_policies::describe_metrics(&metrics);
        for (name, help) in FAMILIES
            .into_iter()
            .chain([
                EXT_AUTHZ_CHECKS,
                JWT_REJECTIONS,
                RATE_LIMITED,
                RATE_LIMIT_CHECKS,
            ])
            .chain([
                PLUGIN_FAILED_STREAMS,
                PLUGIN_REPLIES,
                PLUGIN_UNKNOWN,
                PLUGIN_VM_FAILURES,
            ])
        {
            metrics.describe(name, help);
        }
        Arc::new(Self {
            reporter,
            requests: RequestMetrics::new(reporter, metrics.clone(), workers),
            decisions: DecisionMetrics::new(metrics.clone(), workers),
            exporters: Exporters::new(&metrics),
            metrics,
            cached: HandleCache::new(workers, CACHED_LABEL_SETS),
            recent_failures: RecentFailures::default(),
            failing_calls: FailingCalls::default(),
            taps: Arc::default(),
            rejection_log: LogThrottle::default(),
        })
    }

    pub(crate) fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Counts a handshake that failed for lack of a shared root.
    pub fn count_untrusted_root(&self, direction: &str) {
        proxy_core::failover::count_untrusted_root(&self.metrics, direction);
    }

    pub fn taps(&self) -> &Arc<RequestTaps> {
        &self.taps
    }

    /// The counters of route rules and policy rules, keyed by their labels.
    pub fn rule_counters(&self) -> [(&'static str, BTreeMap<String, u64>); 2] {
        [request_record::ROUTE_REQUESTS.0, decisions::FAMILY.0]
            .map(|name| (name, self.metrics.counters(name)))
    }

    pub fn recent_failures(&self) -> &RecentFailures<FailureEntry> {
        &self.recent_failures
    }

    /// Evicts unused metric handles so that their series can expire. Call it periodically.
    pub fn evict_unused(&self) {
        self.cached.evict_unused();
        self.requests.evict_unused();
        self.decisions.evict_unused();
    }

    /// Opens the record of a connection that has reached its endpoint.
    pub fn open(self: &Arc<Self>, worker: WorkerId, params: TcpRecordParams) -> TcpRecord {
        let overrides = params.metric_overrides();
        let (labels, near) = (params.labels, params.near);
        let key = TcpMetricKey {
            labels,
            overrides,
            protocol: params.protocol,
        };
        let counters = self.counters(worker, &key);
        counters.opened.increment(1);
        let record = TcpRecord {
            recorder: Arc::clone(self),
            conn: params.conn,
            upstream: params.upstream,
            key,
            telemetry: params.telemetry,
            near,
            meter: counters.meter(near),
            decision: DecisionLog::default(),
            opened_at: Instant::now(),
            closed: false,
        };
        connection_tap::opened(&record);
        record
    }

    /// Counts an authorization decision and returns its access log fields.
    pub(crate) fn record_decision(&self, worker: WorkerId, decision: &Decision<'_>) -> DecisionLog {
        self.decisions.count(worker, decision)
    }

    /// Logs and counts traffic that an endpoint's policy allows only because it is in audit mode.
    pub(crate) fn record_audit(
        &self,
        worker: WorkerId,
        policy: &mesh::PolicyName,
        source: (std::net::IpAddr, Option<&SpiffeId>),
        to: &mesh::Endpoint,
    ) {
        let policy = policy.to_string();
        self.decisions.count_dry_run_denial(worker, &policy);
        let identity = source.1.map(tracing::field::display);
        tracing::info!(policy, src.addr = %source.0, src.identity = identity, endpoint = %to.workload, port = to.port, "dry run: policy would deny it");
    }

    /// Counts an ext_authz check.
    pub(crate) fn count_ext_authz_check(&self, authorizer: &str, result: ProviderResult) {
        let labels = [("authorizer", authorizer), ("result", result.as_str())];
        self.metrics
            .counter(EXT_AUTHZ_CHECKS.0, &labels)
            .increment(1);
    }

    pub(crate) fn count_jwt_error(&self, error: JwtError) {
        let labels = [("reason", &*error.to_string())];
        self.metrics.counter(JWT_REJECTIONS.0, &labels).increment(1);
    }

    pub(crate) fn count_rate_limited(&self, route: &str) {
        self.metrics
            .counter(RATE_LIMITED.0, &[("route", route)])
            .increment(1);
    }

    pub(crate) fn count_rate_limit_check(&self, server: &str, result: ProviderResult) {
        let labels = [("server", server), ("result", result.as_str())];
        self.metrics
            .counter(RATE_LIMIT_CHECKS.0, &labels)
            .increment(1);
    }

    pub(crate) fn count_plugin_failure(&self, plugin: &str, fault: PluginFault, action: OnFailure) {
        let action = match action {
            OnFailure::Reject => "rejected",
            OnFailure::Bypass => "bypassed",
        };
        let labels = [
            ("plugin", plugin),
            ("reason", fault.as_str()),
            ("action", action),
        ];
        self.metrics
            .counter(PLUGIN_FAILED_STREAMS.0, &labels)
            .increment(1);
    }

    #[cfg(feature = "wasm")]
    pub(crate) fn count_plugin_unknown(&self, plugin: &str, kind: &str) {
        let labels = [("plugin", plugin), ("kind", kind)];
        self.metrics.counter(PLUGIN_UNKNOWN.0, &labels).increment(1);
    }

    #[cfg(feature = "wasm")]
    pub(crate) fn count_plugin_reply(&self, plugin: &str, status: http::StatusCode) {
        let class = format!("{}xx", status.as_u16() / 100);
        let labels = [("plugin", plugin), ("response_code_class", &class)];
        self.metrics.counter(PLUGIN_REPLIES.0, &labels).increment(1);
    }

    #[cfg(feature = "wasm")]
    pub(crate) fn count_plugin_vm_failure(&self, plugin: &str, reason: &str) {
        let labels = [("plugin", plugin), ("reason", reason)];
        self.metrics
            .counter(PLUGIN_VM_FAILURES.0, &labels)
            .increment(1);
    }

    /// Adds a plugin's failure to the recent ones. The request's own record writes the access log and metrics.
    pub(crate) fn push_recent_failure(&self, conn: &ConnectionInfo, failure: &Failure) {
        self.recent_failures
            .push(failure_entry::new(conn, failure.into()));
    }

    fn failure_entry(
        &self,
        conn: &ConnectionInfo,
        labels: &MetricLabels,
        outcome: failure_entry::Outcome,
    ) -> FailureEntry {
        let mut entry = failure_entry::new(conn, outcome);
        // An ingress gateway is the source in its own labels.
        if self.reporter != Reporter::Gateway {
            entry.details.caller = caller_name(&labels.source);
        }
        entry.details.service = labels.service_host().map(str::to_owned);
        entry
    }

    /// Like [`Self::record_rejection`], for a known client. A denial also counts in the TCP metrics, as it does at a ztunnel.
    pub fn record_rejected_connection(&self, rejected: Rejected<'_>, failure: &Failure) {
        let flag = failure.flag();
        let key = TcpMetricKey {
            labels: MetricLabels {
                source: rejected.source.clone(),
                destination: WorkloadLabels::default(),
                service: rejected.service,
                security: ConnectionSecurity::MutualTls,
            },
            protocol: rejected.protocol,
            overrides: None,
        };
        if flag == Flag::Denied {
            key.counter(self, "istio_tcp_connections_opened_total", Flag::None)
                .increment(1);
            key.counter(self, "istio_tcp_connections_closed_total", flag)
                .increment(1);
        }
        connection_tap::rejected(self, rejected.conn, &key.labels, failure);

        let mut entry = self.failure_entry(rejected.conn, &key.labels, failure.into());
        entry.details.port = Some(rejected.port);
        entry.details.protocol = key.other_protocol().map(str::to_owned);
        self.log_rejection(rejected.conn, Some(&key.labels), failure);
        self.count_rejection(entry);
    }

    /// Records a connection that failed before it reached an endpoint.
    pub fn record_rejection(&self, conn: &ConnectionInfo, failure: &Failure) {
        self.count_rejection(failure_entry::new(conn, failure.into()));
        self.log_rejection(conn, None, failure);
    }

    fn log_rejection(
        &self,
        conn: &ConnectionInfo,
        labels: Option<&MetricLabels>,
        failure: &Failure,
    ) {
        let Some(suppressed) = self.throttle_rejection_log() else {
            return;
        };
        let cause = failure.cause();
        tracing::event!(
            target: "access",
            parent: None,
            Level::WARN,
            {
                src.addr = %conn.source,
                src.identity = conn.principal(),
                src.workload = labels.map(|labels| &*labels.source.workload),
                dst.hbone_addr = &*conn.authority,
                dst.service = labels.and_then(MetricLabels::service_host),
                direction = self.reporter.direction(),
                response_flags = failure.flag().as_str(),
                reason_code = %cause.code,
                reason_objects = cause.listed_objects(),
                error = %failure,
                suppressed = (suppressed > 0).then_some(suppressed),
            },
            "connection failed"
        );
    }

    /// Records a tunnel that failed as a whole, for example in the handshake.
    pub fn record_tunnel_failure(&self, source: SocketAddr, failure: &Failure) {
        self.count_rejection(failure_entry::anonymous(source, failure.into()));
        let Some(suppressed) = self.throttle_rejection_log() else {
            return;
        };
        tracing::event!(
            target: "access",
            parent: None,
            Level::WARN,
            {
                src.addr = %source,
                direction = self.reporter.direction(),
                response_flags = failure.flag().as_str(),
                error = %failure,
                suppressed = (suppressed > 0).then_some(suppressed),
            },
            "tunnel failed"
        );
    }

    /// The number of lines that were suppressed before this one, or `None` if it is suppressed too.
    fn throttle_rejection_log(&self) -> Option<u64> {
        if self.reporter == Reporter::Waypoint {
            return Some(0);
        }
        match self.rejection_log.check(Instant::now()) {
            ThrottleDecision::Log { suppressed } => Some(suppressed),
            ThrottleDecision::Suppress => None,
        }
    }

    pub fn count_handshake_failure(&self, reason: &'static str) {
        self.metrics
            .counter("culvert_handshakes_refused_total", &[("reason", reason)])
            .increment(1);
    }

    pub fn count_connect_retry(&self) {
        self.metrics
            .counter("culvert_connect_retries_total", &[])
            .increment(1);
    }

    pub(crate) fn count_ejection(&self) {
        self.metrics
            .counter("culvert_endpoint_ejections_total", &[])
            .increment(1);
    }

    fn count_rejection(&self, entry: FailureEntry) {
        self.metrics
            .counter(
                "culvert_connections_refused_total",
                &[("flag", &entry.flag)],
            )
            .increment(1);
        self.recent_failures.push(entry);
    }

    fn counters(&self, worker: WorkerId, key: &TcpMetricKey) -> Arc<TcpCounters> {
        self.cached.get_or_insert(worker, key, || {
            let counter = |name: &str| key.counter(self, name, Flag::None);
            (key.clone(), TcpCounters::new(counter))
        })
    }
}

impl TcpRecord {
    /// The byte meter for the relay, oriented by the record's [`NearSide`].
    pub fn meter(&self) -> &Arc<Meter> {
        &self.meter
    }

    pub fn close(mut self, result: Result<(), Failure>) {
        self.finish(&result);
    }

    fn finish(&mut self, result: &Result<(), Failure>) {
        if std::mem::replace(&mut self.closed, true) {
            return;
        }
        let flag = result.as_ref().err().map_or(Flag::None, Failure::flag);
        let closed = "istio_tcp_connections_closed_total";
        self.key.counter(&self.recorder, closed, flag).increment(1);
        let failure = result.as_ref().err();
        if let Some(failure) = failure.filter(|_| flag != Flag::None) {
            let entry = self
                .recorder
                .failure_entry(&self.conn, &self.key.labels, failure.into());
            self.recorder.recent_failures.push(entry);
        }
        connection_tap::closed(self, failure);
        self.report(flag, failure);
    }
}

impl Drop for TcpRecord {
    fn drop(&mut self) {
        self.finish(&Err(Failure::Drained));
    }
}
