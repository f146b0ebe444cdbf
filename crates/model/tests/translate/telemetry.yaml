# Telemetry resources for a waypoint and each of its services, merged from the broadest scope to the narrowest.
apiVersion: v1
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data:
  mesh: |
    extensionProviders:
    - name: otel
      opentelemetry: {service: otel.obs.svc.cluster.local, port: 4317}
    - name: json
      envoyFileAccessLog: {path: /dev/stdout, logFormat: {labels: {code: "%RESPONSE_CODE%"}}}
---
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {istio.io/use-waypoint: wp}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE}]
status: {addresses: [{type: IPAddress, value: 10.0.0.9}]}
---
apiVersion: v1
kind: Service
metadata: {name: cart, namespace: shop}
spec: {clusterIP: 10.0.0.1, ports: [{port: 80, name: http}]}
---
apiVersion: v1
kind: Service
metadata: {name: quiet, namespace: shop}
spec: {clusterIP: 10.0.0.2, ports: [{port: 80, name: http}]}
---
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: mesh, namespace: istio-system}
spec:
  accessLogging: [{providers: [{name: json}]}]
  tracing: [{providers: [{name: otel}], randomSamplingPercentage: 10}]
---
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: older, namespace: shop, creationTimestamp: "2026-01-01T00:00:00Z"}
spec:
  accessLogging: [{filter: {expression: response.code >= 400}}]
  metrics: [{overrides: [{match: {metric: REQUEST_COUNT}, tagOverrides: {source_app: {operation: REMOVE}}}]}]
---
# Of two resources with the same scope, the older wins.
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: younger, namespace: shop, creationTimestamp: "2026-01-02T00:00:00Z"}
spec:
  accessLogging: [{disabled: true}]
---
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: quiet, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: quiet}]
  accessLogging: [{disabled: true}]
  tracing: [{randomSamplingPercentage: 100, customTags: {cell: {literal: {value: "7"}}}}]
---
# Connection logs of a namespace: its own configuration overrides the mesh-wide one.
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: all, namespace: pay}
spec:
  accessLogging:
  - {match: {mode: CLIENT}, disabled: true}
  - {match: {mode: SERVER}, providers: [{name: otel}]}
---
# Unsupported settings are reported.
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: odd, namespace: shop}
spec:
  selector: {matchLabels: {app: cart}}
  accessLogging: [{filter: {expression: xds.node == 'x'}}]
