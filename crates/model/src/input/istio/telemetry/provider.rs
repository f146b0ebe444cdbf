// SPDX-License-Identifier: Apache-2.0
//! Telemetry providers: the mesh's `extensionProviders` other than ext_authz.

use std::collections::BTreeMap;

use attributes::format::Use;
use proto::waypoint as wire;
use proto::waypoint::access_log::Format;
use serde_json::{Map, Value};

use super::otlp::{self, Environment};
use super::{ProviderRef, Signal};
use crate::input::route::values::check_regex;
use crate::object::Problem;

/// Istio's built-in provider for access logs on standard output, in Envoy's format.
pub(super) const ENVOY: &str = "envoy";
/// Istio's built-in provider for metrics.
const PROMETHEUS: &str = "prometheus";

/// The default text format of Envoy's access log.
const DEFAULT_TEXT: &str = "[%START_TIME%] \"%REQ(:METHOD)% %REQ(X-ENVOY-ORIGINAL-PATH?:PATH)% %PROTOCOL%\" \
%RESPONSE_CODE% %RESPONSE_FLAGS% %RESPONSE_CODE_DETAILS% %CONNECTION_TERMINATION_DETAILS% \
\"%UPSTREAM_TRANSPORT_FAILURE_REASON%\" %BYTES_RECEIVED% %BYTES_SENT% %DURATION% \
%RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)% \"%REQ(X-FORWARDED-FOR)%\" \"%REQ(USER-AGENT)%\" \"%REQ(X-REQUEST-ID)%\" \
\"%REQ(:AUTHORITY)%\" \"%UPSTREAM_HOST%\" %UPSTREAM_CLUSTER_RAW% %UPSTREAM_LOCAL_ADDRESS% %DOWNSTREAM_LOCAL_ADDRESS% \
%DOWNSTREAM_REMOTE_ADDRESS% %REQUESTED_SERVER_NAME% %ROUTE_NAME%";

/// The destination that a provider stands for.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Sink {
    /// Lines on standard output, or records and spans for a collector.
    Log(Box<wire::AccessLog>),
    /// B3 header propagation, without span reporting.
    Zipkin,
}

impl Sink {
    pub(crate) fn collector_mut(&mut self) -> Option<&mut wire::Collector> {
        match self {
            Self::Log(log) => log.collector.as_mut(),
            Self::Zipkin => None,
        }
    }
}

/// Looks up a provider by name. `envoy` is built in, and logs in `format` if that is set.
///
/// # Errors
/// The provider is missing or unusable.
pub(crate) fn lookup_sink(
    name: &str,
    format: Option<&Format>,
    configured: impl FnOnce(&str) -> Option<Result<Sink, String>>,
) -> Result<Sink, String> {
    match configured(name) {
        Some(found) => found,
        None if name == ENVOY => Ok(Sink::Log(Box::new(wire::AccessLog {
            format: Some(
                format
                    .cloned()
                    .unwrap_or_else(|| Format::Text(DEFAULT_TEXT.to_owned())),
            ),
            ..wire::AccessLog::default()
        }))),
        None => Err("is not among the mesh's extensionProviders".to_owned()),
    }
}

/// Why a provider cannot handle the signal that it is referenced for.
pub(super) fn unsupported_reason(
    reference: &ProviderRef,
    provider: impl Fn(&str) -> Result<Sink, String>,
) -> Option<String> {
    let message = match (reference.signal, provider(&reference.name)) {
        (Signal::Metrics, _) if reference.name == PROMETHEUS => return None,
        (Signal::Metrics, _) => {
            "cannot receive waypoint metrics: they are only exposed for Prometheus to scrape"
        }
        (Signal::Logs, Ok(Sink::Log(_))) => return None,
        (Signal::Traces, Ok(Sink::Log(log))) if log.collector.is_some() => return None,
        (Signal::Traces, Ok(Sink::Log(_))) => "does not accept spans",
        (Signal::Traces, Ok(Sink::Zipkin)) => {
            "receives no spans: the trace context is propagated in its format (B3), but spans are only exported over OTLP"
        }
        (Signal::Logs, Ok(Sink::Zipkin)) => "does not accept logs; the native log format is used",
        (Signal::Logs, Err(reason)) => {
            return Some(format!("{reason}; the native log format is used"));
        }
        (Signal::Traces, Err(reason)) => {
            return Some(format!(
                "{reason}; the trace context is propagated, but spans are not reported"
            ));
        }
    };
    Some(message.to_owned())
}

