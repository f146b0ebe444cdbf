// SPDX-License-Identifier: Apache-2.0
//! Evaluates CEL expressions, parsed by the control plane, for access log filters and metric tags.
//!
//! As in CEL, an error (a missing header, a string compared with a number) propagates, unless another operand of an AND
//! or OR decides the result. A filter that evaluates to an error does not match.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use http::HeaderName;
use proto::waypoint::expression::Kind;
use proto::waypoint::{self as wire, Known, Operation};

use crate::pattern::Pattern;

/// Maximum nesting depth of calls.
const MAX_DEPTH: usize = 64;

pub type CapturedHeaders = Vec<(HeaderName, Box<str>)>;

/// The attributes of a completed request or TCP connection that telemetry can use.
#[derive(Debug)]
pub struct TelemetryAttrs<'e> {
    pub started: SystemTime,
    pub duration: Duration,
    pub scheme: &'static str,
    pub method: Option<&'e str>,
    /// As received, including the query.
    pub path: Option<&'e str>,
    pub authority: Option<&'e str>,
    pub version: Option<http::Version>,
    pub request_headers: &'e [(HeaderName, Box<str>)],
    pub response_headers: &'e [(HeaderName, Box<str>)],
    pub request_id: Option<&'e str>,
    pub user_agent: Option<&'e str>,
    pub bytes_received: u64,
    pub bytes_sent: u64,
    /// 0 if there was no response.
    pub status: Option<u16>,
    pub grpc_status: Option<u8>,
    pub flags: &'static str,
    /// The reason for a local reply or an incomplete response.
    pub error: Option<&'e str>,
    pub source: SocketAddr,
    pub identity: &'e str,
    /// The authority of the client's CONNECT request: a host or address, and a port.
    pub connect_authority: &'e str,
    pub endpoint: Option<SocketAddr>,
    pub service: Option<&'e str>,
    pub route: Option<&'e str>,
}

impl TelemetryAttrs<'_> {
    /// The response code details, in Envoy's terms where they apply.
    pub(crate) fn details(&self) -> Cow<'static, str> {
        match self.error {
            None => "via_upstream".into(),
            Some(error) => error.replace(' ', "_").into(),
        }
    }

    fn port(&self) -> Option<u16> {
        self.connect_authority.rsplit_once(':')?.1.parse().ok()
    }
}

/// Returns the value of a captured header.
pub fn header_value<'e>(
    headers: &'e [(HeaderName, Box<str>)],
    header: &HeaderName,
) -> Option<&'e str> {
    let found = headers.iter().find(|(name, _)| name == header);
    found.map(|(_, value)| &**value)
}

/// A compiled CEL expression.
#[derive(Debug)]
pub enum Expression {
    Operand(Known, Option<HeaderName>),
    Text(Box<str>),
    Number(f64),
    Bool(bool),
    Matches(Box<Self>, Pattern),
    Call(Operation, Box<[Self]>),
}

#[derive(Debug, PartialEq)]
enum Value<'e> {
    Text(Cow<'e, str>),
    Number(f64),
    Bool(bool),
}

impl Expression {
    /// # Errors
    /// Describes the invalid or unsupported part.
    pub(super) fn compile(wire: &wire::Expression) -> Result<Self, String> {
        Self::compile_nested(wire, 0)
    }

    fn compile_nested(wire: &wire::Expression, depth: usize) -> Result<Self, String> {
        if depth > MAX_DEPTH {
            return Err(format!("expression is nested deeper than {MAX_DEPTH}"));
        }
        Ok(match &wire.kind {
            None => return Err("an expression of an unknown kind".into()),
            Some(Kind::Text(text)) => Self::Text(text.as_str().into()),
            Some(Kind::Number(number)) => Self::Number(*number),
            Some(Kind::Truth(flag)) => Self::Bool(*flag),
            Some(Kind::Operand(operand)) => {
                let attribute = Known::try_from(operand.known).ok();
                let attribute = attribute.filter(|attribute| *attribute != Known::Nothing);
                let attribute =
                    attribute.ok_or_else(|| format!("unknown attribute {}", operand.known))?;
                let is_header = matches!(
                    attribute,
                    Known::AnyRequestHeader | Known::AnyResponseHeader
                );
                let header = is_header.then(|| {
                    let name = operand.key.parse::<HeaderName>();
                    name.map_err(|_| format!("{:?} is not a valid header name", operand.key))
                });
                Self::Operand(attribute, header.transpose()?)
            }
            Some(Kind::Call(call)) => {
                let arguments = call
                    .arguments
                    .iter()
                    .map(|argument| Self::compile_nested(argument, depth + 1));
                let arguments = arguments.collect::<Result<Vec<_>, _>>()?;
                Self::compile_call(call.operation, arguments)?
            }
        })
    }

