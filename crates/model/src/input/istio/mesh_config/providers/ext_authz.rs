// SPDX-License-Identifier: Apache-2.0
//! Parses the ext_authz providers `envoyExtAuthzGrpc` and `envoyExtAuthzHttp`. An unknown field might be a restriction,
//! so it makes the provider unusable.

use attributes::format::{self, Piece, Use};
use http::{HeaderName, HeaderValue};
use proto::waypoint as wire;
use serde_json::{Map, Value};
use wire::authorizer::Protocol;
use wire::pattern::Kind;

use super::{parse_backend, reject_unknown, take_bool, take_string, take_timeout};
use crate::input::route;
use crate::input::route::values::check_regex;
use crate::object::Problem;

/// Upper limit on the request body that is buffered for an ext_authz check.
const MAX_BODY_BYTES: u32 = 1 << 20;

pub(super) fn grpc(name: &str, mut raw: Map<String, Value>) -> Result<wire::Authorizer, String> {
    let authorizer = common(name, &mut raw)?;
    reject_unknown(&raw)?;
    Ok(wire::Authorizer {
        protocol: Some(Protocol::Grpc(())),
        ..authorizer
    })
}

pub(super) fn http(
    name: &str,
    mut raw: Map<String, Value>,
    ignored: &mut Vec<Problem>,
) -> Result<wire::Authorizer, String> {
    let authorizer = common(name, &mut raw)?;
    let path_prefix = take_string(&mut raw, "pathPrefix")?.unwrap_or_default();
    if !path_prefix.is_empty()
        && (!path_prefix.starts_with('/') || path_prefix.contains(['?', '#']))
    {
        return Err(format!(
            "pathPrefix: {path_prefix:?} is not a valid path prefix"
        ));
    }
    let mut request_headers = patterns(&mut raw, "includeRequestHeadersInCheck")?;
    // The deprecated name of the same field.
    request_headers.extend(patterns(&mut raw, "includeHeadersInCheck")?);
    let http = wire::HttpAuthorizer {
        gateway_api: false,
        path_prefix,
        request_headers,
        added_headers: added_headers(&mut raw, ignored)?,
        upstream_on_allow: patterns(&mut raw, "headersToUpstreamOnAllow")?,
        downstream_on_deny: patterns(&mut raw, "headersToDownstreamOnDeny")?,
        downstream_on_allow: patterns(&mut raw, "headersToDownstreamOnAllow")?,
    };
    reject_unknown(&raw)?;
    Ok(wire::Authorizer {
        protocol: Some(Protocol::Http(http)),
        ..authorizer
    })
}

/// Parses the fields common to the gRPC and HTTP kinds.
fn common(name: &str, raw: &mut Map<String, Value>) -> Result<wire::Authorizer, String> {
    let service = raw.remove("service");
    let target = parse_backend(service.as_ref(), raw.remove("port").as_ref())?;
    let timeout = take_timeout(raw)?;
    // Has no effect: the route is selected only after authorization.
    take_bool(raw, "clearRouteCache")?;
    Ok(wire::Authorizer {
        grpc_request_headers: Vec::new(),
        name: name.to_owned(),
        invalid: String::new(),
        namespace: target.namespace,
        hostname: target.hostname,
        port: target.port.into(),
        timeout: timeout.map(route::values::proto_duration),
        fail_open: take_bool(raw, "failOpen")?,
        status_on_error: status(raw)?,
        body: body(raw)?,
        protocol: None,
    })
}

fn status(raw: &mut Map<String, Value>) -> Result<u32, String> {
    let number = match raw.remove("statusOnError") {
        None => return Ok(0),
        Some(Value::String(text)) if text.is_empty() => return Ok(0),
        Some(Value::String(text)) => text.parse().ok(),
        Some(Value::Number(number)) => number.as_u64(),
        Some(_) => None,
    };
    let status = number.filter(|status| (200..=599).contains(status));
    let status = status.and_then(|status| u32::try_from(status).ok());
    status.ok_or_else(|| "statusOnError: is not an HTTP status from 200 to 599".to_owned())
}

