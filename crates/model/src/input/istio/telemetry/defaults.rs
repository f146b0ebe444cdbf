// SPDX-License-Identifier: Apache-2.0
//! MeshConfig's `defaultProviders` and access log settings, as a Telemetry below that of the root namespace.

use std::collections::BTreeMap;

use proto::waypoint::JsonFormat;
use proto::waypoint::access_log::Format;

use super::provider::{ENVOY, unsupported_variables};
use super::{AccessLogging, ProviderRef, Signal, Telemetry, TelemetryScope, Tracing, TrafficMode};
use crate::input::istio::mesh_config::{Encoding, Settings, field};
use crate::object::Problem;

/// The fields of Istio's JSON access log, each with its Envoy command.
const JSON_FIELDS: [(&str, &str); 24] = [
    ("authority", "REQ(:AUTHORITY)"),
    ("bytes_received", "BYTES_RECEIVED"),
    ("bytes_sent", "BYTES_SENT"),
    (
        "connection_termination_details",
        "CONNECTION_TERMINATION_DETAILS",
    ),
    ("downstream_local_address", "DOWNSTREAM_LOCAL_ADDRESS"),
    ("downstream_remote_address", "DOWNSTREAM_REMOTE_ADDRESS"),
    ("duration", "DURATION"),
    ("method", "REQ(:METHOD)"),
    ("path", "REQ(X-ENVOY-ORIGINAL-PATH?:PATH)"),
    ("protocol", "PROTOCOL"),
    ("request_id", "REQ(X-REQUEST-ID)"),
    ("requested_server_name", "REQUESTED_SERVER_NAME"),
    ("response_code", "RESPONSE_CODE"),
    ("response_code_details", "RESPONSE_CODE_DETAILS"),
    ("response_flags", "RESPONSE_FLAGS"),
    ("route_name", "ROUTE_NAME"),
    ("start_time", "START_TIME"),
    ("upstream_cluster", "UPSTREAM_CLUSTER_RAW"),
    ("upstream_host", "UPSTREAM_HOST"),
    ("upstream_local_address", "UPSTREAM_LOCAL_ADDRESS"),
    (
        "upstream_service_time",
        "RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)",
    ),
    (
        "upstream_transport_failure_reason",
        "UPSTREAM_TRANSPORT_FAILURE_REASON",
    ),
    ("user_agent", "REQ(USER-AGENT)"),
    ("x_forwarded_for", "REQ(X-FORWARDED-FOR)"),
];

/// The Telemetry that is equivalent to the settings, if they name any provider.
pub(crate) fn defaults(settings: &Settings, problems: &mut Vec<Problem>) -> Option<Telemetry> {
    let configured = &settings.default_providers;
    if configured.tracing.len() > 1 {
        problems.push(Problem::new(
            field("defaultProviders.tracing"),
            "only the first provider is used",
        ));
    }
    let mut provider_refs = Vec::new();
    for (key, names, signal) in [
        ("accessLogging", &configured.access_logging, Signal::Logs),
        ("tracing", &configured.tracing, Signal::Traces),
        ("metrics", &configured.metrics, Signal::Metrics),
    ] {
        provider_refs.extend(names.iter().map(|name| ProviderRef {
            field: field(&format!("defaultProviders.{key}")),
            name: name.clone(),
            signal,
        }));
    }
    let mut providers = configured.access_logging.clone();
    if providers.is_empty() && settings.logs_to_stdout {
        providers.push(ENVOY.to_owned());
    }
    let log = (!providers.is_empty()).then_some(AccessLogging {
        mode: TrafficMode::Both,
        providers,
        disabled: false,
        filter: None,
    });
    let tracing = configured.tracing.first().map(|name| Tracing {
        provider: Some(name.clone()),
        ..Tracing::default()
    });
    (log.is_some() || !provider_refs.is_empty()).then(|| Telemetry {
        created: 0,
        scope: TelemetryScope::All,
        access_logs: log.into_iter().collect(),
        client_tracing: tracing.clone(),
        client_metrics: Vec::new(),
        tracing,
        metrics: Vec::new(),
        provider_refs,
        problems: Vec::new(),
    })
}

/// The format of the built-in provider `envoy`; None for Istio's default text format.
pub(crate) fn default_format(settings: &Settings, problems: &mut Vec<Problem>) -> Option<Format> {
    let format = configured_format(settings, problems)?;
    problems.extend(unsupported_variables(&field("accessLogFormat"), &format));
    Some(format)
}

fn configured_format(settings: &Settings, problems: &mut Vec<Problem>) -> Option<Format> {
    let custom = settings.access_log_format.as_deref();
    if settings.access_log_encoding == Encoding::Text {
        return custom.map(|text| Format::Text(text.trim_end_matches('\n').to_owned()));
    }
    let fields = custom.and_then(|text| {
        let fields = serde_json::from_str::<BTreeMap<String, String>>(text);
        let report = |error| {
            let reason =
                format!("is not a JSON object of strings ({error}); the default fields are logged");
            problems.push(Problem::new(field("accessLogFormat"), reason));
        };
        fields.map_err(report).ok()
    });
    let istio = JSON_FIELDS.map(|(name, command)| (name.to_owned(), format!("%{command}%")));
    Some(Format::Json(JsonFormat {
        fields: fields.unwrap_or_else(|| istio.into()),
    }))
}
