// SPDX-License-Identifier: Apache-2.0
//! Telemetry API configuration: access logs, metric overrides and tracing. No I/O.
//!
//! Compiles a [`proto::waypoint::Telemetry`] and applies it to completed requests.

mod log_format;
mod metrics;

use std::sync::Arc;

use http::{HeaderMap, HeaderName};
use mesh::Collector;
use proto::waypoint::{self as wire, access_log, custom_tag};
use tracing::warn;

use self::log_format::LogFormat;
pub use self::metrics::{EvaluatedOverrides, MetricOverrides};
use crate::attributes::{Expression, Headers, Stream};
use crate::pattern::limit_searches;

/// Maximum bytes of a header value that are captured for telemetry.
const MAX_HEADER_VALUE_BYTES: usize = 1024;

/// The telemetry configuration of a service, or of the whole waypoint.
#[derive(Debug, Default)]
pub struct Telemetry {
    /// `None` writes the default access log.
    access_logs: Option<Box<[AccessLog]>>,
    /// `None` reports the standard metrics unchanged.
    pub metrics: Option<Arc<MetricOverrides>>,
    /// `None` forwards trace headers unchanged.
    pub tracing: Option<Tracing>,
    /// The request headers and the response headers that telemetry needs.
    needed_headers: [Vec<HeaderName>; 2],
}

/// Compiles the message, if any, and logs the parts that are invalid.
pub fn compile_or_warn(message: Option<&wire::Telemetry>, owner: &str) -> Option<Arc<Telemetry>> {
    let (telemetry, problems) = Telemetry::compile(message?);
    for problem in problems {
        warn!(owner, problem, "ignoring invalid telemetry setting");
    }
    Some(Arc::new(telemetry))
}

/// Whether and how requests are traced.
#[derive(Debug)]
pub struct Tracing {
    /// The collector that receives spans.
    pub collector: Option<Arc<Collector>>,
    /// The sampling rate for requests without a sampling decision.
    pub sampled_per_million: u32,
    /// Whether B3 headers are always written.
    pub b3: bool,
    /// Whether spans have the `istio.*` workload attributes.
    pub mesh_tags: bool,
    /// Whether the trace context is propagated upstream.
    pub propagation: bool,
    /// Attributes of each span.
    pub tags: Box<[(String, Tag)]>,
}

/// Where an attribute's value comes from.
#[derive(Debug)]
pub enum Tag {
    Literal(String),
    /// A request header, and the default if it is absent.
    Header(HeaderName, String),
}

fn parse_collector(wire: &wire::Collector) -> Result<Arc<Collector>, String> {
    Collector::from_proto(wire).ok_or_else(|| format!("invalid collector port {}", wire.port))
}

/// One access log.
#[derive(Debug)]
struct AccessLog {
    filter: Option<Expression>,
    sink: LogSink,
}

#[derive(Debug)]
enum LogSink {
    /// The waypoint's default access log.
    Builtin,
    /// To standard output.
    Line(LogFormat),
    /// To an OTLP collector, with the formats of the body and of additional attributes.
    Export(Arc<Collector>, LogFormat, Box<[(String, LogFormat)]>),
}

/// One access log entry for a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogEntry {
    /// An entry in the default access log.
    Builtin,
    Line(String),
    Export(Arc<Collector>, LogContent),
}

/// The formatted parts of an OTLP log record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogContent {
    pub body: String,
    pub attributes: Vec<(String, String)>,
}

impl Telemetry {
    /// Compiles a message and returns its problems. An invalid filter is ignored, and a log with an invalid collector
    /// falls back to the default access log.
    pub fn compile(telemetry: &wire::Telemetry) -> (Self, Vec<String>) {
        let (mut needed, mut problems) = ([Vec::new(), Vec::new()], Vec::new());
        let logs = telemetry.access_logs.as_ref().map(|logs| {
            let log = |log| AccessLog::compile(log, &mut needed, &mut problems);
            logs.each.iter().map(log).collect()
        });
        let tracing = telemetry.tracing.as_ref();
        let tracing =
            tracing.map(|tracing| Tracing::compile(tracing, &mut needed[0], &mut problems));
        let metrics = MetricOverrides::compile(&telemetry.metrics, &mut needed, &mut problems);
        for needed in &mut needed {
            needed.sort_by(|a, b| a.as_str().cmp(b.as_str()));
            needed.dedup();
        }
        let compiled = Self {
            access_logs: logs,
            tracing,
            metrics: metrics.map(Arc::new),
            needed_headers: needed,
        };
        (compiled, problems)
    }

    /// Captures the request headers that telemetry needs.
    pub fn capture_request_headers(&self, headers: &HeaderMap) -> CapturedHeaders {
        capture_headers(&self.needed_headers[0], headers)
    }

    /// Captures the response headers that telemetry needs.
    pub fn capture_response_headers(&self, headers: &HeaderMap) -> CapturedHeaders {
        capture_headers(&self.needed_headers[1], headers)
    }

