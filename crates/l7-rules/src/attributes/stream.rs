// SPDX-License-Identifier: Apache-2.0
//! The value of each attribute for one request or TCP connection.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use ::attributes::{
    Attribute, DOWNSTREAM_PEER, JWT_METADATA, LOCAL_PRINCIPAL, PEER_FIELDS, PEER_PRINCIPAL,
    PLUGIN_PREFIX, TlsField, UPSTREAM_PEER,
};
use serde_json::{Value as Json, json};

use super::{
    Backend, Connection, Headers, Peer, Progress, Properties, Route, Source, TlsSession, Upstream,
    Value,
};

/// A request or a TCP connection, as far as it has come.
pub struct Stream<'a> {
    pub connection: &'a Connection,
    pub progress: &'a Progress,
    pub properties: Option<&'a Properties>,
    /// The client, if trusted proxies report another address than the connection's.
    pub forwarded_client: Option<IpAddr>,
    pub started: SystemTime,
    /// Set once it has ended.
    pub duration: Option<Duration>,
    pub scheme: Option<&'a str>,
    pub method: Option<&'a str>,
    /// Including the query.
    pub path: Option<&'a str>,
    pub authority: Option<&'a str>,
    pub version: Option<http::Version>,
    pub request_id: Option<&'a str>,
    pub user_agent: Option<&'a str>,
    pub request_headers: Option<&'a dyn Headers>,
    pub response_headers: Option<&'a dyn Headers>,
    pub response_trailers: Option<&'a dyn Headers>,
    pub bytes_received: u64,
    pub bytes_sent: u64,
    /// 0 if the request has ended without a response.
    pub status: Option<u16>,
    pub grpc_status: Option<u8>,
    /// The response flag, by its name and as Envoy's bit.
    pub flags: &'static str,
    pub flag_bits: u64,
    /// The reason for a local reply or an incomplete response.
    pub error: Option<&'a str>,
    /// The service's host and the route rule, as access logs name them.
    pub service: Option<&'a str>,
    pub rule: Option<&'a str>,
}

impl<'a> Stream<'a> {
    /// A TCP connection that has just opened.
    pub fn new(connection: &'a Connection, progress: &'a Progress) -> Self {
        Self {
            connection,
            progress,
            properties: None,
            forwarded_client: None,
            started: SystemTime::now(),
            duration: None,
            scheme: None,
            method: None,
            path: None,
            authority: None,
            version: None,
            request_id: None,
            user_agent: None,
            request_headers: None,
            response_headers: None,
            response_trailers: progress
                .response_trailers
                .as_deref()
                .map(|trailers| trailers as _),
            bytes_received: 0,
            bytes_sent: 0,
            status: None,
            grpc_status: None,
            flags: "-",
            flag_bits: 0,
            error: None,
            service: None,
            rule: None,
        }
    }

    fn route(&self) -> Option<&Route> {
        self.progress.route.as_deref()
    }

    fn backend(&self) -> Option<&Backend> {
        self.route()?.backend.as_ref()
    }

    fn upstream(&self) -> Option<&Upstream> {
        self.progress.upstream.as_ref()
    }

    fn request_header(&self, name: &str) -> Option<Value> {
        match name {
            ":path" => text(self.path?),
            ":method" => text(self.method?),
            ":scheme" => text(self.scheme?),
            ":authority" | "host" => text(self.authority?),
            // The proxy generates the id if the client sent none.
            "x-request-id" => text(self.request_id?),
            _ => headers(self.request_headers?, &[name]),
        }
    }

    fn declared_size(&self) -> Option<u64> {
        String::from_utf8(self.request_headers?.joined("content-length")?)
            .ok()?
            .parse()
            .ok()
    }

    /// As under Istio, the TLS session of a tunnel is not shown. Unlike there, its identities are.
    fn tls(&self, session: Option<&TlsSession>, peer: &Peer, field: TlsField) -> Option<Value> {
        match (session, field, &peer.identity) {
            (Some(session), ..) => text(session.get(field)?),
            (None, TlsField::PeerUri, Some(identity)) => text(identity.as_str()),
            (None, TlsField::LocalUri, Some(_)) => text(self.connection.local_identity.as_str()),
            _ => None,
        }
    }

    fn filter_state(&self, keys: &[&str]) -> Option<Value> {
        let client = &self.connection.peer;
        match keys {
            [PEER_PRINCIPAL] => self.tls(None, client, TlsField::PeerUri),
            [LOCAL_PRINCIPAL] => self.tls(None, client, TlsField::LocalUri),
            [DOWNSTREAM_PEER, keys @ ..] => of_peer(client, keys),
            [UPSTREAM_PEER, keys @ ..] => of_peer(&self.upstream()?.peer, keys),
            [name] => {
                let name = name.strip_prefix(PLUGIN_PREFIX)?;
                text(
                    &self
                        .properties?
                        .iter()
                        .find(|(other, _)| **other == *name)?
                        .1,
                )
            }
            _ => None,
        }
    }

