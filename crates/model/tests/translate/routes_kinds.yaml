# Routes of the other kinds, several kinds at one port, and hosts of ServiceEntries.
apiVersion: v1
kind: Namespace
metadata: {name: mesh, labels: {istio.io/use-waypoint: gate}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: gate, namespace: mesh}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE, allowedRoutes: {namespaces: {from: All}}}]
status: {addresses: [{type: IPAddress, value: 10.9.0.9}]}
---
apiVersion: v1
kind: Service
metadata: {name: echo, namespace: mesh}
spec: {clusterIP: 10.9.0.1, ports: [{port: 80, name: http}, {port: 7070, name: grpc}, {port: 443, name: tls}, {port: 5000}]}
---
# gRPC, with a nonexistent backend of weight 0.
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata: {name: calls, namespace: mesh}
spec:
  parentRefs: [{group: "", kind: Service, name: echo, port: 7070}]
  rules:
  - matches:
    - headers: [{name: X-Test-Case, value: set}]
    - method: {service: a.b.Echo, method: Say}
    - method: {type: RegularExpression, service: "a.*"}
    filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: x, value: "1"}]}}]
    backendRefs: [{name: echo, port: 7070, weight: 70}, {name: echo-v3, port: 7070, weight: 0}]
  - matches: [{method: {service: ""}}]
    filters: [{type: URLRewrite, urlRewrite: {}}]
    backendRefs: [{name: echo, port: 7070}]
---
# Precedence: GRPCRoute, HTTPRoute, TLSRoute, TCPRoute.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: requests, namespace: mesh}
spec:
  parentRefs:
  - {group: "", kind: Service, name: echo, port: 7070}
  - {group: "", kind: Service, name: echo}
  rules: [{backendRefs: [{name: echo, port: 80}]}]
---
apiVersion: gateway.networking.k8s.io/v1alpha3
kind: TLSRoute
metadata: {name: names, namespace: mesh, creationTimestamp: "2026-01-01T00:00:00Z"}
spec:
  parentRefs: [{group: "", kind: Service, name: echo, port: 443}, {group: "", kind: Service, name: echo, port: 80}]
  hostnames: [A.example.com, "*.example.org", 192.0.2.1]
  rules: [{backendRefs: [{name: echo, port: 443, weight: 3}, {name: gone, port: 443}]}]
---
apiVersion: gateway.networking.k8s.io/v1alpha2
kind: TCPRoute
metadata: {name: connections, namespace: mesh}
spec:
  parentRefs: [{group: "", kind: Service, name: echo, port: 443}]
  rules: [{backendRefs: [{name: echo, port: 5000}]}]
---
# Clients of another namespace have a separate route table, in which this is the only route.
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: connections, namespace: client}
spec:
  parentRefs: [{group: "", kind: Service, name: echo, namespace: mesh, port: 443}]
  rules: [{backendRefs: [{name: echo, namespace: mesh, port: 5000, weight: 2}, {name: echo, namespace: mesh, port: 1}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: two-rules, namespace: other}
spec:
  parentRefs: [{group: "", kind: Service, name: echo, namespace: mesh, port: 5000}]
  rules: [{backendRefs: [{name: echo, namespace: mesh, port: 5000}]}, {backendRefs: [{name: echo, namespace: mesh, port: 5000}]}]
---
# A host that two namespaces define: each resolves to its own.
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: api, namespace: mesh}
spec:
  hosts: [api.example.com, www.example.com]
  addresses: [192.0.2.10]
  resolution: STATIC
  ports: [{number: 80, name: http, protocol: HTTP}, {number: 53, name: dns, protocol: UDP}]
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: api, namespace: client, creationTimestamp: "2025-01-01T00:00:00Z"}
spec:
  hosts: [api.example.com]
  resolution: STATIC
  ports: [{number: 80, name: http2, protocol: HTTP2}, {number: 443, name: https, protocol: HTTPS}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: hosts, namespace: mesh}
spec:
  parentRefs: [{group: networking.istio.io, kind: ServiceEntry, name: api}]
  rules:
  - backendRefs: [{group: networking.istio.io, kind: Hostname, name: api.example.com, port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: hosts, namespace: client}
spec:
  parentRefs: [{group: networking.istio.io, kind: ServiceEntry, name: api, namespace: mesh}]
  rules:
  - backendRefs:
    - {group: networking.istio.io, kind: Hostname, name: api.example.com, port: 80}
    - {group: networking.istio.io, kind: Hostname, name: api.example.com, port: 443}
    - {group: networking.istio.io, kind: Hostname, name: www.example.com, port: 80}
---
# A TLSRoute without hostnames takes every connection, or the server names that no other TLSRoute has.
apiVersion: v1
kind: Service
metadata: {name: any, namespace: mesh}
spec: {clusterIP: 10.96.0.201, ports: [{name: tcp, port: 9000}, {name: tls, port: 443}]}
---
apiVersion: gateway.networking.k8s.io/v1alpha2
kind: TLSRoute
metadata: {name: any, namespace: mesh}
spec: {parentRefs: [{group: "", kind: Service, name: any}], rules: [{backendRefs: [{name: echo, port: 443}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: TLSRoute
metadata: {name: named, namespace: mesh}
spec: {parentRefs: [{group: "", kind: Service, name: any}], hostnames: [a.example], rules: [{backendRefs: [{name: any, port: 443}]}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data: {mesh: "serviceEntryVisibility: {defaultVisibility: PUBLIC}"}
