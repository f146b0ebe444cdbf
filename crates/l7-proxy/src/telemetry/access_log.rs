// SPDX-License-Identifier: Apache-2.0
//! Access logging for TCP connections: the default line, or the logs that the Telemetry API configures.

use std::time::{SystemTime, UNIX_EPOCH};

use l7_rules::attributes::{Connection, Progress, Stream};
use l7_rules::telemetry::{EvaluatedOverrides, LogEntry, Telemetry};
use ops::logging::PREFORMATTED_TARGET;
use spiffe::SpiffeId;
use tracing::Level;

use super::{NearSide, Recorder, TcpRecord, TcpRecordParams};
use crate::failure::{Failure, Flag};
use crate::telemetry::records;
use crate::telemetry::trace::Span;

/// The Telemetry configuration of a TCP connection, with the attributes that it may read.
pub struct TcpTelemetry {
    pub(crate) config: std::sync::Arc<Telemetry>,
    pub(crate) connection: Connection,
    pub(crate) progress: Progress,
}

impl TcpRecordParams {
    /// The metric overrides for this connection, evaluated when it opens.
    pub(super) fn metric_overrides(&self) -> Option<EvaluatedOverrides> {
        let TcpTelemetry {
            config,
            connection,
            progress,
        } = self.telemetry.as_deref()?;
        Some(EvaluatedOverrides::evaluate(
            config.metrics.as_ref()?,
            &Stream::new(connection, progress),
        ))
    }
}

impl Recorder {
    /// Writes the access logs of a request or a connection. A denial always gets a local log line.
    pub(crate) fn write_access_logs(
        &self,
        telemetry: &Telemetry,
        attrs: &Stream<'_>,
        span: Option<&Span>,
        flag: Flag,
        default_log: impl Fn(),
    ) {
        let mut has_line = false;
        for output in telemetry.log_entries(attrs) {
            match output {
                LogEntry::Builtin => default_log(),
                LogEntry::Line(line) => {
                    tracing::event!(target: PREFORMATTED_TARGET, parent: None, Level::INFO, "{line}");
                }
                LogEntry::Export(collector, body) => {
                    let record = records::build_log_record(attrs, body, span);
                    self.exporters.records.enqueue(collector, record);
                    continue;
                }
            }
            has_line = true;
        }
        if !has_line && flag.is_denial() {
            default_log();
        }
    }
}

impl TcpRecord {
    /// Writes the access logs of the closed connection.
    pub(super) fn report(&self, flag: Flag, failure: Option<&Failure>) {
        let error = failure.map(Failure::to_string);
        let default_log = || self.log(flag, failure);
        let Some(telemetry) = &self.telemetry else {
            return default_log();
        };
        let (received, sent) = self.bytes();
        let duration = self.opened_at.elapsed();
        let attrs = Stream {
            started: SystemTime::now()
                .checked_sub(duration)
                .unwrap_or(UNIX_EPOCH),
            duration: Some(duration),
            bytes_received: received,
            bytes_sent: sent,
            flags: flag.as_str(),
            error: error.as_deref(),
            flag_bits: flag.envoy_bit(),
            service: self.key.labels.service_host(),
            ..Stream::new(&telemetry.connection, &telemetry.progress)
        };
        self.recorder
            .write_access_logs(&telemetry.config, &attrs, None, flag, default_log);
    }

    /// Bytes received from the client, and sent to it.
    fn bytes(&self) -> (u64, u64) {
        match self.near {
            NearSide::Client => (self.meter.sent(), self.meter.received()),
            NearSide::Endpoint => (self.meter.received(), self.meter.sent()),
        }
    }

    /// Writes the default access log line.
    fn log(&self, flag: Flag, failure: Option<&Failure>) {
        let error = failure.map(Failure::to_string);
        let cause = failure.map(Failure::cause);
        let (received, sent) = self.bytes();
        let labels = &self.key.labels;
        let destination = &labels.destination;
        let service = labels.service_host();
        let (source_cluster, destination_cluster) = labels.clusters().unzip();
        tracing::event!(
            target: "access",
            parent: None,
            Level::INFO,
            {
                src.addr = %self.conn.source,
                src.identity = self.conn.principal(),
                src.workload = &*labels.source.workload,
                src.cluster = source_cluster,
                dst.addr = %self.upstream,
                dst.hbone_addr = &*self.conn.authority,
                dst.service = service,
                dst.workload = &*destination.workload,
                dst.identity = destination.principal.as_ref().map(SpiffeId::as_str),
                dst.cluster = destination_cluster,
                direction = self.recorder.reporter.direction(),
                protocol = self.key.other_protocol(),
                bytes_recv = received,
                bytes_sent = sent,
                duration = format!("{}ms", self.opened_at.elapsed().as_millis()),
                response_flags = flag.as_str(),
                reason_code = cause.as_ref().map(|cause| tracing::field::display(&cause.code)),
                reason_objects = cause.as_ref().and_then(|cause| cause.listed_objects()),
                policy = self.decision.policy.as_deref(),
                dry_run = self.decision.dry_run.as_deref(),
                audit = self.decision.audit.as_deref(),
                error = error,
            },
            "connection complete"
        );
    }
}
