// SPDX-License-Identifier: Apache-2.0
//! An attribute in an expression on the wire: the common ones by number, and all others by their path.

use proto::waypoint::{Known, Operand};

const OPERANDS: [(&str, Known); 22] = [
    ("request.path", Known::RequestPath),
    ("request.url_path", Known::RequestUrlPath),
    ("request.query", Known::RequestQuery),
    ("request.host", Known::RequestAuthority),
    ("request.scheme", Known::RequestScheme),
    ("request.method", Known::RequestMethod),
    ("request.protocol", Known::RequestVersion),
    ("request.id", Known::RequestId),
    ("request.useragent", Known::RequestUserAgent),
    ("request.size", Known::RequestSize),
    ("response.code", Known::ResponseCode),
    ("response.grpc_status", Known::ResponseGrpcStatus),
    ("response.size", Known::ResponseSize),
    ("response.code_details", Known::ResponseCodeDetails),
    ("connection.mtls", Known::ConnectionMtls),
    ("connection.uri_san_peer_certificate", Known::SourceIdentity),
    ("source.address", Known::SourceAddress),
    ("source.port", Known::SourcePort),
    ("destination.port", Known::AskedPort),
    ("upstream.address", Known::UpstreamAddress),
    ("request.headers", Known::AnyRequestHeader),
    ("response.headers", Known::AnyResponseHeader),
];

pub(crate) fn encode(name: &str, keys: &[&str]) -> Operand {
    let known = OPERANDS
        .iter()
        .find(|(other, _)| *other == name)
        .map(|(_, known)| *known);
    let numbered = Operand {
        known: known.unwrap_or_default().into(),
        key: known
            .and(keys.first().copied())
            .unwrap_or_default()
            .to_owned(),
        path: Vec::new(),
    };

    let path = Vec::from_iter(name.split('.').chain(keys.iter().copied()));
    if operand_path(&numbered) == path {
        return numbered;
    }
    Operand {
        path: path.into_iter().map(str::to_owned).collect(),
        ..Operand::default()
    }
}

/// The path that an operand names. It is empty for an unknown number.
pub fn operand_path(operand: &Operand) -> Vec<&str> {
    if !operand.path.is_empty() {
        return operand.path.iter().map(String::as_str).collect();
    }
    let Some((name, _)) = OPERANDS.iter().find(|(_, known)| *known == operand.known()) else {
        return Vec::new();
    };
    name.split('.')
        .chain(name.ends_with(".headers").then_some(&*operand.key))
        .collect()
}
