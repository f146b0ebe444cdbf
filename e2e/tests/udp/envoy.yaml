# SPDX-License-Identifier: Apache-2.0
# Accepts CONNECT-UDP on port 15008 for the pod's echo server, and tunnels the loopback port 7004 to the echo server of $PEER.
node: {id: sidecar, cluster: lab}
static_resources:
  listeners:
  - name: inbound
    address: {socket_address: {address: 0.0.0.0, port_value: 15008}}
    filter_chains:
    - transport_socket:
        name: envoy.transport_sockets.tls
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext
          require_client_certificate: true
          common_tls_context:
            {alpn_protocols: [h2], tls_params: {tls_minimum_protocol_version: TLSv1_3, tls_maximum_protocol_version: TLSv1_3},
              tls_certificates: [{certificate_chain: {filename: $FILES/certificate.pem}, private_key: {filename: $FILES/key.pem}}],
              validation_context: {trusted_ca: {filename: $FILES/roots.pem}}}
      filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: inbound
          codec_type: HTTP2
          http2_protocol_options: {allow_connect: true}
          upgrade_configs: [{upgrade_type: CONNECT-UDP}]
          route_config:
            virtual_hosts:
            - name: all
              domains: ["*"]
              routes:
              - match: {connect_matcher: {}}
                route: {cluster: application, timeout: 0s, upgrade_configs: [{upgrade_type: CONNECT-UDP, connect_config: {}}]}
          http_filters:
          - name: envoy.filters.http.router
            typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}
  - name: outbound
    address: {socket_address: {protocol: UDP, address: 127.0.0.1, port_value: 7004}}
    listener_filters:
    - name: envoy.filters.udp_listener.udp_proxy
      typed_config:
        "@type": type.googleapis.com/envoy.extensions.filters.udp.udp_proxy.v3.UdpProxyConfig
        stat_prefix: outbound
        matcher:
          on_no_match:
            action:
              name: route
              typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.udp.udp_proxy.v3.Route, cluster: peer}
        session_filters:
        - name: envoy.filters.udp.session.http_capsule
          typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.udp.udp_proxy.session.http_capsule.v3.FilterConfig}
        tunneling_config: {proxy_host: $PEER, proxy_port: 15008, target_host: $PEER, default_target_port: 9004, buffer_options: {}}
  clusters:
  - name: application
    load_assignment:
      cluster_name: application
      endpoints: [{lb_endpoints: [{endpoint: {address: {socket_address: {address: 127.0.0.1, port_value: 9004}}}}]}]
  - name: peer
    load_assignment:
      cluster_name: peer
      endpoints: [{lb_endpoints: [{endpoint: {address: {socket_address: {address: $PEER, port_value: 15008}}}}]}]
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {http2_protocol_options: {allow_connect: true}}
    transport_socket:
      name: envoy.transport_sockets.tls
      typed_config:
        "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
        common_tls_context:
          {alpn_protocols: [h2], tls_params: {tls_minimum_protocol_version: TLSv1_3, tls_maximum_protocol_version: TLSv1_3},
            tls_certificates: [{certificate_chain: {filename: $FILES/certificate.pem}, private_key: {filename: $FILES/key.pem}}],
            validation_context: {trusted_ca: {filename: $FILES/roots.pem}}}
