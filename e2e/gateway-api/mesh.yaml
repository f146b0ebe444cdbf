# SPDX-License-Identifier: Apache-2.0
# The waypoint for the mesh tests. The suite labels the namespace.
apiVersion: v1
kind: Namespace
metadata: {name: gateway-conformance-mesh}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: waypoint, namespace: gateway-conformance-mesh}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE}]
