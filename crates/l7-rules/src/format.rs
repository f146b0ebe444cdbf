// SPDX-License-Identifier: Apache-2.0
//! Fills in Envoy's `%VARIABLE%` format strings, for access logs, route headers and authorizer headers. No I/O.
//!
//! [`::attributes::format`] has the syntax. In a log, a variable without a value prints as `-`, or as null if it is a
//! whole JSON value. In a header, it is empty.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::SystemTime;

use ::attributes::Attribute;
use ::attributes::format::{
    self, AddressPart, CertificatePart, Outcome, Piece, Socket, TimePart, Use,
};
use http::{HeaderName, HeaderValue};

use crate::attributes::{Expression, Stream, Value};
use crate::pattern;

/// A format can repeat a client's header many times. A header whose value exceeds this length is omitted.
const MAX_HEADER_BYTES: usize = 16 << 10;

/// Envoy's names, by number.
const GRPC_STATUSES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// A compiled format string.
#[derive(Debug)]
pub struct Format(Box<[Part]>);

/// A request whose attributes the formats of headers read.
pub trait Variables: std::fmt::Debug + Sync {
    /// `None` if the header is omitted.
    fn header_value(&self, format: &Format) -> Option<HeaderValue>;
}

#[derive(Debug)]
enum Part {
    Text(String),
    Variable {
        source: Source,
        max_len: Option<usize>,
    },
}

#[derive(Debug)]
enum Source {
    /// The first of these that is not empty. An unsupported variable has none.
    Expressions(Vec<Expression>),
    /// The same, up to the first `?`.
    WithoutQuery(Vec<Expression>),
    StartTime(Vec<TimePart>),
    Address(Socket, AddressPart),
    PeerCertificate(CertificatePart),
    Outcome(Outcome),
}

impl Format {
    /// An unsupported variable has no value. The control plane reports it.
    pub(crate) fn compile(text: &str, usage: Use) -> Self {
        let pieces = format::parse(text, usage, pattern::check_syntax).into_iter();
        let parts = pieces.map(|piece| match piece {
            Piece::Text(text) => Part::Text(text),
            Piece::Variable { value, max_len, .. } => Part::Variable {
                source: Source::compile(value),
                max_len,
            },
            Piece::Unsupported(_) => Part::Variable {
                source: Source::Expressions(Vec::new()),
                max_len: None,
            },
        });
        Self(parts.collect())
    }

    fn expressions(&self) -> impl Iterator<Item = &Expression> {
        self.0.iter().flat_map(|part| match part {
            Part::Variable {
                source: Source::Expressions(choices) | Source::WithoutQuery(choices),
                ..
            } => choices.as_slice(),
            _ => &[],
        })
    }

    /// Adds the request and response headers that the format reads to `needed`.
    pub(crate) fn collect_headers(&self, needed: &mut [Vec<HeaderName>; 2]) {
        for expression in self.expressions() {
            expression.collect_headers(needed);
        }
    }

    /// Whether a header's format reads the claims of a JWT.
    pub(crate) fn reads_claims(&self) -> bool {
        self.expressions()
            .any(|expression| matches!(expression, Expression::Operand(Attribute::Metadata, _)))
    }

    /// `None` if the value is empty, too long or not valid in a header.
    pub(crate) fn header_value(&self, attrs: &Stream<'_>) -> Option<HeaderValue> {
        let mut value = Vec::new();
        for part in &self.0 {
            value.extend(part.value(attrs).unwrap_or_default());
            if value.len() > MAX_HEADER_BYTES {
                return None;
            }
        }
        let value = HeaderValue::from_bytes(value.trim_ascii()).ok()?;
        (!value.is_empty()).then_some(value)
    }

    pub(crate) fn log_text(&self, attrs: &Stream<'_>) -> String {
        let mut line = String::with_capacity(256);
        for part in &self.0 {
            if let Part::Text(text) = part {
                line.push_str(text);
                continue;
            }

            // Control characters are replaced, so that a value cannot inject log lines.
            let value = part.value(attrs);
            let text = String::from_utf8_lossy(value.as_deref().unwrap_or(b"-"));
            line.extend(text.chars().map(|c| if c.is_control() { ' ' } else { c }));
        }
        line
    }

    /// A numeric variable on its own yields a JSON number.
    pub(crate) fn log_json(&self, attrs: &Stream<'_>) -> serde_json::Value {
        let [part @ Part::Variable { source, .. }] = &*self.0 else {
            return self.log_text(attrs).into();
        };
        let Some(value) = part.value(attrs) else {
            return serde_json::Value::Null;
        };

        let text = String::from_utf8_lossy(&value);
        let is_numeric = matches!(
            source,
            Source::Outcome(
                Outcome::Status | Outcome::BytesReceived | Outcome::BytesSent | Outcome::Duration
            )
        );
        match text.parse::<u64>() {
            Ok(number) if is_numeric => number.into(),
            _ => text.into(),
        }
    }
}

impl Part {
    /// `None` in place of an empty value.
    fn value(&self, attrs: &Stream<'_>) -> Option<Vec<u8>> {
        match self {
            Self::Text(text) => Some(text.as_bytes().to_vec()),
            Self::Variable { source, max_len } => {
                let mut value = source.value(attrs).filter(|value| !value.is_empty())?;
                value.truncate(max_len.unwrap_or(usize::MAX));
                Some(value)
            }
        }
    }
}

