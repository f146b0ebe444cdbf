// SPDX-License-Identifier: Apache-2.0
//! The properties that guests read: Envoy's attributes, and the values that plugins have set.

use std::cell::OnceCell;
use std::sync::Arc;
use std::time::SystemTime;

use ::attributes::Attribute;
use l7_rules::attributes::{self, Progress, Route, Source, Stream, Value};
use l7_rules::plugin::PluginKind;

use super::exchange::{Direction, Exchange};
use super::head::Head;
use crate::body::grpc_messages::RequestBodyStats;
use crate::telemetry::request_record::RequestSummary;
use crate::telemetry::{ConnectionInfo, Recorder};

/// A client's connection.
pub(crate) trait Connection: Send + Sync {
    fn facts(&self) -> ConnectionFacts<'_>;

    fn attributes(&self, kind: PluginKind) -> Arc<attributes::Connection>;

    /// The route that a request would get with these headers, or that of the connection.
    fn route(&self, request: Option<(&RequestFacts, &Head)>) -> Option<Arc<Route>>;
}

pub(crate) struct ConnectionFacts<'c> {
    pub(crate) recorder: &'c Recorder,
    pub(crate) info: &'c ConnectionInfo,
}

pub(crate) struct RequestFacts {
    pub(crate) started_at: SystemTime,
    pub(crate) version: http::Version,
    pub(crate) received: Arc<RequestBodyStats>,
    /// The seed of the random choices in routing.
    pub(crate) route_seed: u64,
    pub(crate) summary: RequestSummary,
}

/// The attributes of a plugin's root context.
pub(super) struct RootSource<'a> {
    pub(super) node: &'a serde_json::Value,
}

impl Source for RootSource<'_> {
    fn get(&self, attribute: Attribute, keys: &[&str]) -> Option<Value> {
        match attribute {
            Attribute::Node => Value::of_node(self.node, keys),
            Attribute::ListenerDirection => {
                let is_gateway = self.node["id"].as_str()?.starts_with("router~");
                Some(Value::Integer(if is_gateway { 2 } else { 1 }))
            }
            _ => None,
        }
    }
}

/// The attributes of a stream, during one host call.
pub(super) struct StreamSource<'a> {
    exchange: &'a Exchange,
    slot: usize,
    /// Plugins run before routing, which is done for them only if they ask.
    routed: OnceCell<Progress>,
}

impl<'a> StreamSource<'a> {
    pub(super) fn new(exchange: &'a Exchange, slot: usize) -> Self {
        Self {
            exchange,
            slot,
            routed: OnceCell::new(),
        }
    }

    fn head(&self, direction: Direction) -> Option<&Head> {
        self.exchange.heads[direction as usize].as_ref()
    }

    fn progress(&self, attribute: Attribute) -> &Progress {
        let needs_route = matches!(
            attribute,
            Attribute::RouteName
                | Attribute::RouteMetadata
                | Attribute::ClusterName
                | Attribute::ClusterMetadata
                | Attribute::VirtualHostName
                | Attribute::UpstreamNumEndpoints
        );
        let request = self.exchange.request.as_ref();
        let known = request.map(|request| &request.summary.progress);
        known
            .filter(|known| known.route.is_some() || !needs_route)
            .unwrap_or_else(|| {
                self.routed.get_or_init(|| Progress {
                    route: self
                        .exchange
                        .connection
                        .route(request.zip(self.head(Direction::Request))),
                    ..Progress::default()
                })
            })
    }
}

impl Source for StreamSource<'_> {
    fn get(&self, attribute: Attribute, keys: &[&str]) -> Option<Value> {
        let exchange = self.exchange;
        let connection = exchange.connection.attributes(exchange.kind);
        let properties = exchange
            .properties
            .visible_to(exchange.slots[self.slot].foreign_namespace());
        let stream = Stream {
            properties: Some(&properties),
            ..Stream::new(&connection, self.progress(attribute))
        };
        let Some((request, head)) = exchange.request.as_ref().zip(self.head(Direction::Request))
        else {
            return stream.get(attribute, keys);
        };

        let summary = &request.summary;
        let status = Some(summary.code).filter(|code| *code != 0);
        let trailers = exchange.slots[self.slot].flows[Direction::Response as usize]
            .trailers
            .as_deref();
        let grpc_status = trailers
            .and_then(|trailers| trailers.text("grpc-status")?.parse().ok())
            .or(summary.grpc_status);
        let stream = Stream {
            started: request.started_at,
            duration: summary.duration,
            scheme: head.text(":scheme"),
            method: head.text(":method"),
            path: head.text(":path"),
            authority: head.text(":authority"),
            version: Some(request.version),
            request_id: head.text("x-request-id"),
            user_agent: head.text("user-agent"),
            request_headers: Some(head),
            response_headers: self.head(Direction::Response).map(|head| head as _),
            response_trailers: trailers.map(|head| head as _).or(stream.response_trailers),
            bytes_received: request.received.bytes(),
            bytes_sent: summary.sent,
            status,
            grpc_status: grpc_status.or(status.map(grpc_status_of)),
            flags: summary.flag.as_str(),
            flag_bits: summary.flag.envoy_bit(),
            error: summary.reason.as_deref(),
            ..stream
        };

        // A client must not be able to hide a header from a plugin with bytes that are not UTF-8.
        let raw = |name: &str| head.get(name.as_bytes()).map(Value::text);
        stream
            .get(attribute, keys)
            .or_else(|| match (attribute, keys) {
                (Attribute::RequestUseragent, _) => raw("user-agent"),
                (Attribute::RequestId, _) => raw("x-request-id"),
                (Attribute::RequestHeaders, [name]) => raw(name),
                _ => None,
            })
    }
}

/// gRPC's mapping for a response that has only an HTTP status.
fn grpc_status_of(status: u16) -> u8 {
    match status {
        400 => 13,
        401 => 16,
        403 => 7,
        404 => 12,
        429 | 502..=504 => 14,
        _ => 2,
    }
}