    /// The namespaces of one of Envoy's `Metadata` messages.
    fn metadata(&self, attribute: Attribute) -> Option<Json> {
        let filled = match attribute {
            Attribute::Metadata => self
                .progress
                .claims
                .as_deref()
                .map(|claims| json!({ JWT_METADATA: { "payload": claims } })),
            Attribute::ClusterMetadata => {
                let Backend {
                    service, subset, ..
                } = self.backend()?;
                let mut istio = json!({ "services": [{ "host": *service.hostname, "name": *service.name, "namespace": *service.namespace }] });
                if let Some(subset) = subset {
                    istio["subset"] = json!(**subset);
                }
                Some(json!({ "istio": istio }))
            }
            Attribute::RouteMetadata => {
                let rule = self
                    .route()?
                    .rule
                    .as_ref()
                    .filter(|rule| &*rule.kind == "VirtualService");
                let path = rule.map(|rule| {
                    format!(
                        "/apis/networking.istio.io/v1/namespaces/{}/virtual-service/{}",
                        rule.namespace, rule.route
                    )
                });
                path.map(|path| json!({ "istio": { "config": path } }))
            }
            Attribute::UpstreamHostMetadata => {
                let Peer {
                    workload,
                    namespace,
                    service,
                    revision,
                    cluster,
                    ..
                } = &self.upstream()?.peer;
                Some(
                    json!({ "istio": { "workload": format!("{workload};{namespace};{service};{revision};{cluster}") } }),
                )
            }
            _ => None,
        };
        Some(filled.unwrap_or_else(|| json!({})))
    }
}

