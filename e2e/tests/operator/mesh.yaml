# SPDX-License-Identifier: Apache-2.0
# Only the random meshes change the pods of `web` and their policies. The other tests use the pod `fixed`.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: waypoint, namespace: shop}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge, namespace: shop}
spec: {gatewayClassName: istio, addresses: [{value: 10.77.3.20}], listeners: [{name: http, port: 80, protocol: HTTP}]}
---
apiVersion: v1
kind: Pod
metadata: {name: fixed, namespace: shop, labels: {app: fixed}}
spec:
  nodeName: node-b
  containers:
  - {name: app, image: culvert/app, env: [{name: DATABASE, value: secret-in-a-variable}], readinessProbe: {httpGet: {path: /healthz, port: 8080}}}
---
apiVersion: v1
kind: Service
metadata: {name: fixed, namespace: shop, labels: {istio.io/use-waypoint: waypoint, istio.io/ingress-use-waypoint: "true"}}
spec: {selector: {app: fixed}, ports: [{name: http, port: 80, targetPort: 8080}, {name: tcp, port: 6379, targetPort: 9000}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: fixed, namespace: shop}
spec:
  parentRefs: [{name: edge}]
  hostnames: [fixed.example]
  rules:
  - filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: x-tenant, value: secret-in-a-route}]}}]
    backendRefs: [{name: fixed, port: 80}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: fixed, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: fixed}]
  action: DENY
  rules:
  - to: [{operation: {ports: ["80"], paths: [/admin]}}]
  - to: [{operation: {ports: ["6379"]}}]
---
apiVersion: v1
kind: Secret
metadata: {name: fixed, namespace: shop}
stringData: {password: secret-in-a-secret}