/// Parses a telemetry provider.
///
/// # Errors
/// The provider is invalid or not supported.
pub(crate) fn parse_provider(
    key: &str,
    collector: Option<wire::Collector>,
    settings: &Map<String, Value>,
    environment: Option<&Environment>,
) -> Result<Sink, String> {
    let text = |field: &str| settings.get(field).and_then(Value::as_str);
    match key {
        "opentelemetry" | "envoyOtelAls" => {
            let mut collector = collector.ok_or_else(|| format!("{key}.service: is missing"))?;
            otlp::add_transport(&mut collector, settings, environment)
                .map_err(|error| format!("{key}.{error}"))?;

            let (format, mut attributes) = format(settings);
            if let Some(name) = text("logName") {
                attributes.insert("log_name".to_owned(), name.replace('%', "%%"));
            }
            Ok(Sink::Log(Box::new(wire::AccessLog {
                format: Some(format),
                collector: Some(collector),
                attributes,
                filter: None,
            })))
        }
        "zipkin" => Ok(Sink::Zipkin),
        "envoyFileAccessLog" => {
            if text("path").is_some_and(|path| path != "/dev/stdout") {
                return Err(format!("{key}.path: waypoints log to /dev/stdout"));
            }
            let has_text = settings
                .get("logFormat")
                .is_some_and(|format| format.get("text").is_some());
            let (format, fields) = format(settings);
            let format = match fields.is_empty() || has_text {
                true => format,
                false => Format::Json(wire::JsonFormat { fields }),
            };
            Ok(Sink::Log(Box::new(wire::AccessLog {
                format: Some(format),
                ..wire::AccessLog::default()
            })))
        }
        _ => Err(format!("is of kind {key}, which waypoints can't send to")),
    }
}

/// What a provider's settings ask for in vain.
pub(crate) fn ignored_settings(key: &str, settings: &Map<String, Value>) -> Vec<Problem> {
    // An object that refers to a provider of another kind gets a finding.
    let known: &[&str] = match key {
        "opentelemetry" | "envoyOtelAls" => {
            &["service", "port", "grpc", "http", "logName", "logFormat"]
        }
        "envoyFileAccessLog" => &["path", "logFormat"],
        _ => return Vec::new(),
    };
    let unknown = settings.keys().filter(|key| !known.contains(&key.as_str()));
    let unknown = unknown.map(|key| {
        Problem::new(key, "is not supported and has no effect")
            .of_kind(kinds::ProblemKind::NoEffect)
    });
    let mut problems = Vec::from_iter(unknown);

    let (text, labels) = format(settings);
    problems.extend(unsupported_variables("logFormat.text", &text));
    let labels = Format::Json(wire::JsonFormat { fields: labels });
    problems.extend(unsupported_variables("logFormat.labels", &labels));
    problems
}

/// A problem for each variable of a log's format that never has a value.
pub(super) fn unsupported_variables(field: &str, format: &Format) -> Vec<Problem> {
    let check = |field: String, text: &str| {
        let pieces = attributes::format::parse(text, Use::Log, check_regex);
        let problems = attributes::format::unsupported(&pieces)
            .map(|variable| Problem::new(&field, format!("{variable}, so it has no value")));
        Vec::from_iter(problems)
    };
    match format {
        Format::Own(()) => Vec::new(),
        Format::Text(text) => check(field.to_owned(), text),
        Format::Json(json) => {
            let fields = json.fields.iter();
            let problems = fields.flat_map(|(key, text)| check(format!("{field}[{key}]"), text));
            problems.collect()
        }
    }
}

/// The text format and the labels of `logFormat`.
fn format(settings: &Map<String, Value>) -> (Format, BTreeMap<String, String>) {
    let format = settings.get("logFormat");
    let text = format.and_then(|format| format.get("text")?.as_str());
    let text = text.map_or(DEFAULT_TEXT, |text| text.trim_end_matches('\n'));
    let labels = format.and_then(|format| format.get("labels")?.as_object());
    let labels = labels.into_iter().flatten();
    let labels = labels.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())));
    (Format::Text(text.to_owned()), labels.collect())
}
