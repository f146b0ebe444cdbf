# SPDX-License-Identifier: Apache-2.0
# The first cluster's network, and the east-west gateway into the second, which listens on the address of node-b.
apiVersion: v1
kind: Namespace
metadata: {name: istio-system, labels: {topology.istio.io/network: network-1}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: network-2
  namespace: istio-system
  labels: {topology.istio.io/network: network-2}
  annotations: {gateway.istio.io/service-account: istio-eastwestgateway}
spec:
  gatewayClassName: istio-remote
  addresses: [{type: IPAddress, value: 10.77.0.2}]
  listeners: [{name: cross-network, port: 15008, protocol: HBONE, tls: {mode: Terminate}}]
---
# A remote workload that backs services of both clusters. It has no address that is routable from this network.
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: vault-far, namespace: shop, labels: {app: vault}}
spec: {network: network-2, serviceAccount: vault}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: web-far, namespace: shop, labels: {app: web}}
spec: {network: network-2, serviceAccount: web}
---
# Prefers the nearest endpoints.
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop, annotations: {networking.istio.io/traffic-distribution: PreferClose}}
spec:
  selector: {app: web}
  clusterIP: 10.96.0.10
  clusterIPs: [10.96.0.10, "fd96::10"]
  ipFamilies: [IPv4, IPv6]
  ipFamilyPolicy: PreferDualStack
  ports:
  - {name: http, port: 80, targetPort: 8080}
  - {name: tcp-echo, port: 9000}
  - {name: tcp-greet, port: 9001}
  - {name: tcp-sink, port: 9002}
  - {name: tcp-finish-first, port: 9003}
