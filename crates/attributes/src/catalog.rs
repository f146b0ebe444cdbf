// SPDX-License-Identifier: Apache-2.0
//! The name, type and meaning of each attribute.

/// An attribute of Envoy's. [`ALL`] describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attribute {
    RequestPath,
    RequestUrlPath,
    RequestQuery,
    RequestHost,
    RequestScheme,
    RequestMethod,
    RequestProtocol,
    RequestId,
    RequestUseragent,
    RequestReferer,
    RequestHeaders,
    RequestHeadersBytes,
    RequestSize,
    RequestTotalSize,
    RequestTime,
    RequestDuration,
    ResponseCode,
    ResponseCodeDetails,
    ResponseFlags,
    ResponseGrpcStatus,
    ResponseHeaders,
    ResponseTrailers,
    ResponseHeadersBytes,
    ResponseSize,
    ResponseTotalSize,
    ResponseBackendLatency,
    SourceAddress,
    SourcePort,
    DestinationAddress,
    DestinationPort,
    ConnectionId,
    ConnectionMtls,
    ConnectionRequestedServerName,
    ConnectionTerminationDetails,
    ConnectionTransportFailureReason,
    ConnectionTls(TlsField),
    UpstreamAddress,
    UpstreamPort,
    UpstreamLocalAddress,
    UpstreamLocality,
    UpstreamNumEndpoints,
    UpstreamRequestAttemptCount,
    UpstreamCxPoolReadyDuration,
    UpstreamTransportFailureReason,
    UpstreamTls(TlsField),
    Metadata,
    FilterState,
    Node,
    ClusterName,
    ClusterMetadata,
    RouteName,
    RouteMetadata,
    VirtualHostName,
    VirtualHostMetadata,
    ListenerDirection,
    ListenerMetadata,
    FilterChainName,
    UpstreamHostMetadata,
    UpstreamHostLocalityMetadata,
}

/// What is asked about a TLS session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsField {
    Version,
    LocalSubject,
    PeerSubject,
    LocalDnsName,
    PeerDnsName,
    LocalUri,
    PeerUri,
    PeerDigest,
    PeerCertificate,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Type {
    String,
    Integer,
    Bool,
    Time,
    Duration,
    /// Strings by header name.
    Headers,
    /// A message or map, whose parts have any type.
    Structured,
}

#[derive(Debug)]
pub struct Definition {
    pub name: &'static str,
    pub attribute: Attribute,
    pub value_type: Type,
    /// For the reference page.
    pub meaning: &'static str,
}

const fn define(
    name: &'static str,
    attribute: Attribute,
    value_type: Type,
    meaning: &'static str,
) -> Definition {
    Definition {
        name,
        attribute,
        value_type,
        meaning,
    }
}

