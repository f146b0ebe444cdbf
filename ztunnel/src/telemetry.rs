// SPDX-License-Identifier: Apache-2.0
//! Connection telemetry: one record per connection, closed exactly once, yields the access log line and the
//! `istio_tcp_*` metrics.
//!
//! Log fields and metric labels use Istio's names. Recent failures are also kept for the admin API. Counters are looked
//! up once per connection and label set; counting bytes costs two atomic additions.
//!
//! Directions: in Istio's metrics, `received` is what the client sends, for both reporters. The access log uses the
//! pod's view: `bytes_sent` is what the pod sends.

mod access_log;
pub(crate) mod access_log_config;
mod error_text;
pub(crate) mod external_hosts;
mod failure_entry;
mod labels;
pub(crate) mod otlp;
mod tap;

use std::hash::{Hash, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hbone::Meter;
use hbone::wire::Authority;
use mesh::Collector;
use metrics::{Counter, Gauge};
use ops::export::Exporter;
use ops::metrics::{HandleCache, Metrics};
use ops::workers::WorkerId;
use proto::opentelemetry::proto::logs::v1::LogRecord;
use proxy_core::telemetry::{NearSide, RecentFailures, TcpCounters};

use self::access_log_config::AccessLogConfig;
use self::failure_entry::FailureEntry;
pub(crate) use self::labels::{ConnectionLabels, PeerLabels, Reporter, Security};
use self::tap::{Change, ConnectionTaps};
use crate::failure::{Failure, ResponseFlag};
use crate::intern::Interner;

/// Maximum number of label sets whose counters each worker caches.
const CACHED_LABEL_SETS: usize = 4096;

const FAMILIES: &[(&str, &str)] = &[
    (
        "istio_tcp_connections_failed_total",
        "The total number of TCP connections that failed (unstable)",
    ),
    (
        "istio_tcp_sockets_open",
        "The number of accepted sockets open now (unstable)",
    ),
];

/// The counters of one label set.
struct Counters {
    labels: Arc<ConnectionLabels>,
    tcp: TcpCounters,
    closed: Counter,
}

impl Counters {
    /// A connection's meter. The near side of its relay is the pod.
    fn meter(&self) -> Arc<Meter> {
        self.tcp.meter(match self.labels.reporter {
            Reporter::Source => NearSide::Client,
            Reporter::Destination => NearSide::Endpoint,
        })
    }
}

pub(crate) struct Recorder {
    metrics: Metrics,
    cached: HandleCache<Arc<ConnectionLabels>, Counters>,
    pub recent_failures: RecentFailures<FailureEntry>,
    pub external_hosts: external_hosts::ExternalHosts,
    pub taps: Arc<ConnectionTaps>,
    /// By [`Reporter`].
    sockets: [Gauge; 2],
    /// From the Telemetry API.
    pub log_config: Arc<AccessLogConfig>,
    /// Sends access logs to OTLP collectors.
    pub exporter: Exporter<Arc<Collector>, LogRecord>,
}

/// The data that opens a record, available once the connection is routed.
pub(crate) struct ConnectionInfo {
    pub labels: ConnectionLabels,
    pub source: SocketAddr,
    /// Outbound: the next hop. Inbound: the address that the client connected to.
    pub destination: SocketAddr,
    /// The CONNECT authority, where there is one.
    pub authority: Option<Authority>,
}

/// An open connection's record. Dropping it without a result closes it as drained.
pub(crate) struct ConnectionRecord {
    flow: Arc<Flow>,
    source_port: u16,
    meter: Arc<Meter>,
    /// Endpoints tried.
    attempts: u32,
    opened_at: Instant,
    closed: bool,
}

/// The record of a connection that continues in another record, usually in another process.
pub(crate) struct SuspendedRecord {
    pub info: ConnectionInfo,
    pub sent: u64,
    pub received: u64,
    pub attempts: u32,
    /// The time since the connection was opened.
    pub age: Duration,
}

/// The interned part of a record, shared by all connections with the same source IP, destination and labels.
struct Flow {
    recorder: Arc<Recorder>,
    counters: Arc<Counters>,
    source: IpAddr,
    destination: SocketAddr,
    authority: Option<Authority>,
}

thread_local! {
    static FLOWS: Interner<Flow> = Interner::default();
}

impl Flow {
    fn key(&self) -> (*const Counters, IpAddr, SocketAddr, Option<&Authority>) {
        (
            Arc::as_ptr(&self.counters),
            self.source,
            self.destination,
            self.authority.as_ref(),
        )
    }

    fn log_fields(&self, source_port: u16) -> access_log::LogFields<'_> {
        access_log::LogFields {
            labels: &self.counters.labels,
            source: SocketAddr::new(self.source, source_port),
            destination: self.destination,
            authority: self.authority.as_ref(),
        }
    }
}

impl PartialEq for Flow {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Flow {}

impl Hash for Flow {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key().hash(state);
    }
}

/// An accepted socket that is counted as open until this is dropped.
pub(crate) struct SocketGuard(Gauge);

