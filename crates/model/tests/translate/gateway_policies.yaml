# The policies that apply to ingress gateways. The waypoint in the same namespace gets none of them.
apiVersion: v1
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data:
  mesh: |
    defaultConfig: {gatewayTopology: {numTrustedProxies: 1}}
    extensionProviders: [{name: authz, envoyExtAuthzGrpc: {service: authz.edge.svc.cluster.local, port: 9000}}]
---
apiVersion: v1
kind: Pod
metadata:
  name: manual
  namespace: edge
  labels: {istio: ingressgateway}
  annotations: {proxy.istio.io/config: "gatewayTopology: {numTrustedProxies: 2, proxyProtocol: {}}"}
spec: {containers: [{name: istio-proxy, env: [{name: PROXY_MODE, value: gateway}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: managed, namespace: edge}
spec: {gatewayClassName: istio, listeners: [{name: http, port: 80, protocol: HTTP}]}
status: {addresses: [{type: IPAddress, value: 192.0.2.1}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: waypoint, namespace: edge}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: IPAddress, value: 10.96.0.9}]}
---
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: more, namespace: edge}
spec:
  selector: {gateway.networking.k8s.io/gateway-name: managed}
  servers:
  - {port: {number: 80, name: taken, protocol: HTTP}, hosts: ["*"]}
  - {port: {number: 81, name: free, protocol: HTTP}, hosts: ["*"]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: mesh-wide, namespace: istio-system}
spec: {action: DENY, rules: [{to: [{operation: {ports: ["22"]}}]}]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: elsewhere, namespace: shop}
spec: {selector: {matchLabels: {istio: ingressgateway}}}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: custom, namespace: edge}
spec:
  selector: {matchLabels: {istio: ingressgateway}}
  action: CUSTOM
  provider: {name: authz}
  rules: [{to: [{operation: {paths: [/admin]}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: by-reference, namespace: edge}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: managed}]
  rules: [{from: [{source: {remoteIpBlocks: [192.0.2.0/24]}}]}]
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: jwt, namespace: edge}
spec: {selector: {matchLabels: {istio: ingressgateway}}, jwtRules: [{issuer: a, jwksUri: "https://example.com/keys"}]}
---
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: logs, namespace: edge}
spec: {selector: {matchLabels: {istio: ingressgateway}}, accessLogging: [{match: {mode: CLIENT}, providers: [{name: envoy}]}]}
---
apiVersion: extensions.istio.io/v1alpha1
kind: WasmPlugin
metadata: {name: filter, namespace: edge}
spec: {selector: {matchLabels: {istio: ingressgateway}}, url: "oci://example.com/a", match: [{ports: [{number: 8443}]}]}