#[rustfmt::skip]
pub const ALL: &[Definition] = &[
    define("request.path", Attribute::RequestPath, Type::String, "the path with its query"),
    define("request.url_path", Attribute::RequestUrlPath, Type::String, "the path without its query"),
    define("request.query", Attribute::RequestQuery, Type::String, "the query, without `?`"),
    define("request.host", Attribute::RequestHost, Type::String, "`Host` or `:authority`"),
    define("request.scheme", Attribute::RequestScheme, Type::String, "`http` or `https`"),
    define("request.method", Attribute::RequestMethod, Type::String, "the method"),
    define("request.protocol", Attribute::RequestProtocol, Type::String, "`HTTP/1.0`, `HTTP/1.1` or `HTTP/2`"),
    define("request.id", Attribute::RequestId, Type::String, "`x-request-id`"),
    define("request.useragent", Attribute::RequestUseragent, Type::String, "`User-Agent`"),
    define("request.referer", Attribute::RequestReferer, Type::String, "`Referer`"),
    define("request.headers", Attribute::RequestHeaders, Type::Headers, "several values of a name are joined with commas"),
    define("request.headers_bytes", Attribute::RequestHeadersBytes, Type::Integer, "the length of all names and values"),
    define("request.size", Attribute::RequestSize, Type::Integer, "the body's `Content-Length`, or else the bytes received"),
    define("request.total_size", Attribute::RequestTotalSize, Type::Integer, "the headers and the bytes received"),
    define("request.time", Attribute::RequestTime, Type::Time, "when the request or connection began"),
    define("request.duration", Attribute::RequestDuration, Type::Duration, "once it has ended"),
    define("response.code", Attribute::ResponseCode, Type::Integer, "the status"),
    define("response.code_details", Attribute::ResponseCodeDetails, Type::String, "`via_upstream`, or the reason for a local reply in Culvert's words"),
    define("response.flags", Attribute::ResponseFlags, Type::Integer, "the response flag, as Envoy's bit"),
    define("response.grpc_status", Attribute::ResponseGrpcStatus, Type::Integer, "the gRPC status; without one, a plugin gets the one that the HTTP status maps to"),
    define("response.headers", Attribute::ResponseHeaders, Type::Headers, "like `request.headers`"),
    define("response.trailers", Attribute::ResponseTrailers, Type::Headers, "like `request.headers`"),
    define("response.headers_bytes", Attribute::ResponseHeadersBytes, Type::Integer, "the length of all names and values"),
    define("response.size", Attribute::ResponseSize, Type::Integer, "the bytes of the body that were sent"),
    define("response.total_size", Attribute::ResponseTotalSize, Type::Integer, "those, the headers and the trailers"),
    define("response.backend_latency", Attribute::ResponseBackendLatency, Type::Duration, "from sending the request until the response has ended"),
    define("source.address", Attribute::SourceAddress, Type::String, "the client's address and port"),
    define("source.port", Attribute::SourcePort, Type::Integer, "the client's port"),
    define("destination.address", Attribute::DestinationAddress, Type::String, "the address and port that the client connected to"),
    define("destination.port", Attribute::DestinationPort, Type::Integer, "that port"),
    define("connection.id", Attribute::ConnectionId, Type::Integer, "unique within the proxy"),
    define("connection.mtls", Attribute::ConnectionMtls, Type::Bool, "whether the client has a verified certificate, also that of a tunnel"),
    define("connection.requested_server_name", Attribute::ConnectionRequestedServerName, Type::String, "the SNI, or empty"),
    define("connection.termination_details", Attribute::ConnectionTerminationDetails, Type::String, "why the proxy has ended a TCP connection"),
    define("connection.transport_failure_reason", Attribute::ConnectionTransportFailureReason, Type::String, "never set, because a failed handshake reaches no plugin or Telemetry log"),
    define("connection.tls_version", Attribute::ConnectionTls(TlsField::Version), Type::String, "`TLSv1.2` or `TLSv1.3`"),
    define("connection.subject_local_certificate", Attribute::ConnectionTls(TlsField::LocalSubject), Type::String, "the proxy's subject"),
    define("connection.subject_peer_certificate", Attribute::ConnectionTls(TlsField::PeerSubject), Type::String, "the client's subject"),
    define("connection.dns_san_local_certificate", Attribute::ConnectionTls(TlsField::LocalDnsName), Type::String, "the proxy's first DNS name"),
    define("connection.dns_san_peer_certificate", Attribute::ConnectionTls(TlsField::PeerDnsName), Type::String, "the client's first DNS name"),
    define("connection.uri_san_local_certificate", Attribute::ConnectionTls(TlsField::LocalUri), Type::String, "the proxy's first URI, or its identity in a tunnel"),
    define("connection.uri_san_peer_certificate", Attribute::ConnectionTls(TlsField::PeerUri), Type::String, "the client's first URI, or its identity in a tunnel"),
    define("connection.sha256_peer_certificate_digest", Attribute::ConnectionTls(TlsField::PeerDigest), Type::String, "of the client's certificate, in hexadecimal"),
    define("connection.peer_certificate", Attribute::ConnectionTls(TlsField::PeerCertificate), Type::String, "the client's certificate, as PEM"),
    define("upstream.address", Attribute::UpstreamAddress, Type::String, "the endpoint's address and port"),
    define("upstream.port", Attribute::UpstreamPort, Type::Integer, "the endpoint's port"),
    define("upstream.local_address", Attribute::UpstreamLocalAddress, Type::String, "the proxy's end of an HTTP connection without a tunnel"),
    define("upstream.locality", Attribute::UpstreamLocality, Type::Structured, "`region`, `zone` and `sub_zone` of the endpoint"),
    define("upstream.num_endpoints", Attribute::UpstreamNumEndpoints, Type::Integer, "the endpoints of the route's backend"),
    define("upstream.request_attempt_count", Attribute::UpstreamRequestAttemptCount, Type::Integer, "the attempts so far"),
    define("upstream.cx_pool_ready_duration", Attribute::UpstreamCxPoolReadyDuration, Type::Duration, "how long the last attempt waited for a connection"),
    define("upstream.transport_failure_reason", Attribute::UpstreamTransportFailureReason, Type::String, "why connecting failed, or empty"),
    define("upstream.tls_version", Attribute::UpstreamTls(TlsField::Version), Type::String, "`TLSv1.2` or `TLSv1.3`"),
    define("upstream.subject_local_certificate", Attribute::UpstreamTls(TlsField::LocalSubject), Type::String, "the proxy's subject"),
    define("upstream.subject_peer_certificate", Attribute::UpstreamTls(TlsField::PeerSubject), Type::String, "the server's subject"),
    define("upstream.dns_san_local_certificate", Attribute::UpstreamTls(TlsField::LocalDnsName), Type::String, "the proxy's first DNS name"),
    define("upstream.dns_san_peer_certificate", Attribute::UpstreamTls(TlsField::PeerDnsName), Type::String, "the server's first DNS name"),
    define("upstream.uri_san_local_certificate", Attribute::UpstreamTls(TlsField::LocalUri), Type::String, "the proxy's first URI, or its identity in a tunnel"),
    define("upstream.uri_san_peer_certificate", Attribute::UpstreamTls(TlsField::PeerUri), Type::String, "the server's first URI, or its identity in a tunnel"),
    define("upstream.sha256_peer_certificate_digest", Attribute::UpstreamTls(TlsField::PeerDigest), Type::String, "of the server's certificate, in hexadecimal"),
    define("upstream.peer_certificate", Attribute::UpstreamTls(TlsField::PeerCertificate), Type::String, "the server's certificate, as PEM"),
    define("metadata", Attribute::Metadata, Type::Structured, "`filter_metadata[\"envoy.filters.http.jwt_authn\"].payload` has the claims of the verified JWT"),
    define("filter_state", Attribute::FilterState, Type::Structured, "`io.istio.peer_principal`, `io.istio.local_principal`, `downstream_peer`, `upstream_peer`, and `wasm.NAME` for what a plugin has set"),
    define("xds.node", Attribute::Node, Type::Structured, "`id`, `cluster` and `metadata` of the proxy"),
    define("xds.cluster_name", Attribute::ClusterName, Type::String, "Istio's name for the route's backend"),
    define("xds.cluster_metadata", Attribute::ClusterMetadata, Type::Structured, "`filter_metadata.istio` has `services` and `subset`"),
    define("xds.route_name", Attribute::RouteName, Type::String, "Istio's name for the route rule, without the name of its match; `default` without a route"),
    define("xds.route_metadata", Attribute::RouteMetadata, Type::Structured, "`filter_metadata.istio.config` names a VirtualService"),
    define("xds.virtual_host_name", Attribute::VirtualHostName, Type::String, "`HOST:PORT` at a gateway, `inbound|http|PORT` at a waypoint"),
    define("xds.virtual_host_metadata", Attribute::VirtualHostMetadata, Type::Structured, "empty"),
    define("xds.listener_direction", Attribute::ListenerDirection, Type::Integer, "1 at a waypoint, 2 at a gateway"),
    define("xds.listener_metadata", Attribute::ListenerMetadata, Type::Structured, "empty"),
    define("xds.filter_chain_name", Attribute::FilterChainName, Type::String, "the name of a gateway's listener, or empty"),
    define("xds.upstream_host_metadata", Attribute::UpstreamHostMetadata, Type::Structured, "`filter_metadata.istio.workload` describes the endpoint"),
    define("xds.upstream_host_locality_metadata", Attribute::UpstreamHostLocalityMetadata, Type::Structured, "never set, as under Istio"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reference_lists_every_attribute() {
        const TABLE: &str = "| attribute | type | meaning |\n|---|---|---|\n";
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../docs/reference/attributes.md"
        );
        let page = std::fs::read_to_string(path).unwrap();
        let (head, actual) = page.split_once(TABLE).unwrap();

        let rows = ALL.iter().map(|row| {
            let value_type = format!("{:?}", row.value_type).to_lowercase();
            format!(
                "| `{}` | {value_type} | {} |\n",
                row.name,
                row.meaning.replace('|', "\\|")
            )
        });
        let expected = String::from_iter(rows);
        if std::env::vars().any(|(name, _)| name == "BLESS") {
            return std::fs::write(path, [head, TABLE, &expected].concat()).unwrap();
        }
        assert!(
            actual == expected,
            "{path} is out of date; rewrite it with `BLESS=1 scripts/test -p attributes`"
        );
    }
}
