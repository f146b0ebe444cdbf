// SPDX-License-Identifier: Apache-2.0
//! The properties that guests read: Envoy's attributes, in Envoy's encodings.
//!
//! A string is its bytes. An integer, a time and a duration are 8 bytes in little-endian order, the last two in
//! nanoseconds. A bool is one byte. A map has the encoding of a header map.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mesh::Service;
use proxy_core::telemetry::WorkloadLabels;
use serde_json::{Value, json};
use spiffe::SpiffeId;

use super::exchange::{Direction, Exchange};
use super::head::{Head, Pseudo};
use crate::body::grpc_messages::RequestBodyStats;
use crate::local::LocalInfo;
use crate::telemetry::request_record::RequestSummary;
use crate::telemetry::{ConnectionInfo, Recorder};

/// A client's connection.
pub(crate) trait Connection: Send + Sync {
    fn facts(&self) -> ConnectionFacts<'_>;
}

pub(crate) struct ConnectionFacts<'c> {
    pub(crate) recorder: &'c Recorder,
    pub(crate) info: &'c ConnectionInfo,
    pub(crate) id: u64,
    pub(crate) source: &'c WorkloadLabels,
    pub(crate) destination: SocketAddr,
    /// The service and port that the client called.
    pub(crate) service: Option<(&'c Service, u16)>,
    pub(crate) server_name: Option<&'c str>,
    pub(crate) local_identity: &'c SpiffeId,
    /// Set for a client of an ingress gateway.
    pub(crate) listener: Option<&'c str>,
    pub(crate) has_client_certificate: bool,
}

pub(crate) struct RequestFacts {
    pub(crate) started_at: Instant,
    pub(crate) version: http::Version,
    pub(crate) received: Arc<RequestBodyStats>,
    /// The service and port that routing has chosen.
    pub(crate) backend: Option<(Arc<Service>, u16)>,
    /// Set once there is a response, and again when it has ended.
    pub(crate) summary: Option<RequestSummary>,
}

type Encoded = Option<Vec<u8>>;

fn text(value: impl AsRef<[u8]>) -> Encoded {
    Some(value.as_ref().to_vec())
}

fn integer(value: impl TryInto<u64>) -> Encoded {
    text(value.try_into().ok()?.to_le_bytes())
}

fn duration(value: Duration) -> Encoded {
    integer(value.as_nanos())
}

fn boolean(value: bool) -> Encoded {
    Some(vec![value.into()])
}

fn map<K: AsRef<[u8]>, V: AsRef<[u8]>>(pairs: impl Iterator<Item = (K, V)>) -> Encoded {
    let (mut count, mut lengths, mut contents) = (0_u32, Vec::new(), Vec::new());
    for (name, value) in pairs {
        count += 1;
        for part in [name.as_ref(), value.as_ref()] {
            lengths.extend(u32::try_from(part.len()).ok()?.to_le_bytes());
            contents.extend_from_slice(part);
            contents.push(0);
        }
    }
    Some([&count.to_le_bytes()[..], &lengths, &contents].concat())
}

/// The part of a JSON value at `path`. An array is a map with empty values.
fn json_at(value: &Value, path: &[&str]) -> Encoded {
    let encode = |value| json_at(value, &[]).unwrap_or_default();
    match (value, path) {
        (Value::Array(items), [index, rest @ ..]) => {
            json_at(items.get(index.parse::<usize>().ok()?)?, rest)
        }
        (value, [name, rest @ ..]) => json_at(value.get(name)?, rest),
        (Value::Null, []) => Some(Vec::new()),
        (Value::Bool(value), []) => boolean(*value),
        (Value::Number(number), []) => text(number.as_f64()?.to_le_bytes()),
        (Value::String(value), []) => text(value),
        (Value::Array(items), []) => map(items.iter().map(|item| (encode(item), ""))),
        (Value::Object(fields), []) => {
            map(fields.iter().map(|(name, value)| (name, encode(value))))
        }
    }
}

