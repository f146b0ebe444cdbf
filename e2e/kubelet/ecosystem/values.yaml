# SPDX-License-Identifier: Apache-2.0
# The chart values of `tools`.
istiod:
  env: {COLLECTOR_KEY: secret}
meshConfig:
  extensionProviders:
  - name: grpc
    opentelemetry:
      service: collector.tools.svc.cluster.local
      port: 4317
      grpc: {initialMetadata: [{name: api-key, value: secret}]}
      logFormat: {text: "grpc %REQ(:METHOD)% %REQ(:PATH)%"}
  - name: http
    opentelemetry:
      service: collector.tools.svc.cluster.local
      port: 4318
      http: {path: /v1/traces, headers: [{name: api-key, envName: COLLECTOR_KEY}]}
      logFormat: {text: "http %REQ(:METHOD)% %REQ(:PATH)%"}
  - name: wrong-key
    opentelemetry:
      service: collector.tools.svc.cluster.local
      port: 4318
      http: {headers: [{name: api-key, value: other}]}
  # The timeouts are long, so that a busy machine fails no call.
  - name: shared
    rateLimit: {service: ratelimit.tools.svc.cluster.local, port: 8081, timeout: 10s}
  - name: open
    rateLimit: {service: ratelimit.tools.svc.cluster.local, port: 8081, timeout: 10s, failOpen: true}
  - name: misnamed
    rateLimit: {service: ratelimit.tools.svc.cluster.local, port: 8081, timeout: 10s, domain: other}
