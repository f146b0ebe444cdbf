# SPDX-License-Identifier: Apache-2.0
# A site of Istio's Gateway. Its route matches every path, so the solver's Ingress must take precedence.
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: shop, namespace: shop}
spec:
  selector: {istio: ingressgateway}
  servers:
  - port: {name: http, number: 80, protocol: HTTP}
    hosts: [shop.example.com]
  - port: {name: https, number: 443, protocol: HTTPS}
    hosts: [shop.example.com]
    tls: {mode: SIMPLE, credentialName: site}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: web, namespace: shop}
spec:
  hosts: [shop.example.com]
  gateways: [shop]
  http: [{route: [{destination: {host: web, port: {number: 80}}}]}]
