// SPDX-License-Identifier: Apache-2.0
//! Envoy access log formats: text with `%OPERATOR%` command operators, or a JSON object of such texts.
//!
//! An operator without a value prints as `-`, or as null if it is the whole JSON value. An unknown operator invalidates
//! the format, because a silently missing field would be noticed late.

use std::collections::BTreeMap;

use http::HeaderName;
use time::format_description::BorrowedFormatItem;
use time::macros::format_description;

use crate::attributes::{Expression, Stream};

/// The operators that stand for an attribute.
const ATTRIBUTES: [(&str, &str); 28] = [
    ("PROTOCOL", "request.protocol"),
    ("RESPONSE_CODE_DETAILS", "response.code_details"),
    ("GRPC_STATUS", "response.grpc_status"),
    ("GRPC_STATUS_NUMBER", "response.grpc_status"),
    ("CONNECTION_ID", "connection.id"),
    (
        "CONNECTION_TERMINATION_DETAILS",
        "connection.termination_details",
    ),
    ("REQUESTED_SERVER_NAME", "connection.requested_server_name"),
    ("FILTER_CHAIN_NAME", "xds.filter_chain_name"),
    ("DOWNSTREAM_REMOTE_ADDRESS", "source.address"),
    ("DOWNSTREAM_REMOTE_PORT", "source.port"),
    ("DOWNSTREAM_LOCAL_ADDRESS", "destination.address"),
    ("DOWNSTREAM_LOCAL_PORT", "destination.port"),
    ("DOWNSTREAM_TLS_VERSION", "connection.tls_version"),
    (
        "DOWNSTREAM_PEER_URI_SAN",
        "connection.uri_san_peer_certificate",
    ),
    (
        "DOWNSTREAM_PEER_DNS_SAN",
        "connection.dns_san_peer_certificate",
    ),
    (
        "DOWNSTREAM_PEER_SUBJECT",
        "connection.subject_peer_certificate",
    ),
    (
        "DOWNSTREAM_PEER_FINGERPRINT_256",
        "connection.sha256_peer_certificate_digest",
    ),
    (
        "DOWNSTREAM_LOCAL_URI_SAN",
        "connection.uri_san_local_certificate",
    ),
    (
        "DOWNSTREAM_LOCAL_DNS_SAN",
        "connection.dns_san_local_certificate",
    ),
    (
        "DOWNSTREAM_LOCAL_SUBJECT",
        "connection.subject_local_certificate",
    ),
    ("UPSTREAM_HOST", "upstream.address"),
    ("UPSTREAM_REMOTE_ADDRESS", "upstream.address"),
    ("UPSTREAM_LOCAL_ADDRESS", "upstream.local_address"),
    (
        "UPSTREAM_REQUEST_ATTEMPT_COUNT",
        "upstream.request_attempt_count",
    ),
    (
        "UPSTREAM_TRANSPORT_FAILURE_REASON",
        "upstream.transport_failure_reason",
    ),
    ("UPSTREAM_TLS_VERSION", "upstream.tls_version"),
    ("UPSTREAM_PEER_URI_SAN", "upstream.uri_san_peer_certificate"),
    ("UPSTREAM_PEER_SUBJECT", "upstream.subject_peer_certificate"),
];

/// A parsed access log format.
#[derive(Debug)]
pub enum LogFormat {
    Text(Template),
    Json(Vec<(String, Template)>),
}

/// A format string, split into literal text and operators.
#[derive(Debug)]
pub struct Template(Vec<Part>);

#[derive(Debug)]
enum Part {
    Text(String),
    Operator(Operator, Option<usize>),
}

