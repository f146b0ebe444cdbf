# SPDX-License-Identifier: Apache-2.0
# The counterpart of gateway.yaml, with Istio's names.
node: {id: router~, cluster: attributes.plugins, metadata: {NAMESPACE: plugins}}
static_resources:
  clusters: [$CLUSTER]
  listeners:
  - address: $ADDRESS
    traffic_direction: OUTBOUND
    listener_filters:
    - name: inspector
      typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.listener.tls_inspector.v3.TlsInspector}
    filter_chains:
    - name: https
      transport_socket:
        name: tls
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext
          require_client_certificate: true
          common_tls_context: $TLS
      filters:
      - name: http
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: test
          route_config:
            virtual_hosts:
            - name: app.example:443
              domains: [app.example]
              routes:
              - {name: admin, match: {prefix: /admin}, route: {cluster: "outbound|443||secure.example"}}
              - {name: plugins.attributes.0, match: {prefix: /}, route: {cluster: "outbound|443||secure.example"}}
          http_filters:
          - name: envoy.filters.http.jwt_authn
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.jwt_authn.v3.JwtAuthentication
              providers: {issuer: {local_jwks: {inline_string: $JWKS}, payload_in_metadata: payload}}
              rules: [{match: {prefix: /}, requires: {provider_name: issuer}}]
          - $PLUGIN
          - name: router
            typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}