fn body(raw: &mut Map<String, Value>) -> Result<Option<wire::AuthorizerBody>, String> {
    const FIELD: &str = "includeRequestBodyInCheck";
    let mut fields = match raw.remove(FIELD) {
        None => return Ok(None),
        Some(Value::Object(fields)) => fields,
        Some(_) => return Err(format!("{FIELD} is not an object")),
    };
    let with_prefix = |reason: String| format!("{FIELD}.{reason}");
    let max_bytes = fields.remove("maxRequestBytes");
    let max_bytes = max_bytes
        .as_ref()
        .and_then(Value::as_u64)
        .unwrap_or_default();
    let max_bytes = u32::try_from(max_bytes)
        .ok()
        .filter(|max_bytes| (1..=MAX_BODY_BYTES).contains(max_bytes));
    let body = wire::AuthorizerBody {
        max_bytes: max_bytes.ok_or_else(|| {
            with_prefix(format!(
                "maxRequestBytes: has to be from 1 to {MAX_BODY_BYTES}"
            ))
        })?,
        allow_partial: take_bool(&mut fields, "allowPartialMessage").map_err(with_prefix)?,
        as_bytes: take_bool(&mut fields, "packAsBytes").map_err(with_prefix)?,
    };
    reject_unknown(&fields).map_err(with_prefix)?;
    Ok(Some(body))
}

fn added_headers(
    raw: &mut Map<String, Value>,
    ignored: &mut Vec<Problem>,
) -> Result<Vec<wire::AddedHeader>, String> {
    const FIELD: &str = "includeAdditionalHeadersInCheck";
    let fields = match raw.remove(FIELD) {
        None => return Ok(Vec::new()),
        Some(Value::Object(fields)) => fields,
        Some(_) => return Err(format!("{FIELD} is not an object")),
    };
    let header = |(name, value): (String, Value)| {
        let value = value.as_str().unwrap_or_default();
        let (Ok(header), Ok(_)) = (
            name.parse::<HeaderName>(),
            HeaderValue::from_bytes(value.as_bytes()),
        ) else {
            return Err(format!("{FIELD}[{name:?}] is not a valid header"));
        };

        let mut added = wire::AddedHeader {
            name: header.to_string(),
            ..wire::AddedHeader::default()
        };
        let pieces = format::parse(value, Use::Header, check_regex);
        match (&*pieces, format::unsupported(&pieces).next()) {
            (_, Some(variable)) => ignored.push(Problem::new(
                format!("{FIELD}[{name}]"),
                format!("is not sent: {variable}"),
            )),
            ([Piece::Text(text)], None) => added.value.clone_from(text),
            (_, None) => value.clone_into(&mut added.format),
        }
        Ok(added)
    };
    fields.into_iter().map(header).collect()
}

/// Parses case-insensitive header name patterns: exact, prefix or suffix.
fn patterns(raw: &mut Map<String, Value>, field: &str) -> Result<Vec<wire::Pattern>, String> {
    let texts = match raw.remove(field) {
        None => return Ok(Vec::new()),
        Some(Value::Array(texts)) => texts,
        Some(_) => return Err(format!("{field} is not a list")),
    };
    let pattern = |(position, text): (usize, Value)| {
        let text = text.as_str().unwrap_or_default().to_ascii_lowercase();
        let (kind, rest) = match (text.strip_prefix('*'), text.strip_suffix('*')) {
            (Some(rest), _) => (Kind::Suffix(rest.to_owned()), rest),
            (None, Some(rest)) => (Kind::Prefix(rest.to_owned()), rest),
            (None, None) => (Kind::Exact(text.clone()), &*text),
        };
        match rest.parse::<HeaderName>() {
            Ok(_) if !rest.contains('*') => Ok(wire::Pattern { kind: Some(kind) }),
            _ => Err(format!(
                "{field}[{position}]: {text:?} is not a valid header name pattern"
            )),
        }
    };
    texts.into_iter().enumerate().map(pattern).collect()
}
