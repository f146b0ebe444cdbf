// SPDX-License-Identifier: Apache-2.0
//! Static Envoy configuration equivalent to the listeners and routes of the Culvert gateway.

use std::net::SocketAddr;
use std::path::Path;

use super::results::Backend;
use crate::envoy::config::{self, TYPE_PREFIX};

pub(super) const HTTP_PORT: u16 = 7580;
pub(super) const HTTPS_PORT: u16 = 7543;

/// Returns the configuration. `dir` has the mesh certificate, and `listener_dir` the listener's.
pub(super) fn config(
    dir: &str,
    listener_dir: &Path,
    hbone: SocketAddr,
    plain: SocketAddr,
) -> String {
    let (hbone_host, plain_host) = (Backend::Hbone.host(), Backend::Plain.host());
    let access_log = config::access_log(dir);
    let filters = format!(
        r#"filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": {TYPE_PREFIX}.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: requests
          use_remote_address: true
          {access_log}
          route_config:
            virtual_hosts:
            - {{name: hbone, domains: [{hbone_host}], routes: [{{match: {{prefix: /}}, route: {{cluster: server, timeout: 0s}}}}]}}
            - {{name: plain, domains: [{plain_host}], routes: [{{match: {{prefix: /}}, route: {{cluster: plain, timeout: 0s}}}}]}}
          http_filters:
          - name: envoy.filters.http.router
            typed_config: {{"@type": {TYPE_PREFIX}.extensions.filters.http.router.v3.Router}}"#
    );
    let listener_dir = listener_dir.display();
    let listeners = format!(
        r#"  - name: http
    address: {{socket_address: {{address: 0.0.0.0, port_value: {HTTP_PORT}}}}}
    filter_chains:
    - {filters}
  - name: https
    address: {{socket_address: {{address: 0.0.0.0, port_value: {HTTPS_PORT}}}}}
    filter_chains:
    - {filters}
      transport_socket:
        name: envoy.transport_sockets.tls
        typed_config:
          "@type": {TYPE_PREFIX}.extensions.transport_sockets.tls.v3.DownstreamTlsContext
          common_tls_context:
            alpn_protocols: [h2, http/1.1]
            tls_certificates: [{{certificate_chain: {{filename: "{listener_dir}/tls.crt"}}, private_key: {{filename: "{listener_dir}/tls.key"}}}}]
"#
    );
    let (address, port) = (plain.ip(), plain.port());
    let clusters = format!(
        r#"  - name: plain
    load_assignment:
      cluster_name: plain
      endpoints: [{{lb_endpoints: [{{endpoint: {{address: {{socket_address: {{address: {address}, port_value: {port}}}}}}}}}]}}]
"#
    );
    config::with_tunnel(dir, hbone, &listeners, &clusters)
}
