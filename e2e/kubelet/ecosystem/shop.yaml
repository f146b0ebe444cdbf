# SPDX-License-Identifier: Apache-2.0
# A gateway in front of the server, and a pod that keeps calling the server, the gateway and Flagger's site.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: edge
  namespace: shop
  annotations: {networking.istio.io/service-type: ClusterIP}
spec:
  gatewayClassName: istio
  listeners: [{name: http, port: 80, protocol: HTTP}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: server, namespace: shop}
spec:
  parentRefs: [{name: edge}]
  rules: [{backendRefs: [{name: server, port: 80}]}]
---
apiVersion: v1
kind: Pod
metadata: {name: caller, namespace: shop, labels: {app: caller}}
spec:
  nodeName: node-a
  terminationGracePeriodSeconds: 1
  containers:
  - name: curl
    image: registry.invalid/curl:1
    command: [bash, -c, 'while sleep 1; do curl -s -m 5 server.shop edge-istio.shop "site.shop/[1-5]" >/dev/null; done']
