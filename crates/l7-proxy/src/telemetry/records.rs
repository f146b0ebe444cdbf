// SPDX-License-Identifier: Apache-2.0
//! Builds the OTLP span and log record of a request, and queues them for export.

use std::sync::Arc;

use l7_rules::attributes::{Stream, version_name};
use l7_rules::telemetry::{LogContent, Tag, Tracing};
use mesh::Collector;
use ops::export::Exporter;
use ops::metrics::Metrics;
use proto::opentelemetry::proto::{common, logs, trace};
use proxy_core::telemetry::otlp::{int_attr, string_attr, string_value, unix_nanos};

use crate::labels::MetricLabels;
use crate::telemetry::trace::Span;

/// The span of a request, with Istio's attributes.
pub(crate) fn build_span(
    attrs: &Stream<'_>,
    span: &Span,
    labels: &MetricLabels,
    tracing: &Tracing,
) -> trace::v1::Span {
    let mut attributes = common_attributes(attrs);
    let node = &attrs.connection.node;
    attributes.extend(node["id"].as_str().map(|id| string_attr("node_id", id)));
    if tracing.mesh_tags {
        attributes.extend(mesh_tags(node, labels));
    }

    attributes.extend(tracing.tags.iter().map(|(name, tag)| match tag {
        Tag::Literal(value) => string_attr(name, value),
        Tag::Header(header, default) => {
            let value = attrs
                .request_headers
                .and_then(|headers| headers.joined(header.as_str()));
            string_attr(
                name,
                &value
                    .as_deref()
                    .map_or(default.into(), String::from_utf8_lossy),
            )
        }
    }));
    let is_error = attrs
        .status
        .is_none_or(|status| status >= 500 || status == 0);
    trace::v1::Span {
        trace_id: span.trace.to_be_bytes().to_vec(),
        span_id: span.id.to_be_bytes().to_vec(),
        parent_span_id: span
            .parent
            .map_or_else(Vec::new, |parent| parent.to_be_bytes().to_vec()),
        name: attrs
            .service
            .or(attrs.authority)
            .unwrap_or_default()
            .to_owned(),
        kind: trace::v1::span::SpanKind::Server.into(),
        start_time_unix_nano: unix_nanos(attrs.started),
        end_time_unix_nano: unix_nanos(attrs.started + attrs.duration.unwrap_or_default()),
        attributes,
        status: is_error.then(|| trace::v1::Status {
            message: attrs.error.unwrap_or_default().to_owned(),
            code: trace::v1::status::StatusCode::Error.into(),
        }),
    }
}

/// Istio's tags for the proxy itself, and for the workloads at both ends.
fn mesh_tags(node: &serde_json::Value, labels: &MetricLabels) -> Vec<common::v1::KeyValue> {
    let own = |key: &str| node["metadata"][key].as_str().unwrap_or_default();
    let from = &labels.source;
    let to = &labels.destination;
    let tags: [(&str, &str); _] = [
        ("istio.canonical_service", own("WORKLOAD_NAME")),
        ("istio.canonical_revision", "latest"),
        ("istio.namespace", own("NAMESPACE")),
        ("istio.cluster_id", own("CLUSTER_ID")),
        ("istio.mesh_id", own("MESH_ID")),
        ("istio.source_workload", &from.workload),
        ("istio.source_namespace", &from.namespace),
        ("istio.source_cluster_id", &from.cluster),
        ("istio.source_canonical_service", &from.canonical_service),
        ("istio.source_canonical_revision", &from.canonical_revision),
        (
            "istio.source_app",
            from.app.as_ref().unwrap_or(&from.canonical_service),
        ),
        ("istio.source_app_version", &from.canonical_revision),
        ("istio.destination_workload", &to.workload),
        ("istio.destination_namespace", &to.namespace),
        ("istio.destination_cluster_id", &to.cluster),
        ("istio.destination_canonical_service", &to.canonical_service),
        (
            "istio.destination_canonical_revision",
            &to.canonical_revision,
        ),
        (
            "istio.destination_app",
            to.app.as_ref().unwrap_or(&to.canonical_service),
        ),
        ("istio.destination_app_version", &to.canonical_revision),
    ];
    let known = tags.into_iter().filter(|(_, value)| !value.is_empty());
    known.map(|(key, value)| string_attr(key, value)).collect()
}

/// The access log record of a request or connection.
pub(crate) fn build_log_record(
    attrs: &Stream<'_>,
    content: LogContent,
    span: Option<&Span>,
) -> logs::v1::LogRecord {
    let mut attributes = common_attributes(attrs);
    let extra = content.attributes.iter();
    attributes.extend(extra.map(|(key, value)| string_attr(key, value)));
    logs::v1::LogRecord {
        time_unix_nano: unix_nanos(attrs.started),
        body: Some(string_value(&content.body)),
        attributes,
        trace_id: span.map_or_else(Vec::new, |span| span.trace.to_be_bytes().to_vec()),
        span_id: span.map_or_else(Vec::new, |span| span.id.to_be_bytes().to_vec()),
    }
}

fn common_attributes(attrs: &Stream<'_>) -> Vec<common::v1::KeyValue> {
    let mut attributes = vec![
        string_attr("component", "proxy"),
        string_attr("response_flags", attrs.flags),
        string_attr("peer.address", &attrs.connection.source.ip().to_string()),
        string_attr(
            "source.principal",
            attrs
                .connection
                .peer
                .identity
                .as_ref()
                .map_or("", |identity| identity.as_str()),
        ),
        int_attr("request_size", attrs.bytes_received),
        int_attr("response_size", attrs.bytes_sent),
    ];
    let url = attrs.authority.zip(attrs.path);
    let url = url.map(|(authority, path)| {
        format!("{}://{authority}{path}", attrs.scheme.unwrap_or_default())
    });
    let status = attrs.status.map(|status| status.to_string());
    let endpoint = attrs
        .progress
        .upstream
        .as_ref()
        .map(|upstream| upstream.address.to_string());
    let grpc_status = attrs.grpc_status.map(|status| status.to_string());
    let extra = [
        ("http.method", attrs.method),
        ("http.url", url.as_deref()),
        ("http.protocol", attrs.version.map(version_name)),
        ("http.status_code", status.as_deref()),
        ("guid:x-request-id", attrs.request_id),
        ("user_agent", attrs.user_agent),
        ("upstream_cluster", attrs.service),
        ("route", attrs.rule),
        ("error", attrs.error),
        ("upstream_cluster.address", endpoint.as_deref()),
        ("grpc.status_code", grpc_status.as_deref()),
    ];
    let extra = extra
        .into_iter()
        .filter_map(|(key, value)| Some(string_attr(key, value?)));
    attributes.extend(extra);
    attributes
}

/// The export queues for spans and log records.
pub(crate) struct Exporters {
    pub spans: Exporter<Arc<Collector>, trace::v1::Span>,
    pub records: Exporter<Arc<Collector>, logs::v1::LogRecord>,
}

impl Exporters {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        Self {
            spans: Exporter::new("traces", metrics.clone()),
            records: Exporter::new("logs", metrics.clone()),
        }
    }
}
