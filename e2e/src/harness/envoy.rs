// SPDX-License-Identifier: Apache-2.0
//! Envoy in the place of a sidecar: it terminates and opens HBONE tunnels with its pod's identity.

use std::net::IpAddr;
use std::path::Path;
use std::process::{Child, Stdio};

use anyhow::{Context as _, Result, ensure};

use crate::handle::LabHandle;
use crate::host::environment::Environment;

/// A running Envoy, which is killed on drop.
#[derive(Debug)]
pub struct EnvoySidecar {
    process: Child,
    _files: tempfile::TempDir,
}

/// What an [`EnvoySidecar`] runs as, and where it sends connections.
#[derive(Debug, Clone, Copy)]
pub struct SidecarOptions<'a> {
    /// As `namespace/name`. It needs the projected volume `tokens`.
    pub pod: &'a str,
    /// The pod's service account, as `namespace/name`.
    pub account: &'a str,
    /// The pod that it calls.
    pub peer: IpAddr,
    /// Each of its loopback ports, with the peer's port that it leads to.
    pub ports: &'a [(u16, u16)],
}

impl EnvoySidecar {
    /// Starts the binary that `ENVOY` names, and does not wait for it to listen.
    pub fn start(lab: &LabHandle, options: SidecarOptions<'_>) -> Result<Self> {
        let binary = Environment::from_process().envoy();
        let binary = binary.filter(|path| path.is_file());
        let binary = binary.context("ENVOY must name Envoy's binary")?;

        let files = tempfile::tempdir()?;
        let mut certify = lab.exec_command(options.pod, &["native", "certify", "--directory"]);
        certify.arg(files.path());
        certify.args(lab.member_args(options.pod, options.account)?);
        ensure!(
            certify.status()?.success(),
            "{} got no certificate",
            options.pod
        );

        let file = files.path().join("envoy.yaml");
        std::fs::write(&file, configuration(files.path(), options))?;
        let mut process = lab.command(&["exec", options.pod, "--"]);
        process.arg(&binary).arg("-c").arg(&file);
        process.args(["--base-id", "7", "--concurrency", "1", "-l", "warning"]);
        Ok(Self {
            process: process.stdin(Stdio::null()).spawn()?,
            _files: files,
        })
    }
}

impl Drop for EnvoySidecar {
    fn drop(&mut self) {
        let _already_gone = self.process.kill();
        let _reaped = self.process.wait();
    }
}

/// Also accepts HBONE on 15008, and connects to the requested address.
fn configuration(files: &Path, SidecarOptions { peer, ports, .. }: SidecarOptions<'_>) -> String {
    let files = files.display();
    let secrets = format!(
        r#"alpn_protocols: [h2]
tls_params: {{tls_minimum_protocol_version: TLSv1_3, tls_maximum_protocol_version: TLSv1_3}}
tls_certificates: [{{certificate_chain: {{filename: "{files}/certificate.pem"}}, private_key: {{filename: "{files}/key.pem"}}}}]
validation_context:
  trusted_ca: {{filename: "{files}/roots.pem"}}
  match_typed_subject_alt_names: [{{san_type: URI, matcher: {{prefix: "spiffe://cluster.local/ns/"}}}}]
"#
    );
    let indented = |width: usize| {
        secrets
            .trim_end()
            .replace('\n', &format!("\n{}", " ".repeat(width)))
    };
    let outbound = |&(port, application): &(u16, u16)| {
        format!(
            r#"  - name: outbound-{port}
    address: {{socket_address: {{address: 127.0.0.1, port_value: {port}}}}}
    filter_chains:
    - filters:
      - name: envoy.filters.network.tcp_proxy
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
          stat_prefix: outbound
          cluster: web
          tunneling_config: {{hostname: "{peer}:{application}"}}
"#
        )
    };
    format!(
        r#"node: {{id: sidecar, cluster: lab}}
static_resources:
  listeners:
{}  - name: inbound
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
  - name: web
    type: STATIC
    load_assignment:
      cluster_name: web
      endpoints: [{{lb_endpoints: [{{endpoint: {{address: {{socket_address: {{address: {peer}, port_value: 15008}}}}}}}}]}}]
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
        String::from_iter(ports.iter().map(outbound)),
        indented(12),
        indented(10),
    )
}