/// The properties that every context has.
pub(super) fn of_proxy(local: &LocalInfo, path: &[&str]) -> Encoded {
    let (["xds", "node", path @ ..] | ["node", path @ ..]) = path else {
        return None;
    };
    let mut metadata = json!({
        "NAME": local.pod,
        "NAMESPACE": local.namespace,
        "WORKLOAD_NAME": local.gateway,
        "SERVICE_ACCOUNT": local.service_account,
        "INSTANCE_IPS": local.address,
        "NODE_NAME": local.node,
        "CLUSTER_ID": *local.cluster_id,
        "NETWORK": *local.network,
        "ISTIO_VERSION": local.istio_version,
        "LABELS": { "gateway.networking.k8s.io/gateway-name": local.gateway },
    });
    for (name, value) in &local.metadata {
        metadata[name] = value.clone();
    }
    let LocalInfo { pod, namespace, .. } = local;
    let node = json!({
        "id": format!("{pod}.{namespace}"),
        "cluster": format!("{}.{namespace}", local.gateway),
        "metadata": metadata,
    });
    json_at(&node, path)
}

/// The properties of a request or connection.
pub(super) fn of_stream(exchange: &Exchange, path: &[&str]) -> Encoded {
    let connection = exchange.connection.facts();
    let request = exchange.request.as_ref();
    let summary = request.and_then(|request| request.summary.as_ref());
    let head = |direction: Direction| exchange.heads[direction as usize].as_ref();
    let stored = |name: &str| {
        let mut all = exchange.properties.iter();
        text(&all.find(|(other, _)| **other == *name)?.1)
    };
    match path {
        ["request", path @ ..] => of_request(request?, head(Direction::Request)?, path),
        ["response", path @ ..] => of_response(summary?, head(Direction::Response)?, path),
        ["upstream", name] => of_upstream(summary?, &connection, name),
        ["source", "address"] => text(connection.info.source.to_string()),
        ["source", "port"] => integer(connection.info.source.port()),
        ["destination", "address"] => text(connection.destination.to_string()),
        ["destination", "port"] => integer(connection.destination.port()),
        ["connection", name] => of_connection(&connection, name),
        ["connection_id"] => integer(connection.id),
        ["route_name"] | ["xds", "route_name"] => text(summary?.route.as_deref()?),
        ["cluster_name"] | ["xds", "cluster_name"] => {
            let backend = request.and_then(|request| request.backend.as_ref());
            let backend = backend.map(|(service, port)| (&**service, *port));
            let (service, port) = backend.or(connection.service)?;
            text(format!("outbound|{port}||{}", service.hostname))
        }
        // Envoy's numbers for INBOUND and OUTBOUND.
        ["listener_direction"] | ["xds", "listener_direction"] => {
            integer(if connection.listener.is_some() { 2 } else { 1 })
        }
        ["xds", "filter_chain_name"] => text(connection.listener?),
        ["filter_state", "downstream_peer", name] => of_peer(connection.source, name),
        ["filter_state", name] => stored(name.strip_prefix("wasm.")?),
        _ => stored(&path.join("\0")),
    }
}

fn of_request(request: &RequestFacts, head: &Head, path: &[&str]) -> Encoded {
    let header = |name: &str| text(head.get(name.as_bytes())?);
    let target = || head.pseudo(Pseudo::Path)?.to_str().ok();
    match path {
        ["headers"] => map(head.iter()),
        ["headers", name] => joined(head, name),
        ["path"] => header(":path"),
        ["url_path"] => text(target()?.split('?').next()?),
        ["query"] => text(target()?.split_once('?').map_or("", |(_, query)| query)),
        ["host"] => header(":authority"),
        ["scheme"] => header(":scheme"),
        ["method"] => header(":method"),
        ["referer"] => header("referer"),
        ["useragent"] => header("user-agent"),
        ["id"] => header("x-request-id"),
        ["protocol"] => text(match request.version {
            http::Version::HTTP_10 => "HTTP/1.0",
            http::Version::HTTP_2 => "HTTP/2",
            _ => "HTTP/1.1",
        }),
        ["time"] => {
            let started_at = SystemTime::now() - request.started_at.elapsed();
            duration(started_at.duration_since(UNIX_EPOCH).ok()?)
        }
        ["duration"] => duration(request.summary.as_ref()?.duration?),
        ["size"] => {
            let declared = head.headers.get(http::header::CONTENT_LENGTH);
            let declared = declared.and_then(|length| length.to_str().ok()?.parse().ok());
            integer(declared.unwrap_or(request.received.bytes()))
        }
        ["total_size"] => integer(request.received.bytes() + header_bytes(head)),
        _ => None,
    }
}