#[derive(Debug)]
enum Operator {
    StartTime,
    /// The first of these that is present and not empty.
    Attribute(Vec<Expression>),
    Status,
    Flags,
    BytesReceived,
    BytesSent,
    Duration,
    UpstreamCluster,
    SourceWithoutPort,
    Route,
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
            if let Part::Operator(Operator::Attribute(choices), _) = part {
                choices
                    .iter()
                    .for_each(|choice| choice.collect_headers(needed));
            }
        }
    }

    /// Formats the log line of a request, without a trailing newline.
    pub fn render(&self, attrs: &Stream<'_>) -> String {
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

    fn render(&self, attrs: &Stream<'_>) -> String {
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
    fn render_json(&self, attrs: &Stream<'_>) -> serde_json::Value {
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
    let operand =
        |path: &[&str]| Expression::operand(path).map_err(|error| format!("%{operator}%: {error}"));
    let single = |path: &[&str]| operand(path).map(|found| Operator::Attribute(vec![found]));
    let headers = |root, map, names: &str| {
        let choices = names
            .split('?')
            .map(|name| operand(&[root, map, &name.to_ascii_lowercase()]));
        choices.collect::<Result<_, _>>().map(Operator::Attribute)
    };

    let parsed = match (name, argument) {
        ("START_TIME", _) => Operator::StartTime,
        ("REQ", Some(names)) => headers("request", "headers", names)?,
        ("RESP", Some(names)) => headers("response", "headers", names)?,
        ("TRAILER", Some(names)) => headers("response", "trailers", names)?,
        ("CEL", Some(text)) => Operator::Attribute(vec![
            Expression::parse(text).map_err(|error| format!("%{operator}%: {error}"))?,
        ]),
        ("DYNAMIC_METADATA", Some(keys)) => single(&Vec::from_iter(
            ["metadata", "filter_metadata"]
                .into_iter()
                .chain(keys.split(':')),
        ))?,
        ("FILTER_STATE", Some(keys)) => match *Vec::from_iter(keys.split(':')) {
            [key] | [key, "PLAIN" | "TYPED"] => single(&["filter_state", key])?,
            [key, "FIELD", field] => single(&["filter_state", key, field])?,
            _ => return Err(unknown()),
        },
        (_, Some(_)) => return Err(unknown()),
        ("RESPONSE_CODE", None) => Operator::Status,
        ("RESPONSE_FLAGS", None) => Operator::Flags,
        ("BYTES_RECEIVED", None) => Operator::BytesReceived,
        ("BYTES_SENT", None) => Operator::BytesSent,
        ("DURATION", None) => Operator::Duration,
        ("UPSTREAM_CLUSTER" | "UPSTREAM_CLUSTER_RAW", None) => Operator::UpstreamCluster,
        ("DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT", None) => Operator::SourceWithoutPort,
        ("ROUTE_NAME", None) => Operator::Route,
        (name, None) => {
            let (_, attribute) = ATTRIBUTES
                .iter()
                .find(|(other, _)| *other == name)
                .ok_or_else(unknown)?;
            single(&Vec::from_iter(attribute.split('.')))?
        }
    };
    Ok(Part::Operator(parsed, max_len))
}

impl Operator {
    fn value(&self, attrs: &Stream<'_>) -> Option<String> {
        Some(match self {
            Self::StartTime => start_time(attrs),
            Self::Attribute(choices) => {
                let mut texts = choices
                    .iter()
                    .filter_map(|choice| Some(choice.eval(attrs)?.to_text()));
                texts.find(|text| !text.is_empty())?
            }
            Self::Status => attrs.status.unwrap_or_default().to_string(),
            Self::Flags => attrs.flags.to_owned(),
            Self::BytesReceived => attrs.bytes_received.to_string(),
            Self::BytesSent => attrs.bytes_sent.to_string(),
            Self::Duration => attrs.duration?.as_millis().to_string(),
            Self::UpstreamCluster => attrs.service?.to_owned(),
            Self::SourceWithoutPort => attrs.connection.source.ip().to_string(),
            Self::Route => attrs.rule?.to_owned(),
        })
    }
}

/// RFC 3339 in UTC, with milliseconds.
fn start_time(attrs: &Stream<'_>) -> String {
    const FORMAT: &[BorrowedFormatItem<'_>] =
        format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z");
    let started = time::OffsetDateTime::from(attrs.started);
    started.format(FORMAT).unwrap_or_default()
}
