// SPDX-License-Identifier: Apache-2.0
//! ext_authz over gRPC: `envoy.service.auth.v3.Authorization/Check`.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName};
use http::{StatusCode, response};
use prost::Message as _;
use proto::auth::check_response::HttpResponse;
use proto::auth::{self, attribute_context as context};

use super::check_result::{AppendAction, HeaderMutation};
use super::{
    CheckCall, CheckError, CheckInput, CheckPeer, CheckResult, DeniedResponse, ExtAuthzConfig,
    HeaderMutations, PARTIAL_BODY,
};
use crate::attributes::version_name;
use crate::provider;

const CHECK_PATH: &str = "/envoy.service.auth.v3.Authorization/Check";

/// `included` names the request headers of the check; empty for all.
pub(super) fn encode(
    config: &ExtAuthzConfig,
    included: &[String],
    input: &CheckInput<'_>,
) -> CheckCall {
    let message = check_request(config, included, input);
    provider::grpc_call(&config.service, CHECK_PATH, &message)
}

pub(super) fn encode_connection(
    config: &ExtAuthzConfig,
    source: CheckPeer<'_>,
    destination: CheckPeer<'_>,
) -> CheckCall {
    let attributes = Some(auth::AttributeContext {
        source: Some(peer_to_proto(source)),
        destination: Some(peer_to_proto(destination)),
        request: None,
    });
    provider::grpc_call(
        &config.service,
        CHECK_PATH,
        &auth::CheckRequest { attributes },
    )
}

fn check_request(
    config: &ExtAuthzConfig,
    included: &[String],
    input: &CheckInput<'_>,
) -> auth::CheckRequest {
    let head = input.head;
    let text = |name: &str| {
        let value = head.headers.get(name);
        value.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
    };
    let scheme = text("x-forwarded-proto").unwrap_or_else(|| "http".to_owned());
    let mut headers: BTreeMap<String, String> = [
        (":authority", input.authority),
        (":method", head.method.as_str()),
        (":path", input.path_and_query),
        (":scheme", &scheme),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()))
    .into();
    for name in head.headers.keys().filter(|name| **name != header::HOST) {
        if !included.is_empty() && !included.iter().any(|listed| listed == name.as_str()) {
            continue;
        }
        let values = head.headers.get_all(name).iter();
        let values: Vec<_> = values
            .map(|value| String::from_utf8_lossy(value.as_bytes()))
            .collect();
        headers.insert(name.to_string(), values.join(","));
    }
    let (mut body, mut raw_body) = (String::new(), Vec::new());
    if let (Some(buffered), Some(limit)) = (input.body, config.body) {
        headers.insert(PARTIAL_BODY.to_string(), (!buffered.complete).to_string());
        match limit.pack_as_bytes {
            true => raw_body = buffered.bytes.to_vec(),
            false => body = String::from_utf8_lossy(&buffered.bytes).into_owned(),
        }
    }
    let size = text("content-length").and_then(|text| text.parse().ok());
    let http = context::HttpRequest {
        id: text("x-request-id").unwrap_or_default(),
        method: head.method.to_string(),
        headers,
        path: input.path_and_query.to_owned(),
        host: input.authority.to_owned(),
        scheme,
        size: size.unwrap_or(-1),
        protocol: version_name(head.version).to_owned(),
        body,
        raw_body,
    };
    let since_epoch = input.time.duration_since(UNIX_EPOCH).unwrap_or_default();
    let attributes = auth::AttributeContext {
        source: Some(peer_to_proto(input.source)),
        destination: Some(peer_to_proto(input.destination)),
        request: Some(context::Request {
            time: Some(prost_types::Timestamp {
                seconds: i64::try_from(since_epoch.as_secs()).unwrap_or_default(),
                nanos: i32::try_from(since_epoch.subsec_nanos()).unwrap_or_default(),
            }),
            http: Some(http),
        }),
    };
    auth::CheckRequest {
        attributes: Some(attributes),
    }
}

