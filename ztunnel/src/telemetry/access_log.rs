// SPDX-License-Identifier: Apache-2.0
//! Access log lines, with Istio's field names in Istio's order.
//!
//! All use target `access`, which `RUST_LOG=access=off` (or `warn`, or `debug` for more) controls. If the access log is
//! off, policy denials are logged under target `denied`, so that no denial goes unrecorded.

use std::net::SocketAddr;
use std::sync::Arc;

use admin_api::cause::Cause;
use hbone::wire::{Authority, DisplayAddr};
use spiffe::SpiffeId;
use tracing::Level;

use super::error_text::error_text;
use super::{ConnectionLabels, ConnectionRecord};
use crate::failure::{Failure, ResponseFlag};

/// The source and destination fields of a log line. Unknown values are omitted.
#[derive(Clone, Copy)]
pub(super) struct LogFields<'a> {
    pub(super) labels: &'a ConnectionLabels,
    pub(super) source: SocketAddr,
    pub(super) destination: SocketAddr,
    pub(super) authority: Option<&'a Authority>,
}

impl<'a> LogFields<'a> {
    fn source_identity(&self) -> Option<&'a str> {
        self.labels.source_identity().map(SpiffeId::as_str)
    }

    fn destination_identity(&self) -> Option<&'a str> {
        self.labels.destination_identity().map(SpiffeId::as_str)
    }
}

fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// A macro because the level is part of a callsite's static metadata, so each level needs its own callsite.
macro_rules! access_line {
    ($ends:expr, $level:expr, $message:literal $(, $name:ident = $value:expr)* $(,)?) => {{
        let ends: &LogFields<'_> = $ends;
        let (from, to) = (&ends.labels.source, &ends.labels.destination);
        let service = ends.labels.service.as_ref();
        tracing::event!(
            target: "access",
            parent: None,
            $level,
            {
                src.addr = %DisplayAddr(ends.source),
                src.workload = from.log_name(),
                src.namespace = non_empty(&from.standard.namespace),
                src.identity = ends.source_identity(),
                src.cluster = non_empty(&from.standard.cluster),
                dst.addr = %DisplayAddr(ends.destination),
                dst.hbone_addr = ends.authority.map(tracing::field::display),
                dst.service = service.and_then(|service| non_empty(&service.hostname)),
                dst.workload = to.log_name(),
                dst.namespace = non_empty(&to.standard.namespace),
                dst.identity = ends.destination_identity(),
                dst.cluster = non_empty(&to.standard.cluster),
                direction = ends.labels.reporter.direction(),
                transport = ends.labels.transport(),
                protocol = ends.labels.other_protocol(),
                $($name = $value,)*
            },
            $message
        )
    }};
}

impl ConnectionRecord {
    pub(super) fn log_opened(&self) {
        access_line!(&self.log_fields(), Level::DEBUG, "connection opened");
    }

    pub(super) fn log_complete(&self, failure: Option<&Failure>) {
        let (sent, received) = (self.meter.sent(), self.meter.received());
        let took = self.opened_at.elapsed();
        let attempts = (self.attempts > 1).then_some(self.attempts);
        let error = failure.map(|failure| error_text(failure, self.log_fields().labels.reporter));
        macro_rules! complete {
            ($ends:expr, $level:expr, $cause:expr) => {{
                let cause: Option<&Cause> = $cause;
                access_line!(
                    $ends,
                    $level,
                    "connection complete",
                    bytes_sent = sent,
                    bytes_recv = received,
                    duration = format!("{}ms", took.as_millis()),
                    attempts = attempts,
                    reason_code = cause.map(|cause| tracing::field::display(&cause.code)),
                    reason_objects = cause.and_then(Cause::listed_objects),
                    error = error.as_deref(),
                )
            }};
        }
        let Some(failure) = failure else {
            if tracing::enabled!(target: "access", Level::INFO) {
                let (flow, port) = (Arc::clone(&self.flow), self.source_port);
                ops::logging::defer(move || complete!(&flow.log_fields(port), Level::INFO, None));
            }
            return;
        };
        let fields = self.log_fields();
        let cause = failure.cause();
        complete!(&fields, Level::ERROR, Some(&cause));
        if !tracing::enabled!(target: "access", Level::ERROR) {
            log_denied(&fields, failure);
        }
    }
}

/// Logs a connection that failed before its peer was known. Of the source, only the address and an authenticated
/// identity appear.
pub(super) fn log_failed(fields: &LogFields<'_>, failure: &Failure) {
    let error = error_text(failure, fields.labels.reporter);
    let cause = failure.cause();
    tracing::event!(
        target: "access",
        parent: None,
        Level::WARN,
        {
            src.addr = %fields.source,
            src.identity = fields.source_identity(),
            dst.addr = %fields.destination,
            direction = fields.labels.reporter.direction(),
            protocol = fields.labels.other_protocol(),
            reason_code = %cause.code,
            reason_objects = cause.listed_objects(),
            error = error.as_str(),
        },
        "connection failed"
    );
    if !tracing::enabled!(target: "access", Level::WARN) {
        log_denied(fields, failure);
    }
}

/// Logs a policy denial when the access log is disabled.
fn log_denied(fields: &LogFields<'_>, failure: &Failure) {
    if failure.flag() != ResponseFlag::Deny {
        return;
    }
    let error = error_text(failure, fields.labels.reporter);
    let cause = failure.cause();
    let (from, to) = (&fields.labels.source, &fields.labels.destination);
    tracing::event!(
        target: "denied",
        parent: None,
        Level::WARN,
        {
            src.addr = %fields.source,
            src.workload = from.log_name(),
            src.namespace = non_empty(&from.standard.namespace),
            src.identity = fields.source_identity(),
            dst.addr = %fields.destination,
            dst.workload = to.log_name(),
            dst.namespace = non_empty(&to.standard.namespace),
            direction = fields.labels.reporter.direction(),
            protocol = fields.labels.other_protocol(),
            reason_code = %cause.code,
            reason_objects = cause.listed_objects(),
            error = error.as_str(),
        },
        "connection denied"
    );
}
