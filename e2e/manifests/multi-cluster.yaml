# SPDX-License-Identifier: Apache-2.0
# Applied to each of two clusters: its network, and the global services. `web` runs in both clusters and prefers the
# nearest endpoints; `vault` runs only in the second.
apiVersion: v1
kind: Namespace
metadata: {name: istio-system, labels: {topology.istio.io/network: $(LAB_NETWORK)}}
---
apiVersion: v1
kind: Service
metadata:
  name: web
  namespace: shop
  labels: {istio.io/global: "true"}
  annotations: {networking.istio.io/traffic-distribution: PreferClose}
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
---
apiVersion: v1
kind: Service
metadata:
  name: vault
  namespace: shop
  labels: {istio.io/global: "true"}
spec:
  selector: {app: vault}
  clusterIP: 10.96.0.20
  clusterIPs: [10.96.0.20, "fd96::20"]
  ipFamilies: [IPv4, IPv6]
  ipFamilyPolicy: PreferDualStack
  ports:
  - {name: http, port: 80, targetPort: 8080}
  - {name: tcp-echo, port: 9000}
  - {name: tcp-greet, port: 9001}
  - {name: tcp-sink, port: 9002}
  - {name: tcp-finish-first, port: 9003}
