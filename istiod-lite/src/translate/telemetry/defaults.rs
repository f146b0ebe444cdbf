// SPDX-License-Identifier: Apache-2.0
//! MeshConfig's `defaultProviders` and access log settings, as a Telemetry below that of the root namespace.

use std::collections::BTreeMap;

use proto::waypoint::{JsonFormat, access_log::Format};

use super::{Log, Named, Reach, Sides, Signal, Telemetry, Tracing, provider::ENVOY};
use crate::facts::{
    Problem,
    mesh_config::{Encoding, Settings, field},
};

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

/// The Telemetry that the settings stand for, if they name any provider.
pub fn defaults(settings: &Settings, problems: &mut Vec<Problem>) -> Option<Telemetry> {
    let given = &settings.default_providers;
    if given.tracing.len() > 1 {
        problems.push(Problem::new(
            field("defaultProviders.tracing"),
            "only the first provider is used",
        ));
    }
    let mut named = Vec::new();
    for (key, names, signal) in [
        ("accessLogging", &given.access_logging, Signal::Logs),
        ("tracing", &given.tracing, Signal::Traces),
        ("metrics", &given.metrics, Signal::Metrics),
    ] {
        named.extend(names.iter().map(|name| Named {
            field: field(&format!("defaultProviders.{key}")),
            name: name.clone(),
            signal,
        }));
    }
    let mut providers = given.access_logging.clone();
    if providers.is_empty() && settings.logs_to_stdout {
        providers.push(ENVOY.to_owned());
    }
    let log = (!providers.is_empty()).then_some(Log {
        sides: Sides::Both,
        providers,
        disabled: false,
        filter: None,
    });
    (log.is_some() || !named.is_empty()).then(|| Telemetry {
        created: 0,
        reach: Reach::All,
        access_logs: log.into_iter().collect(),
        tracing: given.tracing.first().map(|name| Tracing {
            provider: Some(name.clone()),
            ..Tracing::default()
        }),
        metrics: Vec::new(),
        named,
        faults: Vec::new(),
    })
}

/// The format of the built-in provider `envoy`, unless it is Istio's default line.
pub fn default_format(settings: &Settings, problems: &mut Vec<Problem>) -> Option<Format> {
    let given = settings.access_log_format.as_deref();
    if settings.access_log_encoding == Encoding::Text {
        return given.map(|text| Format::Text(text.trim_end_matches('\n').to_owned()));
    }
    let fields = given.and_then(|text| {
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