    fn compile_call(operation: i32, mut arguments: Vec<Self>) -> Result<Self, String> {
        let op = Operation::try_from(operation).ok();
        let op = op.filter(|op| *op != Operation::NoneOfThese);
        let op = op.ok_or_else(|| format!("unknown operation {operation}"))?;
        let arity_ok = match op {
            Operation::Not | Operation::Has | Operation::ToText => arguments.len() == 1,
            Operation::And | Operation::Or | Operation::OneOf => !arguments.is_empty(),
            _ => arguments.len() == 2,
        };
        if !arity_ok {
            let (count, name) = (arguments.len(), op.as_str_name());
            return Err(format!("{name} does not take {count} arguments"));
        }
        if op != Operation::Matches {
            return Ok(Self::Call(op, arguments.into()));
        }
        let pattern = match arguments.pop() {
            // CEL's `matches` searches anywhere in the string, but a `Pattern` must match all of it.
            Some(Self::Text(text)) => Pattern::new(&format!("(?s:.*)(?:{text})(?s:.*)")),
            _ => return Err("MATCHES requires a string literal as its pattern".into()),
        };
        let pattern = pattern.map_err(|error| error.to_string())?;
        let subject = arguments.pop().ok_or("MATCHES has no subject")?;
        Ok(Self::Matches(Box::new(subject), pattern))
    }

    /// Adds the request and response headers that the expression reads to `needed`.
    pub(super) fn collect_headers(&self, needed: &mut [Vec<HeaderName>; 2]) {
        match self {
            Self::Operand(attribute, header) => {
                let index = usize::from(*attribute == Known::AnyResponseHeader);
                needed[index].extend(header.clone());
            }
            Self::Matches(subject, _) => subject.collect_headers(needed),
            Self::Call(_, arguments) => arguments
                .iter()
                .for_each(|argument| argument.collect_headers(needed)),
            Self::Text(_) | Self::Number(_) | Self::Bool(_) => {}
        }
    }

    /// Whether the expression evaluates to true.
    pub(crate) fn is_true(&self, attrs: &TelemetryAttrs<'_>) -> bool {
        self.eval(attrs) == Some(Value::Bool(true))
    }

    /// Evaluates the expression and converts the result to a string.
    pub(super) fn eval_string<'e>(&'e self, attrs: &TelemetryAttrs<'e>) -> Option<Cow<'e, str>> {
        Some(match self.eval(attrs)? {
            Value::Text(text) => text,
            Value::Number(number) => number.to_string().into(),
            Value::Bool(flag) => flag.to_string().into(),
        })
    }

    fn eval_bool(&self, attrs: &TelemetryAttrs<'_>) -> Option<bool> {
        match self.eval(attrs)? {
            Value::Bool(flag) => Some(flag),
            Value::Text(_) | Value::Number(_) => None,
        }
    }

    fn eval<'e>(&'e self, attrs: &TelemetryAttrs<'e>) -> Option<Value<'e>> {
        match self {
            Self::Operand(attribute, header) => eval_attribute(*attribute, header.as_ref(), attrs),
            Self::Text(text) => Some(Value::Text((&**text).into())),
            Self::Number(number) => Some(Value::Number(*number)),
            Self::Bool(flag) => Some(Value::Bool(*flag)),
            Self::Matches(subject, pattern) => match subject.eval(attrs)? {
                Value::Text(text) => Some(Value::Bool(pattern.matches(text.as_bytes()))),
                Value::Number(_) | Value::Bool(_) => None,
            },
            Self::Call(Operation::ToText, arguments) => {
                arguments.first()?.eval_string(attrs).map(Value::Text)
            }
            Self::Call(operation, arguments) => {
                eval_call(*operation, arguments, attrs).map(Value::Bool)
            }
        }
    }
}