impl Drop for SocketGuard {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

impl Recorder {
    pub(crate) fn new(metrics: Metrics, workers: usize) -> Arc<Self> {
        TcpCounters::describe(&metrics);
        for (name, help) in FAMILIES {
            metrics.describe(name, help);
        }
        let sockets = |reporter: Reporter| {
            metrics.gauge("istio_tcp_sockets_open", &[("reporter", reporter.as_str())])
        };
        Arc::new(Self {
            sockets: [sockets(Reporter::Source), sockets(Reporter::Destination)],
            cached: HandleCache::new(workers, CACHED_LABEL_SETS),
            recent_failures: RecentFailures::default(),
            external_hosts: Default::default(),
            taps: Arc::default(),
            log_config: Arc::default(),
            exporter: Exporter::new("logs", metrics.clone()),
            metrics,
        })
    }

    pub(crate) fn track_socket(&self, reporter: Reporter) -> SocketGuard {
        let gauge = &self.sockets[reporter as usize];
        gauge.increment(1.0);
        SocketGuard(gauge.clone())
    }

    pub(crate) fn open(
        self: &Arc<Self>,
        worker: WorkerId,
        info: ConnectionInfo,
    ) -> ConnectionRecord {
        let record = self.begin(worker, info);
        tap::publish(&self.taps, || (record.log_fields(), Change::Opened));
        record
    }

    fn begin(self: &Arc<Self>, worker: WorkerId, info: ConnectionInfo) -> ConnectionRecord {
        let source_port = info.source.port();
        let flow = self.flow(worker, info);
        flow.counters.tcp.opened.increment(1);
        let record = ConnectionRecord {
            meter: flow.counters.meter(),
            flow,
            source_port,
            attempts: 1,
            opened_at: Instant::now(),
            closed: false,
        };
        record.log_opened();
        record
    }

    /// Continues a record. It counts as opened here too, so that this process's series stay balanced.
    pub(crate) fn resume(
        self: &Arc<Self>,
        worker: WorkerId,
        suspended: SuspendedRecord,
    ) -> ConnectionRecord {
        let mut record = self.begin(worker, suspended.info);
        record.meter.resume(suspended.sent, suspended.received);
        record.attempts = suspended.attempts;
        let now = record.opened_at;
        record.opened_at = now.checked_sub(suspended.age).unwrap_or(now);
        record
    }

    /// Counts, logs and lists a connection that failed before its peer was known. A failure whose message is
    /// suppressed is only counted.
    pub(crate) fn record_rejection(
        &self,
        labels: &ConnectionLabels,
        source: SocketAddr,
        destination: SocketAddr,
        failure: &Failure,
    ) {
        let fields = access_log::LogFields {
            labels,
            source,
            destination,
            authority: None,
        };
        tap::publish(&self.taps, || (fields, Change::Rejected(failure)));
        if failure.is_suppressed() {
            return self.count_failure(labels, failure);
        }
        self.record_failure(&fields, failure);
        access_log::log_failed(&fields, failure);
    }

    fn count_failure(&self, labels: &ConnectionLabels, failure: &Failure) {
        let name = "istio_tcp_connections_failed_total";
        let failed = labels.with_flag(failure.flag(), |labels| self.metrics.counter(name, labels));
        failed.increment(1);
    }

    /// Counts a failure and adds it to the recent ones.
    fn record_failure(&self, fields: &access_log::LogFields<'_>, failure: &Failure) {
        self.count_failure(fields.labels, failure);
        let mut entry = failure_entry::anonymous(
            fields.labels.reporter,
            fields.source,
            fields.destination,
            failure.flag(),
            failure.to_string(),
        );
        entry.details = failure_entry::details(fields, failure.cause());
        entry.src_identity = fields.labels.source_identity().map(ToString::to_string);
        self.recent_failures.push(entry);
    }

    /// Adds a pod's failed DNS query to the recent failures.
    pub(crate) fn record_dns_failure(
        &self,
        source: SocketAddr,
        listener: SocketAddr,
        reason: String,
    ) {
        let (reporter, flag) = (Reporter::Source, ResponseFlag::Dns);
        let mut entry = failure_entry::anonymous(reporter, source, listener, flag, reason);
        entry.details.cause = admin_api::cause::Code::NoRoute.into();
        self.recent_failures.push(entry);
    }

    /// Releases the counters of idle label sets, so that their series can expire. Call periodically.
    pub(crate) fn expire_idle(&self) {
        self.cached.evict_unused();
    }

    fn flow(self: &Arc<Self>, worker: WorkerId, info: ConnectionInfo) -> Arc<Flow> {
        let flow = Flow {
            recorder: Arc::clone(self),
            counters: self.counters(worker, &info.labels),
            source: info.source.ip(),
            destination: info.destination,
            authority: info.authority,
        };
        FLOWS.with(|flows| flows.intern(flow))
    }

