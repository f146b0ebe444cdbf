# Routes that are partly or wholly invalid, or cannot attach to their parent.
apiVersion: v1
kind: Namespace
metadata: {name: mesh, labels: {istio.io/use-waypoint: gate}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: gate, namespace: mesh}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE}]
status: {addresses: [{type: Hostname, value: gate.mesh.svc.cluster.local}]}
---
apiVersion: v1
kind: Service
metadata: {name: echo, namespace: mesh}
spec: {clusterIP: 10.9.0.1, ports: [{port: 80, name: http}, {port: 90, name: tcp-db}]}
---
apiVersion: v1
kind: Service
metadata: {name: alone, namespace: elsewhere}
spec: {clusterIP: 10.9.0.2, ports: [{port: 80, name: http}]}
---
# Some rules are valid. Requests that match the invalid ones get an error.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: partly, namespace: mesh, creationTimestamp: "2026-01-01T00:00:00Z"}
spec:
  parentRefs: [{group: "", kind: Service, name: echo, port: 80}]
  rules:
  - backendRefs: [{name: echo, port: 80}]
  - matches: [{path: {value: /a//b}}, {path: {value: /half}}]
    backendRefs: [{name: echo, port: 80}]
  - matches: [{path: {type: Glob, value: "/x*"}}]
    backendRefs: [{name: echo, port: 80}]
  - matches: [{path: {value: /both}}]
    filters: [{type: RequestRedirect, requestRedirect: {}}]
    backendRefs: [{name: echo, port: 80}]
  - matches: [{path: {value: /times}}]
    timeouts: {request: 1s, backendRequest: 2s}
    backendRefs: [{name: echo, port: 80, weight: 1000001}]
  - matches: [{path: {value: /future}}]
    rateLimit: {perSecond: 1}
    backendRefs: [{name: echo, port: 80, filters: [{type: ExternalAuth, externalAuth: {protocol: GRPC}}]}]
---
# An invalid rate limit fails closed.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: unlimited, namespace: clients, annotations: {culvert.io/rate-limit: 10 a minute}}
spec:
  parentRefs: [{group: "", kind: Service, name: echo, namespace: mesh, port: 80}]
  rules:
  - matches: [{path: {value: /limited}}]
    backendRefs: [{name: echo, namespace: mesh, port: 80}]
---
# No rule is valid.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: never, namespace: elsewhere}
spec:
  parentRefs: [{group: "", kind: Service, name: alone}]
  rules:
  - filters:
    - {type: RequestRedirect, requestRedirect: {}}
    - {type: URLRewrite, urlRewrite: {}}
---
# Too many rules: all requests for the route get an error.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: many, namespace: clients}
spec:
  parentRefs: [{group: "", kind: Service, name: echo, namespace: mesh, port: 80}]
  rules: [{}, {}, {}, {}, {}, {}, {}, {}, {}, {}, {}, {}, {}, {}, {}, {}, {}]
---
# Parents with an unknown port, port name or service, or without an HTTP port. A Gateway parent is left to other controllers.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: misplaced, namespace: mesh}
spec:
  parentRefs:
  - {group: "", kind: Service, name: echo, port: 81}
  - {group: "", kind: Service, name: echo, sectionName: web}
  - {group: "", kind: Service, name: echo, port: 80, sectionName: tcp-db}
  - {group: "", kind: Service, name: echo, port: 90}
  - {group: "", kind: Service, name: gone}
  - {name: gate}
  rules:
  - backendRefs: [{name: echo, port: 80}]
