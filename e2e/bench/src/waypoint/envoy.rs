// SPDX-License-Identifier: Apache-2.0
//! Static Envoy configuration equivalent to the routes and policies of the Culvert waypoint.
//!
//! ```text
//!  15008: TLS, HTTP/2, CONNECT ─► requests: RBAC, route by header ─► onward: a stream for each connection ═► 15008 of the server
//! ```
//! The inner arrows are internal listeners: those connections stay inside the process.

use std::fmt::Write as _;
use std::net::SocketAddr;

use super::tokens::ISSUER;
use crate::envoy::config::{self, TYPE_PREFIX};
use crate::envoy::tls_context;

/// The `pluginConfig` with which the Go module of `e2e/wasm` only edits headers.
pub(super) const PLUGIN_CONFIG: &str = r#"{"name": "bench", "mode": "headers"}"#;

fn wasm_filter(module: &str) -> String {
    format!(
        r#"          - name: envoy.filters.http.wasm
            typed_config:
              "@type": {TYPE_PREFIX}.extensions.filters.http.wasm.v3.Wasm
              config:
                vm_config: {{runtime: envoy.wasm.runtime.v8, code: {{local: {{filename: {module:?}}}}}}}
                configuration: {{"@type": type.googleapis.com/google.protobuf.StringValue, value: '{PLUGIN_CONFIG}'}}
"#
    )
}

fn jwt_filter(jwks: &str) -> String {
    format!(
        r#"          - name: envoy.filters.http.jwt_authn
            typed_config:
              "@type": {TYPE_PREFIX}.extensions.filters.http.jwt_authn.v3.JwtAuthentication
              providers:
                issuer: {{issuer: "{ISSUER}", audiences: [bench], local_jwks: {{inline_string: '{jwks}'}}, jwt_cache_config: {{}}}}
              rules: [{{match: {{path: /account}}, requires: {{provider_name: issuer}}}}]
"#
    )
}

const GRPC_ROUTE: &str = "              - {match: {prefix: /, headers: [{name: x-version, string_match: {exact: grpc}}]}, route: {cluster: grpc, timeout: 0s}}
";

const LOADS_POLICY: &str = "                  loads:
                    permissions: [{url_path: {path: {exact: /account}}}, {url_path: {path: {exact: /upload}}}, {url_path: {path: {prefix: /bench.Echo/}}}]
                    principals: [{any: true}]
";

pub(super) struct Settings<'a> {
    /// Requests with `x-version: v0` match the last of these.
    pub(super) routes: usize,
    pub(super) plugin: Option<&'a str>,
    /// With these keys, the requests of `bench loads` are accepted too.
    pub(super) jwks: Option<&'a str>,
}

pub(super) fn config(dir: &str, server: SocketAddr, settings: &Settings<'_>) -> String {
    let jwt = settings.jwks.map(jwt_filter).unwrap_or_default();
    let policy = settings.jwks.map_or("", |_| LOADS_POLICY);
    let mut table = settings.jwks.map_or("", |_| GRPC_ROUTE).to_owned();
    for value in (1..settings.routes).chain([0]) {
        let _ = writeln!(
            table,
            "              - {{match: {{prefix: /, headers: [{{name: x-version, string_match: {{exact: v{value}}}}}]}}, route: {{cluster: server, timeout: 0s}}}}"
        );
    }
    let plugin = settings.plugin.map(wasm_filter).unwrap_or_default();
    let inbound = tls_context(dir, 12);
    let access_log = config::access_log(dir);
    let listeners = format!(
        r#"  - name: tunnels
    address: {{socket_address: {{address: 0.0.0.0, port_value: 15008}}}}
    filter_chains:
    - transport_socket:
        name: envoy.transport_sockets.tls
        typed_config:
          "@type": {TYPE_PREFIX}.extensions.transport_sockets.tls.v3.DownstreamTlsContext
          require_client_certificate: true
          common_tls_context:
            {inbound}
      filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": {TYPE_PREFIX}.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: tunnels
          codec_type: HTTP2
          stream_idle_timeout: 0s
          http2_protocol_options: {{allow_connect: true}}
          upgrade_configs: [{{upgrade_type: CONNECT}}]
          route_config:
            virtual_hosts:
            - name: all
              domains: ["*"]
              routes:
              - match: {{connect_matcher: {{}}}}
                route: {{cluster: requests, timeout: 0s, upgrade_configs: [{{upgrade_type: CONNECT, connect_config: {{}}}}]}}
          http_filters:
          - name: envoy.filters.http.router
            typed_config: {{"@type": {TYPE_PREFIX}.extensions.filters.http.router.v3.Router}}
  - name: requests
    internal_listener: {{}}
    filter_chains:
    - filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": {TYPE_PREFIX}.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: requests
          stream_idle_timeout: 0s
          {access_log}
          route_config:
            virtual_hosts:
            - name: all
              domains: ["*"]
              routes:
{table}          http_filters:
{jwt}          - name: envoy.filters.http.rbac
            typed_config:
              "@type": {TYPE_PREFIX}.extensions.filters.http.rbac.v3.RBAC
              rules:
                action: ALLOW
                policies:
                  front:
                    permissions: [{{and_rules: {{rules: [{{header: {{name: ":method", string_match: {{exact: GET}}}}}}, {{url_path: {{path: {{exact: /sixty-four}}}}}}]}}}}]
                    principals: [{{any: true}}]
{policy}{plugin}          - name: envoy.filters.http.router
            typed_config: {{"@type": {TYPE_PREFIX}.extensions.filters.http.router.v3.Router}}
"#
    );
    let clusters = format!(
        r#"  - name: requests
    circuit_breakers: {{thresholds: [{{max_connections: 100000, max_pending_requests: 100000, max_requests: 100000}}]}}
    load_assignment:
      cluster_name: requests
      endpoints: [{{lb_endpoints: [{{endpoint: {{address: {{envoy_internal_address: {{server_listener_name: requests}}}}}}}}]}}]
  - name: grpc
    load_assignment:
      cluster_name: grpc
      endpoints: [{{lb_endpoints: [{{endpoint: {{address: {{envoy_internal_address: {{server_listener_name: onward}}}}}}}}]}}]
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": {TYPE_PREFIX}.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {{http2_protocol_options: {{}}}}
"#
    );
    config::with_tunnel(dir, server, &listeners, &clusters)
}
