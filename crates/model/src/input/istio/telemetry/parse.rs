// SPDX-License-Identifier: Apache-2.0
//! Parses a Telemetry resource and reports its unsupported settings.

use std::collections::BTreeSet;

use kinds::extension::{LogSelector, ProviderReference, TagOperation, WorkloadMode};
use kinds::{UnknownFields, extension};
use proto::waypoint as wire;

use super::{AccessLogging, ProviderRef, Signal, Telemetry, TelemetryScope, Tracing, TrafficMode};
use crate::input::istio::target_refs::parse_targets;
use crate::input::route::check_regex;
use crate::object::{Parsed, Problem, created, namespace_of};

/// The maximum length of a tag name.
const MAX_TAG_LEN: usize = 128;

/// The maximum number of metric overrides and their tags, for each side. A proxy evaluates them for each request.
const MAX_OVERRIDES: usize = 256;

/// Parses a Telemetry.
pub(crate) fn parse(object: &kinds::Telemetry, root_namespace: &str) -> Parsed<Telemetry> {
    let (spec, meta) = (&object.spec, &object.metadata);
    let namespace = namespace_of(meta);
    let mut diag = Diagnostics::default();
    diag.warn_unknown("spec", &spec.unknown_fields);
    let is_targeted = spec.target_ref.is_some() || !spec.target_refs.is_empty();
    let scope = if is_targeted {
        let references = (spec.target_ref.as_ref(), spec.target_refs.as_slice());
        TelemetryScope::Targets(parse_targets(
            references,
            namespace,
            root_namespace,
            &mut diag.problems,
        ))
    } else if let Some(selector) = &spec.selector {
        TelemetryScope::Selected(selector.match_labels.clone())
    } else {
        TelemetryScope::All
    };
    let logs = spec.access_logging.iter().enumerate();
    let access_logs =
        logs.map(|(i, log)| access_log(log, &format!("spec.accessLogging[{i}]"), &mut diag));
    let access_logs = access_logs.collect();
    let [tracing, client_tracing] = [TrafficMode::Server, TrafficMode::Client]
        .map(|side| tracing(&spec.tracing, side, &mut diag));
    let (mut metrics, mut client_metrics) = (Vec::new(), Vec::new());
    let mut counts = [0; 2];
    for (i, section) in spec.metrics.iter().enumerate() {
        let at = format!("spec.metrics[{i}]");
        diag.warn_unknown(&at, &section.unknown_fields);
        diag.add_provider_refs(&at, &section.providers, Signal::Metrics);
        if section.reporting_interval.is_some() {
            let reason = "has no effect: connection metrics are updated continuously";
            diag.warn(format!("{at}.reportingInterval"), reason);
        }
        for (j, entry) in section.overrides.iter().enumerate() {
            let at = format!("{at}.overrides[{j}]");
            let mode = traffic_mode(
                entry
                    .r#match
                    .as_ref()
                    .and_then(|selector| selector.mode.as_ref()),
            );
            let added = [TrafficMode::Client, TrafficMode::Server]
                .map(|other| usize::from(mode != other) * (1 + entry.tag_overrides.len()));
            let after = [0, 1].map(|side| counts[side] + added[side]);
            if after.iter().any(|count| *count > MAX_OVERRIDES) {
                let reason = format!(
                    "exceeds the limit of {MAX_OVERRIDES} overrides and tags; it is ignored"
                );
                diag.warn(at, reason);
                continue;
            }
            counts = after;

            let parsed = metric(entry, &at, &mut diag);
            metrics.extend(parsed.clone().filter(|_| mode != TrafficMode::Client));
            client_metrics.extend(parsed.filter(|_| mode != TrafficMode::Server));
        }
    }
    Parsed {
        value: Telemetry {
            created: created(meta).unwrap_or_default(),
            scope,
            access_logs,
            tracing,
            metrics,
            client_tracing,
            client_metrics,
            provider_refs: diag.provider_refs,
            problems: diag.problems.clone(),
        },
        problems: diag.problems,
    }
}

/// Collects problems and provider references during parsing.
#[derive(Default)]
struct Diagnostics {
    problems: Vec<Problem>,
    provider_refs: Vec<ProviderRef>,
    /// A tracing section is parsed once for each side, so its problems and references repeat.
    seen_problems: BTreeSet<Problem>,
    seen_references: BTreeSet<String>,
}

impl Diagnostics {
    fn warn(&mut self, field: impl Into<String>, reason: impl Into<String>) {
        let problem = Problem::new(field, reason);
        if self.seen_problems.insert(problem.clone()) {
            self.problems.push(problem);
        }
    }

