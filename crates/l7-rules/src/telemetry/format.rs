// SPDX-License-Identifier: Apache-2.0
//! Envoy access log formats: text with `%OPERATOR%` command operators, or a JSON object of such texts.
//!
//! An operator without a value prints as `-`, or as null if it is the whole JSON value. An unknown operator invalidates
//! the format, because a silently missing field would be noticed late.

use std::collections::BTreeMap;

use http::HeaderName;
use time::format_description::BorrowedFormatItem;
use time::macros::format_description;

use super::TelemetryAttrs;
use super::expression::header_value;

/// A parsed access log format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogFormat {
    Text(Template),
    Json(Vec<(String, Template)>),
}

/// A format string, split into literal text and operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Template(Vec<Part>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Text(String),
    Operator(Operator, Option<usize>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Operator {
    StartTime,
    /// The first of these that is present.
    Request(Vec<RequestField>),
    ResponseHeader(HeaderName),
    Protocol,
    Status,
    Flags,
    Details,
    TransportFailure,
    BytesReceived,
    BytesSent,
    Duration,
    UpstreamHost,
    UpstreamCluster,
    Source,
    SourceWithoutPort,
    SourceIdentity,
    Route,
    GrpcStatus,
    /// An operator that is accepted but never has a value.
    Unset,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum RequestField {
    Method,
    Path,
    Authority,
    Header(HeaderName),
}

impl LogFormat {
    /// Parses a text format.
    ///
    /// # Errors
    /// Names the unknown operator.
    pub fn text(text: &str) -> Result<Self, String> {
        Template::parse(text).map(Self::Text)
    }

    /// Parses a JSON format, which has one format string per key.
    ///
    /// # Errors
    /// Names the unknown operator.
    pub fn json(fields: &BTreeMap<String, String>) -> Result<Self, String> {
        let fields = fields
            .iter()
            .map(|(key, text)| Ok((key.clone(), Template::parse(text)?)));
        fields.collect::<Result<_, _>>().map(Self::Json)
    }

    /// Adds the request and response headers that the format reads to `needed`.
    pub(super) fn collect_headers(&self, needed: &mut [Vec<HeaderName>; 2]) {
        let templates: Vec<&Template> = match self {
            Self::Text(template) => vec![template],
            Self::Json(fields) => fields.iter().map(|(_, template)| template).collect(),
        };
        for part in templates.into_iter().flat_map(|template| &template.0) {
            match part {
                Part::Operator(Operator::Request(fields), _) => {
                    let headers = fields.iter().filter_map(|field| match field {
                        RequestField::Header(name) => Some(name.clone()),
                        RequestField::Method | RequestField::Path | RequestField::Authority => None,
                    });
                    needed[0].extend(headers);
                }
                Part::Operator(Operator::ResponseHeader(name), _) => needed[1].push(name.clone()),
                Part::Operator(..) | Part::Text(_) => {}
            }
        }
    }

    /// Formats the log line of a request, without a trailing newline.
    pub fn render(&self, attrs: &TelemetryAttrs<'_>) -> String {
        match self {
            Self::Text(template) => template.render(attrs),
            Self::Json(fields) => {
                let fields = fields
                    .iter()
                    .map(|(key, template)| (key.clone(), template.render_json(attrs)));
                serde_json::Value::Object(fields.collect()).to_string()
            }
        }
    }
}

impl Template {
    fn parse(mut text: &str) -> Result<Self, String> {
        let mut parts = Vec::new();
        while let Some((before, rest)) = text.split_once('%') {
            if !before.is_empty() {
                parts.push(Part::Text(before.to_owned()));
            }
            let (operator, rest) = rest.split_once('%').ok_or("unmatched percent sign")?;
            parts.push(match operator {
                "" => Part::Text("%".to_owned()),
                operator => parse_operator(operator)?,
            });
            text = rest;
        }
        if !text.is_empty() {
            parts.push(Part::Text(text.to_owned()));
        }
        Ok(Self(parts))
    }

    fn render(&self, attrs: &TelemetryAttrs<'_>) -> String {
        let mut line = String::with_capacity(256);
        for part in &self.0 {
            match part {
                Part::Text(text) => line.push_str(text),
                Part::Operator(operator, max_len) => match operator.value(attrs) {
                    // Replace control characters, so that a value cannot inject log lines.
                    Some(value) => line.extend(
                        truncate(&value, *max_len)
                            .chars()
                            .map(|c| if c.is_control() { ' ' } else { c }),
                    ),
                    None => line.push('-'),
                },
            }
        }
        line
    }

    /// Formats a JSON value. A numeric operator on its own yields a JSON number.
    fn render_json(&self, attrs: &TelemetryAttrs<'_>) -> serde_json::Value {
        let [Part::Operator(operator, max_len)] = &*self.0 else {
            return self.render(attrs).into();
        };
        let Some(value) = operator.value(attrs) else {
            return serde_json::Value::Null;
        };
        match operator {
            Operator::Status
            | Operator::BytesReceived
            | Operator::BytesSent
            | Operator::Duration => value
                .parse::<u64>()
                .map_or_else(|_| value.clone().into(), Into::into),
            _ => truncate(&value, *max_len).into(),
        }
    }
}

fn truncate(text: &str, max_len: Option<usize>) -> &str {
    let end = max_len.and_then(|max_len| text.char_indices().nth(max_len));
    end.map_or(text, |(end, _)| &text[..end])
}

fn parse_operator(operator: &str) -> Result<Part, String> {
    let unknown = || format!("unknown operator %{operator}%");
    let name = operator.split(['(', ':']).next().unwrap_or_default();
    let rest = &operator[name.len()..];
    let (argument, length) = match rest.strip_prefix('(') {
        Some(rest) => {
            let (argument, length) = rest.rsplit_once(')').ok_or_else(unknown)?;
            (Some(argument), length)
        }
        None => (None, rest),
    };
    let max_len = match length.strip_prefix(':') {
        Some(max_len) => Some(max_len.parse().map_err(|_| unknown())?),
        None if length.is_empty() => None,
        None => return Err(unknown()),
    };
    let header = |name: &str| name.parse::<HeaderName>().map_err(|_| unknown());
    let parsed = match (name, argument) {
        ("START_TIME", _) => Operator::StartTime,
        ("REQ", Some(names)) => {
            let names = names.split('?').map(|name| {
                Ok(match name.to_ascii_uppercase().as_str() {
                    ":METHOD" => RequestField::Method,
                    ":PATH" => RequestField::Path,
                    ":AUTHORITY" => RequestField::Authority,
                    _ => RequestField::Header(header(name)?),
                })
            });
            Operator::Request(names.collect::<Result<_, String>>()?)
        }
        ("RESP", Some(name)) => Operator::ResponseHeader(header(name)?),
        (_, Some(_)) => return Err(unknown()),
        ("PROTOCOL", None) => Operator::Protocol,
        ("RESPONSE_CODE", None) => Operator::Status,
        ("RESPONSE_FLAGS", None) => Operator::Flags,
        ("RESPONSE_CODE_DETAILS", None) => Operator::Details,
        ("UPSTREAM_TRANSPORT_FAILURE_REASON", None) => Operator::TransportFailure,
        ("BYTES_RECEIVED", None) => Operator::BytesReceived,
        ("BYTES_SENT", None) => Operator::BytesSent,
        ("DURATION", None) => Operator::Duration,
        ("UPSTREAM_HOST", None) => Operator::UpstreamHost,
        ("UPSTREAM_CLUSTER" | "UPSTREAM_CLUSTER_RAW", None) => Operator::UpstreamCluster,
        ("DOWNSTREAM_REMOTE_ADDRESS", None) => Operator::Source,
        ("DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT", None) => Operator::SourceWithoutPort,
        ("DOWNSTREAM_PEER_URI_SAN", None) => Operator::SourceIdentity,
        ("ROUTE_NAME", None) => Operator::Route,
        ("GRPC_STATUS" | "GRPC_STATUS_NUMBER", None) => Operator::GrpcStatus,
        (
            "CONNECTION_TERMINATION_DETAILS"
            | "UPSTREAM_LOCAL_ADDRESS"
            | "DOWNSTREAM_LOCAL_ADDRESS"
            | "REQUESTED_SERVER_NAME",
            None,
        ) => Operator::Unset,
        _ => return Err(unknown()),
    };
    Ok(Part::Operator(parsed, max_len))
}

impl Operator {
    fn value(&self, attrs: &TelemetryAttrs<'_>) -> Option<String> {
        let text = |text: &str| Some(text.to_owned());
        match self {
            Self::StartTime => Some(start_time(attrs)),
            Self::Request(fields) => fields
                .iter()
                .find_map(|field| field.value(attrs))
                .map(str::to_owned),
            Self::ResponseHeader(header) => text(header_value(attrs.response_headers, header)?),
            Self::Protocol => text(version_name(attrs.version?)),
            Self::Status => Some(attrs.status.unwrap_or_default().to_string()),
            Self::Flags => text(attrs.flags),
            Self::Details => Some(attrs.details().into_owned()),
            Self::TransportFailure => text(attrs.error.filter(|_| attrs.flags == "UF")?),
            Self::BytesReceived => Some(attrs.bytes_received.to_string()),
            Self::BytesSent => Some(attrs.bytes_sent.to_string()),
            Self::Duration => Some(attrs.duration.as_millis().to_string()),
            Self::UpstreamHost => Some(attrs.endpoint?.to_string()),
            Self::UpstreamCluster => text(attrs.service?),
            Self::Source => Some(attrs.source.to_string()),
            Self::SourceWithoutPort => Some(attrs.source.ip().to_string()),
            Self::SourceIdentity => text(attrs.identity),
            Self::Route => text(attrs.route?),
            Self::GrpcStatus => Some(attrs.grpc_status?.to_string()),
            Self::Unset => None,
        }
    }
}

impl RequestField {
    fn value<'t>(&self, attrs: &TelemetryAttrs<'t>) -> Option<&'t str> {
        match self {
            Self::Method => attrs.method,
            Self::Path => attrs.path,
            Self::Authority => attrs.authority,
            // The waypoint generates the id if the client sent none.
            Self::Header(header) if header == "x-request-id" => attrs.request_id,
            Self::Header(header) => header_value(attrs.request_headers, header),
        }
    }
}

/// Envoy's name for an HTTP version.
pub fn version_name(version: http::Version) -> &'static str {
    match version {
        http::Version::HTTP_10 => "HTTP/1.0",
        http::Version::HTTP_2 => "HTTP/2",
        _ => "HTTP/1.1",
    }
}

/// RFC 3339 in UTC, with milliseconds.
fn start_time(attrs: &TelemetryAttrs<'_>) -> String {
    const FORMAT: &[BorrowedFormatItem<'_>] =
        format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z");
    let started = time::OffsetDateTime::from(attrs.started);
    started.format(FORMAT).unwrap_or_default()
}
