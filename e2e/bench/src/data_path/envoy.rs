// SPDX-License-Identifier: Apache-2.0
//! Envoy contestant: one Envoy per pod that tunnels like a pair of ztunnels, using HTTP/2 CONNECT over mutual TLS 1.3
//! with certificates from the mesh CA. It is configured statically, and the client dials it on loopback.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::{Context as _, Result};

use super::load::{BULK_PORT, ECHO_PORT, HTTP_PORT};
use crate::envoy::{self, tls_context};
use e2e::handle::Lab;

/// First loopback ports that forward to the server on the other node and on the same node. The pod's application does
/// not use these ports.
const FAR_BASE_PORT: u16 = 17_000;
const NEAR_BASE_PORT: u16 = 18_000;

pub(super) struct EnvoySidecars {
    processes: Vec<envoy::Envoy>,
}

impl EnvoySidecars {
    pub(super) fn start(lab: &Lab, binary: &Path) -> Result<Self> {
        let mut processes = Vec::new();
        for (pod, id) in [("client", 20), ("far", 21), ("near", 22)] {
            let forwards = match pod {
                "client" => vec![
                    (FAR_BASE_PORT, lab.v4("envoy/far", 0)?.ip()),
                    (NEAR_BASE_PORT, lab.v4("envoy/near", 0)?.ip()),
                ],
                _ => vec![],
            };
            let pod_name = format!("envoy/{pod}");
            let make_config = |dir: &str| config(dir, &forwards);
            let process =
                envoy::Envoy::start(lab, &pod_name, (binary, id), envoy::HBONE_PORT, make_config);
            processes.push(process.with_context(|| pod_name.clone())?);
        }
        Ok(Self { processes })
    }

    pub(super) fn address(&self, same_node: bool, port: u16) -> SocketAddr {
        let base = if same_node {
            NEAR_BASE_PORT
        } else {
            FAR_BASE_PORT
        };
        SocketAddr::new(Ipv4Addr::LOCALHOST.into(), base + (port - BULK_PORT))
    }

    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        let processes = self.processes.iter();
        processes
            .map(|process| e2e::host::cpu_time::cpu_seconds(process.pid()?))
            .sum()
    }
}

/// Returns an Envoy configuration that accepts tunnels on 15008 and tunnels each loopback port to a server port.
fn config(dir: &str, forwards: &[(u16, IpAddr)]) -> String {
    let mut listeners = String::new();
    let mut clusters = String::new();
    for (base, server) in forwards {
        for port in [BULK_PORT, HTTP_PORT, ECHO_PORT] {
            let local = base + (port - BULK_PORT);
            let _ = write!(
                listeners,
                r#"  - name: outbound-{local}
    address: {{socket_address: {{address: 127.0.0.1, port_value: {local}}}}}
    filter_chains:
    - filters:
      - name: envoy.filters.network.tcp_proxy
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
          stat_prefix: outbound
          cluster: server-{base}
          tunneling_config: {{hostname: "{server}:{port}"}}
"#
            );
        }
        let _ = write!(
            clusters,
            r#"  - name: server-{base}
    type: STATIC
    load_assignment:
      cluster_name: server-{base}
      endpoints: [{{lb_endpoints: [{{endpoint: {{address: {{socket_address: {{address: {server}, port_value: 15008}}}}}}}}]}}]
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {{http2_protocol_options: {{}}}}
    transport_socket:
      name: envoy.transport_sockets.tls
      typed_config:
        "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
        common_tls_context:
          {}
"#,
            tls_context(dir, 10)
        );
    }
    format!(
        r#"node: {{id: bench, cluster: lab}}
static_resources:
  listeners:
{listeners}  - name: inbound
    address: {{socket_address: {{address: 0.0.0.0, port_value: 15008}}}}
    filter_chains:
    - transport_socket:
        name: envoy.transport_sockets.tls
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext
          require_client_certificate: true
          common_tls_context:
            {}
      filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: inbound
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
                route: {{cluster: application, timeout: 0s, upgrade_configs: [{{upgrade_type: CONNECT, connect_config: {{}}}}]}}
          http_filters:
          - name: envoy.filters.http.router
            typed_config: {{"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}}
  clusters:
  - name: application
    type: ORIGINAL_DST
    lb_policy: CLUSTER_PROVIDED
    original_dst_lb_config: {{use_http_header: true, http_header_name: ":authority"}}
{clusters}"#,
        tls_context(dir, 12)
    )
}
