# SPDX-License-Identifier: Apache-2.0
# A gateway with certificates on both sides, so that every attribute has a value.
apiVersion: v1
kind: Secret
metadata: {name: attributes, namespace: plugins}
type: kubernetes.io/tls
stringData: {tls.crt: $CERTIFICATE, tls.key: $KEY}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: attributes, namespace: plugins}
data: {ca.crt: $AUTHORITY}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: attributes, namespace: plugins}
spec:
  gatewayClassName: istio
  listeners: [{name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: attributes}]}}]
  tls:
    frontend: {default: {validation: {caCertificateRefs: [{group: "", kind: ConfigMap, name: attributes}]}}}
    backend: {clientCertificateRef: {name: attributes}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: attributes, namespace: plugins}
spec:
  parentRefs: [{name: attributes}]
  hostnames: [app.example]
  rules:
  - backendRefs: [{group: networking.istio.io, kind: Hostname, name: secure.example, port: 443}]
  - name: admin
    matches: [{path: {value: /admin}}]
    backendRefs: [{group: networking.istio.io, kind: Hostname, name: secure.example, port: 443}]
