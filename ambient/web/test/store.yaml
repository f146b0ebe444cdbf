# SPDX-License-Identifier: Apache-2.0
# The application of the browser test, in the namespace `store`: gateway -> frontend -> waypoint -> catalog and orders.
# lab.js adds a Deployment, Service and ServiceAccount for each of these and for `database`.
apiVersion: v1
kind: Namespace
metadata: {name: store, labels: {istio.io/dataplane-mode: ambient}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: waypoint}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: ingress}
spec:
  gatewayClassName: istio
  addresses: [{value: 10.77.3.10}]
  listeners: [{name: http, port: 80, protocol: HTTP}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: frontend}
spec:
  parentRefs: [{name: ingress}]
  rules: [{backendRefs: [{name: frontend, port: 80}]}]
---
# The markup in this route and in the next policy must appear as text.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: orders}
spec:
  parentRefs: [{group: "", kind: Service, name: orders, port: 80}]
  rules:
  - matches: [{headers: [{name: x-note, value: "<b>header</b>"}]}]
    backendRefs: [{name: orders, port: 80}]
  - backendRefs: [{name: orders, port: 80}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: no-admin}
spec:
  targetRefs: [{group: "", kind: Service, name: orders}]
  action: DENY
  rules:
  - to: [{operation: {paths: ["/<b>path</b>"]}}]
  - to: [{operation: {paths: ["/admin*"]}}]