fn peer_to_proto(peer: CheckPeer<'_>) -> context::Peer {
    let socket = auth::SocketAddress {
        address: peer.address.ip().to_string(),
        port_specifier: Some(auth::socket_address::PortSpecifier::PortValue(
            peer.address.port().into(),
        )),
    };
    context::Peer {
        address: Some(auth::Address {
            address: Some(auth::address::Address::SocketAddress(socket)),
        }),
        principal: peer.principal.to_owned(),
        ..context::Peer::default()
    }
}

pub(super) fn decode(
    head: &response::Parts,
    body: &Bytes,
    trailers: Option<&HeaderMap>,
) -> Result<CheckResult, CheckError> {
    let message = provider::grpc_reply(head, body, trailers)?;
    let response = auth::CheckResponse::decode(message);
    let response = response.map_err(|_| CheckError::Malformed("not a CheckResponse"))?;
    from_proto(response)
}

fn from_proto(response: auth::CheckResponse) -> Result<CheckResult, CheckError> {
    let is_ok = response.status.is_none_or(|status| status.code == 0);
    match (is_ok, response.http_response) {
        (true, None) => Ok(CheckResult::Allowed(HeaderMutations::default())),
        (true, Some(HttpResponse::OkResponse(ok))) => {
            if !ok.query_parameters_to_set.is_empty() || !ok.query_parameters_to_remove.is_empty() {
                return Err(CheckError::Query);
            }
            // As in Envoy, headers that a request needs cannot be removed.
            let remove = ok.headers_to_remove.iter();
            let remove = remove.filter_map(|name| name.parse::<HeaderName>().ok());
            Ok(CheckResult::Allowed(HeaderMutations {
                remove: remove
                    .filter(|name| !super::is_reserved_header(name))
                    .collect(),
                upstream: header_mutations(&ok.headers, AppendAction::Set)?,
                downstream: header_mutations(&ok.response_headers_to_add, AppendAction::Append)?,
            }))
        }
        (true, Some(HttpResponse::DeniedResponse(_))) => {
            Err(CheckError::Malformed("OK status with a denied response"))
        }
        (false, Some(HttpResponse::DeniedResponse(denied))) => {
            let code = denied.status.map_or(0, |status| status.code);
            let status = match u16::try_from(code) {
                Ok(0) => Ok(StatusCode::FORBIDDEN),
                Ok(code) => StatusCode::from_u16(code).map_err(|_| ()),
                Err(_) => Err(()),
            };
            let status = status.ok().filter(|status| !status.is_informational());
            let mut headers = HeaderMap::new();
            // As in Envoy, every value is sent, such as each of several cookies.
            let mut mutations = header_mutations(&denied.headers, AppendAction::Append)?;
            for mutation in &mut mutations {
                mutation.action = AppendAction::Append;
            }
            super::check_result::apply(&mutations, &mut headers);
            Ok(CheckResult::Denied(DeniedResponse {
                status: status.ok_or(CheckError::Malformed("invalid HTTP status code"))?,
                headers,
                body: denied.body.into(),
            }))
        }
        (false, _) => Ok(CheckResult::Denied(DeniedResponse {
            status: StatusCode::FORBIDDEN,
            headers: HeaderMap::new(),
            body: Bytes::new(),
        })),
    }
}

/// `unset` stands for the enum's default value. Envoy overwrites a request's header then, and appends to a response's.
fn header_mutations(
    options: &[auth::HeaderValueOption],
    unset: AppendAction,
) -> Result<Vec<HeaderMutation>, CheckError> {
    use auth::header_value_option::HeaderAppendAction as Action;
    let mutation = |option: &auth::HeaderValueOption| {
        let missing = || CheckError::Header(String::new());
        let header = option.header.as_ref().ok_or_else(missing)?;
        let value = match header.raw_value.as_slice() {
            [] => header.value.as_bytes(),
            raw => raw,
        };
        let action = match (option.append, option.append_action()) {
            (Some(true), _) => AppendAction::Append,
            (Some(false), _) => AppendAction::Set,
            (None, Action::AppendIfExistsOrAdd) => unset,
            (None, Action::OverwriteIfExistsOrAdd) => AppendAction::Set,
            (None, Action::AddIfAbsent) => AppendAction::IfAbsent,
            (None, Action::OverwriteIfExists) => AppendAction::IfPresent,
        };
        HeaderMutation::parse(&header.key, value, action)
    };
    options.iter().map(mutation).collect()
}