impl Source for Stream<'_> {
    fn get(&self, attribute: Attribute, keys: &[&str]) -> Option<Value> {
        let connection = self.connection;
        let size = |headers: Option<&dyn Headers>| headers.map_or(0, Headers::bytes);
        let details = || self.error.map(|error| error.replace(' ', "_"));
        match attribute {
            Attribute::RequestPath => text(self.path?),
            Attribute::RequestUrlPath => text(self.path?.split('?').next()?),
            Attribute::RequestQuery => {
                text(self.path?.split_once('?').map_or("", |(_, query)| query))
            }
            Attribute::RequestHost => text(self.authority?),
            Attribute::RequestScheme => text(self.scheme?),
            Attribute::RequestMethod => text(self.method?),
            Attribute::RequestProtocol => text(version_name(self.version?)),
            Attribute::RequestId => text(self.request_id?),
            Attribute::RequestUseragent => text(self.user_agent?),
            Attribute::RequestReferer => self.request_header("referer"),
            Attribute::RequestHeaders => match keys {
                [name] => self.request_header(name),
                _ => headers(self.request_headers?, keys),
            },
            Attribute::RequestHeadersBytes => integer(size(self.request_headers)),
            Attribute::RequestSize => integer(self.declared_size().unwrap_or(self.bytes_received)),
            Attribute::RequestTotalSize => {
                integer(self.bytes_received + size(self.request_headers))
            }
            Attribute::RequestTime => Some(Value::Time(self.started)),
            Attribute::RequestDuration => self.duration.map(Value::Duration),

            Attribute::ResponseCode => integer(self.status?),
            Attribute::ResponseCodeDetails if self.status.is_none() && self.duration.is_none() => {
                None
            }
            Attribute::ResponseCodeDetails => text(details().as_deref().unwrap_or("via_upstream")),
            Attribute::ResponseFlags => integer(self.flag_bits),
            Attribute::ResponseGrpcStatus => integer(self.grpc_status?),
            Attribute::ResponseHeaders => headers(
                self.response_headers.unwrap_or(&http::HeaderMap::new()),
                keys,
            ),
            Attribute::ResponseTrailers => headers(
                self.response_trailers.unwrap_or(&http::HeaderMap::new()),
                keys,
            ),
            Attribute::ResponseHeadersBytes => integer(size(self.response_headers)),
            Attribute::ResponseSize => integer(self.bytes_sent),
            Attribute::ResponseTotalSize => integer(
                self.bytes_sent + size(self.response_headers) + size(self.response_trailers),
            ),
            Attribute::ResponseBackendLatency => {
                let upstream = self.duration.and(self.upstream())?;
                Some(Value::Duration(
                    upstream
                        .started_at
                        .elapsed()
                        .saturating_sub(upstream.connect_time?),
                ))
            }

            Attribute::SourceAddress => text(connection.source.to_string()),
            Attribute::SourcePort => integer(connection.source.port()),
            Attribute::DestinationAddress => text(connection.destination.to_string()),
            Attribute::DestinationPort => integer(connection.destination.port()),
            Attribute::ConnectionId => integer(connection.id),
            Attribute::ConnectionMtls => {
                let has_certificate = connection
                    .tls
                    .as_ref()
                    .is_some_and(|tls| tls.peer.is_some());
                Some(Value::Bool(
                    has_certificate || connection.peer.identity.is_some(),
                ))
            }
            Attribute::ConnectionRequestedServerName => {
                text(connection.server_name.as_deref().unwrap_or_default())
            }
            Attribute::ConnectionTerminationDetails => {
                text(details().filter(|_| self.method.is_none())?)
            }
            Attribute::ConnectionTls(field) => {
                self.tls(connection.tls.as_deref(), &connection.peer, field)
            }

            Attribute::UpstreamAddress => text(self.upstream()?.address.to_string()),
            Attribute::UpstreamPort => integer(self.upstream()?.address.port()),
            Attribute::UpstreamLocalAddress => {
                text(self.upstream()?.socket.as_ref()?.local_address?.to_string())
            }
            Attribute::UpstreamLocality => Value::of_locality(&self.upstream()?.locality, keys),
            Attribute::UpstreamNumEndpoints => integer(self.backend()?.endpoints as u64),
            Attribute::UpstreamRequestAttemptCount => {
                integer(self.upstream().map_or(0, |upstream| upstream.attempts))
            }
            Attribute::UpstreamCxPoolReadyDuration => {
                self.upstream()?.connect_time.map(Value::Duration)
            }
            Attribute::UpstreamTransportFailureReason => text(
                self.error
                    .filter(|_| self.flags == "UF")
                    .or(self.upstream().map(|_| ""))?,
            ),
            Attribute::UpstreamTls(field) => {
                let Upstream { socket, peer, .. } = self.upstream()?;
                self.tls(
                    socket.as_ref().and_then(|socket| socket.tls.as_deref()),
                    peer,
                    field,
                )
            }

            Attribute::FilterState => self.filter_state(keys),
            Attribute::Node => Value::of_node(&connection.node, keys),
            Attribute::ClusterName => text(self.route()?.cluster_name()?),
            Attribute::RouteName => text(
                self.method
                    .and(self.route())
                    .map(Route::name)
                    .unwrap_or_default(),
            ),
            Attribute::VirtualHostName => text(self.route()?.virtual_host.as_ref()?),
            Attribute::FilterChainName => text(connection.listener.as_deref().unwrap_or_default()),
            // Envoy's numbers for OUTBOUND and INBOUND.
            Attribute::ListenerDirection => integer(if connection.listener.is_some() {
                2_u8
            } else {
                1
            }),
            Attribute::Metadata
            | Attribute::ClusterMetadata
            | Attribute::RouteMetadata
            | Attribute::VirtualHostMetadata
            | Attribute::ListenerMetadata
            | Attribute::UpstreamHostMetadata => {
                Value::of_metadata(&self.metadata(attribute)?, keys)
            }
            Attribute::ConnectionTransportFailureReason
            | Attribute::UpstreamHostLocalityMetadata => None,
        }
    }
}

fn text(text: impl AsRef<[u8]>) -> Option<Value> {
    Some(Value::text(text))
}

fn integer(number: impl Into<u64>) -> Option<Value> {
    Some(Value::Integer(number.into()))
}

fn headers(all: &dyn Headers, keys: &[&str]) -> Option<Value> {
    match keys {
        [] => Some(Value::Map(
            all.pairs()
                .map(|(name, value)| (name.to_vec(), Value::text(value)))
                .collect(),
        )),
        [name] => all.joined(name).map(Value::Text),
        _ => None,
    }
}

fn of_peer(peer: &Peer, keys: &[&str]) -> Option<Value> {
    let Peer {
        workload,
        namespace,
        service,
        revision,
        cluster,
        ..
    } = peer;
    let values = [
        workload, namespace, service, revision, service, revision, cluster,
    ];
    Value::of_json(
        &PEER_FIELDS
            .into_iter()
            .zip(values.map(|value| &**value))
            .collect(),
        keys,
    )
}

/// Envoy's name for an HTTP version.
pub fn version_name(version: http::Version) -> &'static str {
    match version {
        http::Version::HTTP_10 => "HTTP/1.0",
        http::Version::HTTP_2 => "HTTP/2",
        _ => "HTTP/1.1",
    }
}