fn eval_call(
    operation: Operation,
    arguments: &[Expression],
    attrs: &TelemetryAttrs<'_>,
) -> Option<bool> {
    let short_circuit = |decisive: bool| {
        let mut all_valid = true;
        for argument in arguments {
            match argument.eval_bool(attrs) {
                Some(flag) if flag == decisive => return Some(decisive),
                Some(_) => {}
                None => all_valid = false,
            }
        }
        all_valid.then_some(!decisive)
    };
    let (first, rest) = arguments.split_first()?;
    match operation {
        Operation::And => return short_circuit(false),
        Operation::Or => return short_circuit(true),
        Operation::Not => return first.eval_bool(attrs).map(|flag| !flag),
        Operation::Has => return Some(first.eval(attrs).is_some()),
        _ => {}
    }
    let first = first.eval(attrs)?;
    if operation == Operation::OneOf {
        let values = rest.iter().map(|argument| argument.eval(attrs));
        return Some(values.flatten().any(|value| value == first));
    }
    let second = rest.first()?.eval(attrs)?;
    match (&first, &second) {
        (Value::Text(a), Value::Text(b)) => match operation {
            Operation::StartsWith => Some(a.starts_with(&**b)),
            Operation::EndsWith => Some(a.ends_with(&**b)),
            Operation::Contains => Some(a.contains(&**b)),
            _ => compare(operation, a.partial_cmp(b)?),
        },
        (Value::Number(a), Value::Number(b)) => compare(operation, a.partial_cmp(b)?),
        (Value::Bool(a), Value::Bool(b)) => compare(operation, a.partial_cmp(b)?),
        _ => None,
    }
}

fn compare(operation: Operation, order: std::cmp::Ordering) -> Option<bool> {
    Some(match operation {
        Operation::Equal => order.is_eq(),
        Operation::Unequal => order.is_ne(),
        Operation::Less => order.is_lt(),
        Operation::AtMost => order.is_le(),
        Operation::Greater => order.is_gt(),
        Operation::AtLeast => order.is_ge(),
        _ => return None,
    })
}

fn eval_attribute<'e>(
    attribute: Known,
    header: Option<&HeaderName>,
    attrs: &TelemetryAttrs<'e>,
) -> Option<Value<'e>> {
    let text = |text: &'e str| Some(Value::Text(text.into()));
    // f64 is exact for any realistic body size.
    let count = |number: u64| Some(Value::Number(number as f64));
    let query = || {
        attrs
            .path
            .map(|path| path.split_once('?').unwrap_or((path, "")))
    };
    match attribute {
        Known::Nothing => None,
        Known::RequestPath => text(attrs.path?),
        Known::RequestUrlPath => text(query()?.0),
        Known::RequestQuery => text(query()?.1),
        Known::RequestAuthority => text(attrs.authority?),
        // The waypoint receives plaintext HTTP inside the tunnel.
        Known::RequestScheme => attrs.method.and(Some(Value::Text(attrs.scheme.into()))),
        Known::RequestMethod => text(attrs.method?),
        Known::RequestVersion => text(super::format::version_name(attrs.version?)),
        Known::RequestId => text(attrs.request_id?),
        Known::RequestUserAgent => text(attrs.user_agent?),
        Known::RequestSize => count(attrs.bytes_received),
        Known::ResponseCode => count(attrs.status?.into()),
        Known::ResponseGrpcStatus => count(attrs.grpc_status?.into()),
        Known::ResponseSize => count(attrs.bytes_sent),
        Known::ResponseCodeDetails => Some(Value::Text(attrs.details())),
        // Every HBONE client is authenticated with mTLS.
        Known::ConnectionMtls => Some(Value::Bool(true)),
        Known::SourceAddress => Some(Value::Text(attrs.source.to_string().into())),
        Known::SourcePort => count(attrs.source.port().into()),
        Known::SourceIdentity => text(attrs.identity),
        Known::AskedPort => count(attrs.port()?.into()),
        Known::UpstreamAddress => Some(Value::Text(attrs.endpoint?.to_string().into())),
        Known::AnyRequestHeader => text(header_value(attrs.request_headers, header?)?),
        Known::AnyResponseHeader => text(header_value(attrs.response_headers, header?)?),
    }
}
