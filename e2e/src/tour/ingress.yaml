# SPDX-License-Identifier: Apache-2.0
# Objects for the tour: an ingress gateway with a route to store/old. The tour generates the Secret.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: ingress, namespace: store}
spec:
  gatewayClassName: istio
  listeners:
  - name: https
    port: 443
    protocol: HTTPS
    hostname: store.example.com
    tls: {certificateRefs: [{name: ingress}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: ingress, namespace: store}
spec:
  parentRefs: [{name: ingress}]
  rules:
  - backendRefs: [{name: old, port: 80}]