impl Source {
    fn compile(value: format::Value) -> Self {
        let operand = |path: &Vec<String>| {
            Expression::operand(&Vec::from_iter(path.iter().map(String::as_str)))
        };
        match value {
            format::Value::Attributes(paths) => {
                Self::Expressions(paths.iter().flat_map(operand).collect())
            }
            format::Value::WithoutQuery(paths) => {
                Self::WithoutQuery(paths.iter().flat_map(operand).collect())
            }
            format::Value::Expression(wire) => {
                Self::Expressions(Vec::from_iter(Expression::compile(&wire)))
            }
            format::Value::StartTime(parts) => Self::StartTime(parts),
            format::Value::Address(socket, part) => Self::Address(socket, part),
            format::Value::PeerCertificate(part) => Self::PeerCertificate(part),
            format::Value::Outcome(outcome) => Self::Outcome(outcome),
        }
    }

    fn value(&self, attrs: &Stream<'_>) -> Option<Vec<u8>> {
        let text = match self {
            Self::Expressions(choices) => return first_value(choices, attrs),
            Self::WithoutQuery(choices) => {
                let value = first_value(choices, attrs)?;
                return value.split(|byte| *byte == b'?').next().map(Vec::from);
            }
            Self::StartTime(parts) => format_time(parts, attrs.started),
            Self::Address(socket, part) => {
                let address = address(*socket, attrs)?;
                let ip = address.ip().to_canonical();
                match part {
                    AddressPart::Whole => SocketAddr::new(ip, address.port()).to_string(),
                    AddressPart::Ip => ip.to_string(),
                    AddressPart::Port => address.port().to_string(),
                }
            }
            Self::PeerCertificate(part) => match &attrs.connection.tls {
                Some(session) => session.peer.as_ref()?.get(*part)?,
                // A tunnel shows only its identity.
                None if *part == CertificatePart::Uris => {
                    attrs.connection.peer.identity.as_ref()?.to_string()
                }
                None => return None,
            },
            Self::Outcome(outcome) => outcome_text(*outcome, attrs)?,
        };
        Some(text.into_bytes())
    }
}

fn first_value(choices: &[Expression], attrs: &Stream<'_>) -> Option<Vec<u8>> {
    let values = choices.iter().filter_map(|choice| choice.eval(attrs));
    let mut values = values.map(|value| match value {
        Value::Text(bytes) => bytes,
        other => other.to_text().into_bytes(),
    });
    values.find(|value| !value.is_empty())
}

fn address(socket: Socket, attrs: &Stream<'_>) -> Option<SocketAddr> {
    let connection = attrs.connection;
    Some(match socket {
        // As in Envoy, an address from `X-Forwarded-For` has the port 0.
        Socket::Remote => attrs
            .forwarded_client
            .map_or(connection.source, |ip| SocketAddr::new(ip, 0)),
        Socket::DirectRemote => connection.source,
        Socket::Local => connection.destination,
        Socket::Upstream => attrs.progress.upstream.as_ref()?.address,
    })
}

fn outcome_text(outcome: Outcome, attrs: &Stream<'_>) -> Option<String> {
    Some(match outcome {
        Outcome::Status => attrs.status.unwrap_or_default().to_string(),
        Outcome::GrpcStatus => (*GRPC_STATUSES.get(usize::from(attrs.grpc_status?))?).to_owned(),
        Outcome::Flags => attrs.flags.to_owned(),
        Outcome::BytesReceived => attrs.bytes_received.to_string(),
        Outcome::BytesSent => attrs.bytes_sent.to_string(),
        Outcome::Duration => attrs.duration?.as_millis().to_string(),
        Outcome::UpstreamCluster => attrs.service?.to_owned(),
        Outcome::Route => attrs.rule?.to_owned(),
    })
}

fn format_time(parts: &[TimePart], time: SystemTime) -> String {
    let time = time::OffsetDateTime::from(time);
    let mut text = String::with_capacity(32);
    for part in parts {
        // Writing to a string cannot fail.
        let _ = match *part {
            TimePart::Literal(character) => text.write_char(character),
            TimePart::Year => write!(text, "{}", time.year()),
            TimePart::Month => write!(text, "{:02}", u8::from(time.month())),
            TimePart::MonthName => write!(text, "{:.3}", time.month().to_string()),
            TimePart::Day => write!(text, "{:02}", time.day()),
            TimePart::WeekdayName => write!(text, "{:.3}", time.weekday().to_string()),
            TimePart::Hour => write!(text, "{:02}", time.hour()),
            TimePart::Minute => write!(text, "{:02}", time.minute()),
            TimePart::Second => write!(text, "{:02}", time.second()),
            TimePart::UnixSeconds => write!(text, "{}", time.unix_timestamp()),
            TimePart::Fraction(digits) => {
                let fraction = time.nanosecond() / 10_u32.pow(9 - u32::from(digits));
                write!(text, "{fraction:0width$}", width = usize::from(digits))
            }
        };
    }
    text
}