    /// Returns the access log entries for a request or connection.
    pub fn log_entries(&self, attrs: &Stream<'_>) -> Vec<LogEntry> {
        let Some(logs) = &self.access_logs else {
            return vec![LogEntry::Builtin];
        };
        let enabled = logs.iter().filter(|log| {
            // A long header must not keep a request out of the log.
            let matches =
                |filter: &Expression| limit_searches(|| filter.is_true(attrs)).unwrap_or(true);
            log.filter.as_ref().is_none_or(matches)
        });
        let entries = enabled.map(|log| match &log.sink {
            LogSink::Builtin => LogEntry::Builtin,
            LogSink::Line(format) => LogEntry::Line(format.render(attrs)),
            LogSink::Export(collector, body, attributes) => {
                let attributes = attributes.iter();
                let attributes =
                    attributes.map(|(key, format)| (key.clone(), format.render(attrs)));
                let content = LogContent {
                    body: body.render(attrs),
                    attributes: attributes.collect(),
                };
                LogEntry::Export(Arc::clone(collector), content)
            }
        });
        entries.collect()
    }
}

impl AccessLog {
    fn compile(
        log: &wire::AccessLog,
        needed: &mut [Vec<HeaderName>; 2],
        problems: &mut Vec<String>,
    ) -> Self {
        let filter = log.filter.as_ref().and_then(|filter| {
            let parsed = Expression::compile(filter);
            ok_or_report(parsed, "access log filter", problems)
        });
        if let Some(filter) = &filter {
            filter.collect_headers(needed);
        }
        let format = match &log.format {
            Some(access_log::Format::Text(text)) => Some(LogFormat::text(text)),
            Some(access_log::Format::Json(json)) => Some(LogFormat::json(&json.fields)),
            Some(access_log::Format::Own(())) | None => None,
        };
        let collector = log.collector.as_ref().map(parse_collector);
        let collector = collector.and_then(|parsed| ok_or_report(parsed, "access log", problems));
        let attributes = log.attributes.iter();
        let attributes = attributes.map(|(key, text)| (key.clone(), LogFormat::text(text)));
        let attributes: Box<[_]> = attributes.collect();
        let formats = format
            .iter()
            .chain(attributes.iter().map(|(_, format)| format));
        formats.for_each(|format| format.collect_headers(needed));
        let sink = match (collector, format) {
            (Some(collector), Some(format)) => LogSink::Export(collector, format, attributes),
            (None, Some(format)) if log.collector.is_none() => LogSink::Line(format),
            (_, _) => LogSink::Builtin,
        };
        Self { filter, sink }
    }
}

impl Tracing {
    fn compile(
        tracing: &wire::Tracing,
        needed: &mut Vec<HeaderName>,
        problems: &mut Vec<String>,
    ) -> Self {
        let tag = |tag: &wire::CustomTag| {
            let value = match tag.value.as_ref()? {
                custom_tag::Value::Literal(text) => Tag::Literal(text.clone()),
                custom_tag::Value::Header(header) => {
                    let name = header.name.parse::<HeaderName>().ok()?;
                    needed.push(name.clone());
                    Tag::Header(name, header.default_value.clone())
                }
            };
            Some((tag.name.clone(), value))
        };
        let tags = tracing.tags.iter().filter_map(tag).collect();
        let collector = tracing.collector.as_ref();
        let collector = collector.filter(|_| !tracing.disable_reporting);
        let collector = collector.map(parse_collector);
        Self {
            tags,
            collector: collector.and_then(|parsed| ok_or_report(parsed, "traces", problems)),
            sampled_per_million: tracing.sampled_per_million,
            b3: tracing.b3,
            mesh_tags: !tracing.no_mesh_tags,
            propagation: !tracing.no_propagation,
        }
    }
}

/// Returns the value, or adds the error to `problems`.
fn ok_or_report<T>(
    parsed: Result<T, String>,
    context: &str,
    problems: &mut Vec<String>,
) -> Option<T> {
    parsed
        .inspect_err(|error| problems.push(format!("{context}: {error}")))
        .ok()
}

/// The headers of a message that telemetry needs, and the size of all.
#[derive(Debug, Default)]
pub struct CapturedHeaders {
    values: Vec<(HeaderName, Vec<u8>)>,
    bytes: u64,
}

impl CapturedHeaders {
    pub fn values_mut(&mut self) -> impl Iterator<Item = (&HeaderName, &mut Vec<u8>)> {
        self.values.iter_mut().map(|(name, value)| (&*name, value))
    }
}

impl Headers for CapturedHeaders {
    fn pairs(&self) -> Box<dyn Iterator<Item = (&[u8], &[u8])> + '_> {
        Box::new(
            self.values
                .iter()
                .map(|(name, value)| (name.as_ref(), &**value)),
        )
    }

    fn bytes(&self) -> u64 {
        self.bytes
    }
}

fn capture_headers(names: &[HeaderName], headers: &HeaderMap) -> CapturedHeaders {
    let captured = names
        .iter()
        .filter(|name| headers.contains_key(*name))
        .filter_map(|name| {
            let value = headers.joined(name.as_str())?;
            Some((
                name.clone(),
                value[..value.len().min(MAX_HEADER_VALUE_BYTES)].to_vec(),
            ))
        });
    CapturedHeaders {
        values: captured.collect(),
        bytes: headers.bytes(),
    }
}

#[cfg(test)]
mod tests;
