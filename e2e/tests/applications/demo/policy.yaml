# SPDX-License-Identifier: Apache-2.0
# At the waypoint: only frontend may call orders, and not /admin.
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: orders-http}
spec:
  targetRefs: [{group: "", kind: Service, name: orders}]
  rules:
  - from: [{source: {principals: [cluster.local/ns/demo/sa/frontend]}}]
    to: [{operation: {methods: [GET], notPaths: ["/admin*"]}}]
---
# At the pods: deny connections that bypass the waypoint.
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: orders-pods}
spec:
  selector: {matchLabels: {app: orders}}
  rules:
  - from: [{source: {principals: [cluster.local/ns/demo/sa/waypoint]}}]