    fn warn_unknown(&mut self, at: &str, fields: &UnknownFields) {
        for field in fields.keys() {
            self.warn(format!("{at}.{field}"), "is not known; it is ignored");
        }
    }

    fn add_provider_refs(&mut self, at: &str, providers: &[ProviderReference], signal: Signal) {
        let indexed = providers.iter().enumerate();
        for (i, provider) in indexed {
            let reference = ProviderRef {
                field: format!("{at}.providers[{i}].name"),
                name: provider.name.clone(),
                signal,
            };
            if self.seen_references.insert(reference.field.clone()) {
                self.provider_refs.push(reference);
            }
        }
    }
}

fn traffic_mode(mode: Option<&WorkloadMode>) -> TrafficMode {
    match mode {
        Some(WorkloadMode::Client) => TrafficMode::Client,
        Some(WorkloadMode::Server) => TrafficMode::Server,
        _ => TrafficMode::Both,
    }
}

fn mode_of(selector: Option<&LogSelector>) -> Option<&WorkloadMode> {
    selector.and_then(|selector| selector.mode.as_ref())
}

fn access_log(spec: &extension::AccessLogging, at: &str, diag: &mut Diagnostics) -> AccessLogging {
    diag.warn_unknown(at, &spec.unknown_fields);
    diag.add_provider_refs(at, &spec.providers, Signal::Logs);
    let filter = spec.filter.as_ref();
    let text = filter.and_then(|filter| filter.expression.as_deref());
    let filter = text.filter(|text| !text.is_empty()).and_then(|text| {
        let parsed = attributes::cel::filter(text, check_regex);
        let report = |error: &String| {
            let reason = format!("{error}; everything is logged");
            diag.warn(format!("{at}.filter.expression"), reason);
        };
        parsed.inspect_err(report).ok()
    });
    let providers = spec.providers.iter();
    AccessLogging {
        mode: traffic_mode(mode_of(spec.r#match.as_ref())),
        providers: providers.map(|provider| provider.name.clone()).collect(),
        disabled: spec.disabled.unwrap_or_default(),
        filter,
    }
}

/// Parses the first section that applies to one side.
fn tracing(
    sections: &[extension::Tracing],
    side: TrafficMode,
    diag: &mut Diagnostics,
) -> Option<Tracing> {
    let applies = |entry: &&extension::Tracing| {
        [side, TrafficMode::Both].contains(&traffic_mode(mode_of(entry.r#match.as_ref())))
    };
    let (i, spec) = sections
        .iter()
        .enumerate()
        .find(|(_, entry)| applies(entry))?;
    if let Some(other) = sections[i + 1..].iter().position(|entry| applies(&entry)) {
        let field = format!("spec.tracing[{}]", i + 1 + other);
        diag.warn(field, "is ignored: only the first one is used");
    }
    let at = format!("spec.tracing[{i}]");
    diag.warn_unknown(&at, &spec.unknown_fields);
    if spec.providers.len() > 1 {
        diag.warn(
            format!("{at}.providers[1]"),
            "is ignored: only the first one is used",
        );
    }
    let first = spec.providers.get(..1).unwrap_or_default();
    diag.add_provider_refs(&at, first, Signal::Traces);
    let sampled = spec.random_sampling_percentage.and_then(|percent| {
        let parsed = per_million(percent);
        if parsed.is_none() {
            let reason = format!("{percent} is not from 0 to 100; it is ignored");
            diag.warn(format!("{at}.randomSamplingPercentage"), reason);
        }
        parsed
    });
    if spec.use_request_id_for_trace_sampling == Some(true) {
        let reason = "has no effect: sampling follows the request's trace context, or is random";
        diag.warn(format!("{at}.useRequestIdForTraceSampling"), reason);
    }
    let tags = spec.custom_tags.iter().filter_map(|(name, value)| {
        let parsed = tag(name, value);
        if let Err(reason) = &parsed {
            diag.warn(
                format!("{at}.customTags[{name}]"),
                format!("{reason}; it is ignored"),
            );
        }
        parsed.ok()
    });
    let tags = tags.collect();
    Some(Tracing {
        provider: first.first().map(|provider| provider.name.clone()),
        sampled_per_million: sampled,
        disable_reporting: spec.disable_span_reporting,
        mesh_tags: spec.enable_istio_tags,
        propagation: spec.disable_context_propagation.map(|off| !off),
        tags,
    })
}

fn per_million(percent: f64) -> Option<u32> {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "in range, and rounded"
    )]
    let whole = |percent: f64| (percent * 10_000.0).round() as u32;
    (0.0..=100.0).contains(&percent).then(|| whole(percent))
}

fn tag(name: &str, spec: &serde_json::Value) -> Result<wire::CustomTag, String> {
    use wire::custom_tag::Value;
    if name.is_empty() || name.len() > MAX_TAG_LEN {
        return Err(format!("must have a name of 1 to {MAX_TAG_LEN} characters"));
    }
    let first = spec.as_object().and_then(|kinds| kinds.iter().next());
    let (kind, fields) = first.ok_or("is empty")?;
    let text = |field: &str| fields.get(field).and_then(serde_json::Value::as_str);
    let value = match kind.as_str() {
        "literal" => Value::Literal(text("value").ok_or("literal.value: is missing")?.to_owned()),
        "header" => {
            let header = text("name").and_then(|name| name.parse::<http::HeaderName>().ok());
            Value::Header(wire::HeaderTag {
                name: header
                    .ok_or("header.name: is not a valid header name")?
                    .to_string(),
                default_value: text("defaultValue").unwrap_or_default().to_owned(),
            })
        }
        kind => {
            return Err(format!(
                "is of kind {kind}: waypoints support only literals and headers"
            ));
        }
    };
    Ok(wire::CustomTag {
        name: name.to_owned(),
        value: Some(value),
    })
}

/// The metric names in Telemetry, each with its Prometheus name.
const METRICS: [(&str, &str); 11] = [
    ("ALL_METRICS", ""),
    ("REQUEST_COUNT", "istio_requests_total"),
    ("REQUEST_DURATION", "istio_request_duration_milliseconds"),
    ("REQUEST_SIZE", "istio_request_bytes"),
    ("RESPONSE_SIZE", "istio_response_bytes"),
    (
        "TCP_OPENED_CONNECTIONS",
        "istio_tcp_connections_opened_total",
    ),
    (
        "TCP_CLOSED_CONNECTIONS",
        "istio_tcp_connections_closed_total",
    ),
    ("TCP_SENT_BYTES", "istio_tcp_sent_bytes_total"),
    ("TCP_RECEIVED_BYTES", "istio_tcp_received_bytes_total"),
    ("GRPC_REQUEST_MESSAGES", "istio_request_messages_total"),
    ("GRPC_RESPONSE_MESSAGES", "istio_response_messages_total"),
];

/// A series with one of these twice would make Prometheus reject the whole scrape.
const RESERVED_TAGS: [&str; 2] = ["le", "overflow"];

fn metric(
    spec: &extension::MetricsOverride,
    at: &str,
    diag: &mut Diagnostics,
) -> Option<wire::MetricOverride> {
    let selector = spec.r#match.as_ref();
    diag.warn_unknown(at, &spec.unknown_fields);
    let standard = selector.and_then(|selector| selector.metric.as_deref());
    let standard = standard.unwrap_or("ALL_METRICS");
    let custom = selector.and_then(|selector| selector.custom_metric.as_deref());
    let known = METRICS.iter().find(|(name, _)| *name == standard);
    let (None, Some((_, metric))) = (custom, known) else {
        let name = custom.unwrap_or(standard);
        let reason = format!("{name:?} is not a waypoint metric; it is ignored");
        diag.warn(format!("{at}.match"), reason);
        return None;
    };
    let mut parsed = wire::MetricOverride {
        metric: (*metric).to_owned(),
        disabled: spec.disabled,
        ..wire::MetricOverride::default()
    };
    for (tag, change) in &spec.tag_overrides {
        let field = || format!("{at}.tagOverrides[{tag}]");
        if !is_label(tag) {
            diag.warn(field(), "is not a valid label name; it is ignored");
            continue;
        }
        if RESERVED_TAGS.contains(&tag.as_str()) {
            diag.warn(field(), "is a label that the proxy adds to histograms and to overflowing metrics; it is ignored");
            continue;
        }
        let value = change.value.as_deref().unwrap_or_default();
        match &change.operation {
            Some(TagOperation::Remove) => parsed.removed_tags.push(tag.clone()),
            None | Some(TagOperation::Upsert) => match attributes::cel::parse(value, check_regex) {
                Ok(value) => {
                    parsed.tags.insert(tag.clone(), value);
                }
                Err(error) => diag.warn(
                    format!("{}.value", field()),
                    format!("{error}; the tag stays as it is"),
                ),
            },
            Some(_) => diag.warn(
                format!("{}.operation", field()),
                "is neither UPSERT nor REMOVE; it is ignored",
            ),
        }
    }
    Some(parsed)
}

/// Whether the name is a valid Prometheus label name.
fn is_label(name: &str) -> bool {
    let is_part = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    let starts = name
        .bytes()
        .next()
        .is_some_and(|byte| !byte.is_ascii_digit());
    starts && name.len() <= MAX_TAG_LEN && !name.starts_with("__") && name.bytes().all(is_part)
}