    fn counters(&self, worker: WorkerId, labels: &ConnectionLabels) -> Arc<Counters> {
        self.cached.get_or_insert(worker, labels, || {
            let shared = Arc::new(labels.clone());
            let counters = labels.with_flag(ResponseFlag::None, |labels| {
                let counter = |name: &str| match shared.is_detour {
                    true => Counter::noop(),
                    false => self.metrics.counter(name, labels),
                };
                Counters {
                    labels: Arc::clone(&shared),
                    tcp: TcpCounters::new(counter),
                    closed: counter("istio_tcp_connections_closed_total"),
                }
            });
            (shared, counters)
        })
    }
}

impl ConnectionRecord {
    /// The meter for a relay whose near socket is the pod's: the client on outbound, the application on inbound.
    pub(crate) fn meter(&self) -> &Arc<Meter> {
        &self.meter
    }

    /// Moves the record to another endpoint after a failed attempt. If the labels differ, the connection counts as
    /// closed under the old labels and opened under the new ones, so that each series stays balanced. It does not count
    /// as failed.
    pub(crate) fn retarget(&mut self, worker: WorkerId, info: ConnectionInfo, flag: ResponseFlag) {
        let flow = self.flow.recorder.flow(worker, info);
        if !flow.counters.labels.same_series(self.log_fields().labels) {
            self.count_closed(flag);
            flow.counters.tcp.opened.increment(1);
        }
        self.meter = flow.counters.meter();
        self.flow = flow;
        self.log_opened();
    }

    /// Sets the number of endpoints tried.
    pub(crate) fn set_attempts(&mut self, attempts: u32) {
        self.attempts = attempts;
    }

    pub(crate) fn close(mut self, result: Result<(), Failure>) {
        self.finish(&result);
    }

    /// Ends the record without an access log line, which the record that continues it writes.
    pub(crate) fn suspend(mut self) -> SuspendedRecord {
        self.closed = true;
        self.count_closed(ResponseFlag::None);
        let fields = self.log_fields();
        SuspendedRecord {
            info: ConnectionInfo {
                labels: fields.labels.clone(),
                source: fields.source,
                destination: fields.destination,
                authority: fields.authority.cloned(),
            },
            sent: self.meter.sent(),
            received: self.meter.received(),
            attempts: self.attempts,
            age: self.opened_at.elapsed(),
        }
    }

    fn log_fields(&self) -> access_log::LogFields<'_> {
        self.flow.log_fields(self.source_port)
    }

    fn count_closed(&self, flag: ResponseFlag) {
        if flag == ResponseFlag::None || self.flow.counters.labels.is_detour {
            return self.flow.counters.closed.increment(1);
        }
        let metrics = &self.flow.recorder.metrics;
        let closed =
            |labels: &[(&str, &str)]| metrics.counter("istio_tcp_connections_closed_total", labels);
        let labels = self.log_fields().labels;
        labels.with_flag(flag, closed).increment(1);
    }

    fn finish(&mut self, result: &Result<(), Failure>) {
        if std::mem::replace(&mut self.closed, true) {
            return;
        }
        let failure = result.as_ref().err();
        let flag = failure.map_or(ResponseFlag::None, Failure::flag);
        let recorder = &self.flow.recorder;
        self.count_closed(flag);
        if let Some(failure) = failure
            && flag != ResponseFlag::None
        {
            recorder.record_failure(&self.log_fields(), failure);
        }
        tap::publish(&recorder.taps, || {
            let ended = Change::Ended {
                failure,
                meter: &self.meter,
                duration: self.opened_at.elapsed(),
            };
            (self.log_fields(), ended)
        });
        self.emit_access_log(failure, flag);
    }

    /// Writes the access log entry to the local log and the configured collectors. Failures are always logged locally.
    fn emit_access_log(&self, failure: Option<&Failure>, flag: ResponseFlag) {
        let labels = self.log_fields().labels;
        let local = match labels.reporter {
            Reporter::Source => &labels.source,
            Reporter::Destination => &labels.destination,
        };
        let (recorder, namespace) = (&self.flow.recorder, &local.standard.namespace);
        let Some(sinks) = recorder.log_config.sinks(labels.reporter, namespace) else {
            return self.log_complete(failure);
        };
        if sinks.local_log || flag != ResponseFlag::None {
            self.log_complete(failure);
        }
        if sinks.collectors.is_empty() {
            return;
        }
        let authority = self.flow.authority.as_ref().map(Authority::to_string);
        let bytes = [self.meter.sent(), self.meter.received()];
        let record = otlp::record(&otlp::ClosedConnection {
            labels,
            source: self.log_fields().source,
            destination: self.flow.destination,
            authority: authority.as_deref(),
            duration: self.opened_at.elapsed(),
            bytes,
            flag: flag.as_str(),
            error: failure.map(|failure| error_text::error_text(failure, labels.reporter)),
        });
        for collector in &sinks.collectors {
            recorder
                .exporter
                .enqueue(Arc::clone(collector), record.clone());
        }
    }
}

impl Drop for ConnectionRecord {
    fn drop(&mut self) {
        self.finish(&Err(Failure::Drained));
    }
}

#[cfg(test)]
mod tests;
