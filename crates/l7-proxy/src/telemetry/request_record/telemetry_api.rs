// SPDX-License-Identifier: Apache-2.0
//! Applies the Telemetry API to a request: access logs, OTLP log records, a span and metric overrides.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::HeaderMap;
use l7_rules::attributes::{Connection, Properties, Stream};
use l7_rules::telemetry::{CapturedHeaders, EvaluatedOverrides, Telemetry};

use super::RequestRecord;
use crate::failure::Flag;
use crate::telemetry::credentials::Credentials;
use crate::telemetry::records;
use crate::telemetry::trace::Span;

/// The per-request state that the Telemetry API needs.
pub(super) struct RequestTelemetry {
    telemetry: Arc<Telemetry>,
    /// The request's span, if tracing is enabled.
    span: Option<Span>,
    /// The request and response headers that the configuration refers to.
    headers: [CapturedHeaders; 2],
    connection: Arc<Connection>,
    pub(super) properties: Properties,
}

impl RequestTelemetry {
    pub(super) fn capture_response_headers(&mut self, headers: &HeaderMap) {
        self.headers[1] = self.telemetry.capture_response_headers(headers);
    }

    pub(super) fn hide(&mut self, credentials: &Credentials) {
        for (name, value) in self
            .headers
            .iter_mut()
            .flat_map(CapturedHeaders::values_mut)
        {
            let text = String::from_utf8_lossy(value);
            let shown = credentials.hide_in_named_header(name, &text);
            if shown != text {
                *value = shown.into_owned().into_bytes();
            }
        }
    }
}

impl RequestRecord {
    /// Applies a Telemetry configuration to the request. If tracing is enabled, continues its trace or starts one.
    pub(crate) fn set_telemetry(
        &mut self,
        telemetry: &Arc<Telemetry>,
        connection: &Arc<Connection>,
        headers: &HeaderMap,
    ) {
        self.progress.get_or_insert_default();
        let span = telemetry.tracing.as_ref().map(|tracing| {
            let sample = || rand::random_range(0..1_000_000);
            Span::start(headers, tracing.sampled_per_million, sample, rand::random)
        });
        self.telemetry = Some(Box::new(RequestTelemetry {
            span,
            headers: [
                telemetry.capture_request_headers(headers),
                CapturedHeaders::default(),
            ],
            telemetry: Arc::clone(telemetry),
            connection: Arc::clone(connection),
            properties: Properties::new(),
        }));
    }

    /// Shows telemetry the request's headers after a filter has changed them.
    pub(crate) fn record_edited_request(&mut self, headers: &HeaderMap) {
        if let Some(state) = &mut self.telemetry {
            state.headers[0] = state.telemetry.capture_request_headers(headers);
        }
    }

    /// Writes the trace context into the upstream request's headers.
    pub(crate) fn propagate(&self, headers: &mut HeaderMap) {
        if let Some((span, b3)) = self.span_to_propagate() {
            span.inject(headers, b3);
        }
    }

    /// Writes the trace context for a mirrored request, marked as not sampled.
    pub(crate) fn propagate_to_mirror(&self, headers: &mut HeaderMap) {
        if let Some((span, b3)) = self.span_to_propagate() {
            span.unsampled().inject(headers, b3);
        }
    }

    fn span_to_propagate(&self) -> Option<(Span, bool)> {
        let state = self.telemetry.as_ref()?;
        let tracing = state.telemetry.tracing.as_ref()?;
        let span = state.span.filter(|_| tracing.propagation)?;
        Some((span, tracing.b3))
    }

    /// The metric overrides that apply to this request.
    pub(super) fn metric_overrides(
        &self,
        flag: Flag,
        error: Option<&str>,
        duration: Duration,
    ) -> Option<EvaluatedOverrides> {
        let state = self.telemetry.as_ref()?;
        let overrides = state.telemetry.metrics.as_ref()?;
        let attrs = self.attributes(flag, error, duration)?;
        Some(EvaluatedOverrides::evaluate(overrides, &attrs))
    }

    /// Writes the access logs and exports the span.
    pub(super) fn report(&self, flag: Flag, error: Option<&str>, duration: Duration) {
        let default_log = || self.log(flag, error, duration);
        let (Some(state), Some(attrs)) = (&self.telemetry, self.attributes(flag, error, duration))
        else {
            return default_log();
        };
        let span = state.span.as_ref();
        self.recorder
            .write_access_logs(&state.telemetry, &attrs, span, flag, default_log);
        if let Some(span) = span.filter(|span| span.sampled)
            && let Some(tracing) = &state.telemetry.tracing
            && let Some(collector) = &tracing.collector
        {
            let span = records::build_span(&attrs, span, &self.key.labels, tracing);
            let exporters = &self.recorder.exporters;
            exporters.spans.enqueue(Arc::clone(collector), span);
        }
    }

    fn attributes<'e>(
        &'e self,
        flag: Flag,
        error: Option<&'e str>,
        duration: Duration,
    ) -> Option<Stream<'e>> {
        let state = self.telemetry.as_ref()?;
        let [request_headers, response_headers] = &state.headers;
        Some(Stream {
            properties: Some(&state.properties),
            forwarded_client: self.forwarded_client,
            started: SystemTime::now()
                .checked_sub(duration)
                .unwrap_or(UNIX_EPOCH),
            duration: Some(duration),
            scheme: Some(self.conn.scheme),
            method: Some(self.method.as_str()),
            path: Some(&self.path),
            authority: Some(&self.authority),
            version: Some(self.version),
            request_headers: Some(request_headers),
            response_headers: Some(response_headers),
            request_id: self.request_id.as_deref(),
            user_agent: self.user_agent.as_deref(),
            bytes_received: self.received.bytes(),
            bytes_sent: self.sent,
            status: Some(self.key.code),
            grpc_status: self.key.grpc_status,
            flags: flag.as_str(),
            error,
            flag_bits: flag.envoy_bit(),
            service: self.key.labels.service_host(),
            rule: self.route.as_deref(),
            ..Stream::new(&state.connection, self.progress.as_ref()?)
        })
    }
}