fn of_response(summary: &RequestSummary, head: &Head, path: &[&str]) -> Encoded {
    match path {
        ["headers"] => map(head.iter()),
        ["headers", name] => joined(head, name),
        ["code"] => integer(summary.code),
        ["code_details"] => text(summary.reason.as_deref().unwrap_or("via_upstream")),
        ["flags"] => integer(summary.flag.envoy_bit()),
        ["grpc_status"] => integer(summary.grpc_status?),
        ["size"] => integer(summary.sent),
        ["total_size"] => integer(summary.sent + header_bytes(head)),
        _ => None,
    }
}

fn of_upstream(summary: &RequestSummary, connection: &ConnectionFacts<'_>, name: &str) -> Encoded {
    match name {
        "address" => text(summary.upstream?.to_string()),
        "port" => integer(summary.upstream?.port()),
        "request_attempt_count" => integer(summary.attempts),
        "uri_san_peer_certificate" => text(summary.upstream_identity.as_ref()?.as_str()),
        "uri_san_local_certificate" => {
            summary.upstream_identity.as_ref()?;
            text(connection.local_identity.as_str())
        }
        _ => None,
    }
}

fn of_connection(connection: &ConnectionFacts<'_>, name: &str) -> Encoded {
    let identity = connection.info.identity.as_ref();
    match name {
        "id" => integer(connection.id),
        "mtls" => boolean(identity.is_some() || connection.has_client_certificate),
        "requested_server_name" => text(connection.server_name.unwrap_or_default()),
        "uri_san_peer_certificate" => text(identity?.as_str()),
        "uri_san_local_certificate" => identity.and(text(connection.local_identity.as_str())),
        _ => None,
    }
}

/// Istio's peer metadata.
fn of_peer(peer: &WorkloadLabels, name: &str) -> Encoded {
    text(&**match name {
        "workload" => &peer.workload,
        "namespace" => &peer.namespace,
        "service" | "app" => &peer.canonical_service,
        "revision" | "version" => &peer.canonical_revision,
        "cluster" => &peer.cluster,
        _ => return None,
    })
}

/// All values of a header, separated by commas.
fn joined(head: &Head, name: &str) -> Encoded {
    let all = head.iter();
    let matching = all.filter(|(other, _)| other.eq_ignore_ascii_case(name.as_bytes()));
    let values: Vec<_> = matching.map(|(_, value)| value).collect();
    (!values.is_empty()).then(|| values.join(&b','))
}

fn header_bytes(head: &Head) -> u64 {
    let lengths = head.iter().map(|(name, value)| name.len() + value.len());
    lengths.sum::<usize>() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_values_have_envoys_encodings() {
        let value = json!({ "m": { "a": "bc" }, "l": ["x"], "n": 2, "t": true });
        let at = |path: &[&str]| json_at(&value, path);
        let pairs = b"\x01\0\0\0\x01\0\0\0\x02\0\0\0a\0bc\0";
        assert_eq!(at(&["m"]).unwrap(), pairs);
        assert_eq!(at(&["m", "a"]).unwrap(), b"bc");
        assert_eq!(at(&["l"]).unwrap(), b"\x01\0\0\0\x01\0\0\0\0\0\0\0x\0\0");
        assert_eq!(at(&["l", "0"]).unwrap(), b"x");
        assert_eq!(at(&["n"]).unwrap(), 2.0_f64.to_le_bytes());
        assert_eq!(at(&["t"]).unwrap(), [1]);
        assert_eq!(at(&["m", "a", "deeper"]), None);
        assert_eq!(at(&["missing"]), None);
    }
}
