// SPDX-License-Identifier: Apache-2.0
//! The parts of a static Envoy configuration that the L7 benchmarks share.

use std::net::SocketAddr;

use super::tls_context;

pub(crate) const TYPE_PREFIX: &str = "type.googleapis.com/envoy";

/// Returns a configuration with these listeners and clusters, and a cluster `server` that reaches `server` by HBONE.
/// As in Istio, each of its connections passes through an internal listener, which makes it a stream of the tunnel.
pub(crate) fn with_tunnel(
    dir: &str,
    server: SocketAddr,
    listeners: &str,
    clusters: &str,
) -> String {
    let outbound = tls_context(dir, 10);
    let peer = server.ip();
    format!(
        r#"node: {{id: bench, cluster: lab}}
bootstrap_extensions:
- name: envoy.bootstrap.internal_listener
  typed_config: {{"@type": {TYPE_PREFIX}.extensions.bootstrap.internal_listener.v3.InternalListener}}
static_resources:
  listeners:
{listeners}  - name: onward
    internal_listener: {{}}
    filter_chains:
    - filters:
      - name: envoy.filters.network.tcp_proxy
        typed_config:
          "@type": {TYPE_PREFIX}.extensions.filters.network.tcp_proxy.v3.TcpProxy
          stat_prefix: onward
          cluster: tunnel
          tunneling_config: {{hostname: "{server}"}}
  clusters:
{clusters}  - name: server
    circuit_breakers: {{thresholds: [{{max_connections: 100000, max_pending_requests: 100000, max_requests: 100000}}]}}
    load_assignment:
      cluster_name: server
      endpoints: [{{lb_endpoints: [{{endpoint: {{address: {{envoy_internal_address: {{server_listener_name: onward}}}}}}}}]}}]
  - name: tunnel
    type: STATIC
    circuit_breakers: {{thresholds: [{{max_connections: 100000, max_pending_requests: 100000, max_requests: 100000}}]}}
    load_assignment:
      cluster_name: tunnel
      endpoints: [{{lb_endpoints: [{{endpoint: {{address: {{socket_address: {{address: {peer}, port_value: 15008}}}}}}}}]}}]
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": {TYPE_PREFIX}.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {{http2_protocol_options: {{}}}}
    transport_socket:
      name: envoy.transport_sockets.tls
      typed_config:
        "@type": {TYPE_PREFIX}.extensions.transport_sockets.tls.v3.UpstreamTlsContext
        common_tls_context:
          {outbound}
"#
    )
}

/// Returns the field of an HTTP connection manager that writes a JSON access log into `dir`.
pub(crate) fn access_log(dir: &str) -> String {
    format!(
        r#"access_log:
          - name: envoy.access_loggers.file
            typed_config:
              "@type": {TYPE_PREFIX}.extensions.access_loggers.file.v3.FileAccessLog
              path: {dir}/access.log
              log_format:
                json_format: {{time: "%START_TIME%", method: "%REQ(:METHOD)%", path: "%REQ(:PATH)%", code: "%RESPONSE_CODE%", flags: "%RESPONSE_FLAGS%", received: "%BYTES_RECEIVED%", sent: "%BYTES_SENT%", duration: "%DURATION%", upstream: "%UPSTREAM_HOST%", id: "%REQ(X-REQUEST-ID)%"}}"#
    )
}
