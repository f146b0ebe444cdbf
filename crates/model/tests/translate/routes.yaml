# HTTPRoutes for mesh services: the waypoint configuration and the route status.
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
metadata: {name: gate, namespace: mesh, labels: {gateway.istio.io/managed: istio.io-mesh-controller}}
spec: {clusterIP: 10.9.0.9, ports: [{port: 15008, name: mesh}]}
---
apiVersion: v1
kind: Service
metadata: {name: echo, namespace: mesh}
spec:
  clusterIP: 10.9.0.1
  ports: [{port: 80, name: http}, {port: 8080, appProtocol: kubernetes.io/ws}, {port: 53, name: dns, protocol: UDP}]
---
apiVersion: v1
kind: Service
metadata: {name: echo-v1, namespace: mesh}
spec:
  clusterIP: 10.9.0.2
  ports: [{port: 80, name: http}, {port: 8080, name: http-alt}, {port: 443, name: https}]
---
apiVersion: v1
kind: Service
metadata: {name: echo-v2, namespace: mesh}
spec:
  clusterIP: 10.9.0.3
  ports: [{port: 80, name: http}, {port: 8080, name: http-alt}, {port: 7070, name: grpc}]
---
# The parent and the backends use different ports.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: matching, namespace: mesh, generation: 4, creationTimestamp: "2026-01-01T00:00:10Z"}
spec:
  parentRefs: [{group: "", kind: Service, name: echo, port: 80}]
  rules:
  - matches: [{path: {type: PathPrefix, value: /}}, {headers: [{name: version, value: one}]}]
    backendRefs: [{name: echo-v1, port: 8080}]
  - matches: [{path: {value: /v2/}}, {headers: [{name: version, value: two}]}]
    backendRefs: [{name: echo-v2, port: 8080}]
---
# Weights, a rule name, and filters on the rule and on a backend. Merged with the route above.
apiVersion: gateway.networking.k8s.io/v1beta1
kind: HTTPRoute
metadata: {name: all-of-it, namespace: mesh, creationTimestamp: "2026-01-01T00:00:05Z", annotations: {culvert.io/rate-limit: "100/1m; burst=20; by=header:X-Key"}}
spec:
  hostnames: [ignored.example.com]
  parentRefs: [{group: "", kind: Service, name: echo, sectionName: http}]
  rules:
  - name: weights
    matches:
    - path: {type: Exact, value: /split}
      method: GET
      headers: [{name: X-One, value: "1"}, {name: x-one, value: "2"}, {type: RegularExpression, name: y, value: "a+"}]
      queryParams: [{name: q, value: "1"}, {type: RegularExpression, name: r, value: "[0-9]+"}]
    filters:
    - {type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: a, value: "1"}], add: [{name: b, value: "2"}], remove: [c]}}
    - {type: ResponseHeaderModifier, responseHeaderModifier: {remove: [server]}}
    - {type: RequestMirror, requestMirror: {backendRef: {name: echo-v2, port: 80}, fraction: {numerator: 1, denominator: 3}}}
    - {type: RequestMirror, requestMirror: {backendRef: {name: gone, port: 80}}}
    backendRefs:
    - {name: echo-v1, port: 80, weight: 70}
    - name: echo-v2
      port: 80
      weight: 30
      filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: Backend, value: v2}]}}]
    - {name: echo-v3, port: 80, weight: 0}
    timeouts: {request: 10s, backendRequest: 1500ms}
    retry: {codes: [503], attempts: 3, backoff: 25ms}
    sessionPersistence: {sessionName: sticky, absoluteTimeout: 1h, cookieConfig: {lifetimeType: Permanent}}
  - matches: [{path: {type: PathPrefix, value: /old}}]
    filters: [{type: URLRewrite, urlRewrite: {hostname: new.example.com, path: {type: ReplacePrefixMatch, replacePrefixMatch: /new}}}]
    backendRefs: [{name: echo-v1, port: 80}]
  - matches: [{path: {type: Exact, value: /moved}}]
    filters: [{type: RequestRedirect, requestRedirect: {scheme: https, hostname: example.org, port: 8443, statusCode: 308, path: {type: ReplaceFullPath, replaceFullPath: /there}}}]
  - matches: [{path: {type: RegularExpression, value: "/cors/.*"}}]
    filters: [{type: CORS, cors: {allowOrigins: ["https://*.example.com"], allowMethods: [GET], allowCredentials: true}}]
    backendRefs: [{name: echo-v1, port: 80}]
---
# A consumer route: applies only to clients in the route's namespace.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: consumer, namespace: client}
spec:
  parentRefs: [{group: "", kind: Service, name: echo, namespace: mesh, port: 80}]
  rules:
  - backendRefs: [{name: echo-v1, namespace: mesh, port: 80}]
---
# A parent without a port applies to all ports. A rule without backends.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: nowhere, namespace: mesh}
spec:
  parentRefs: [{group: "", kind: Service, name: echo-v2}]
  rules:
  - matches: [{path: {value: /omitted}}]
  - matches: [{path: {value: /empty}}]
    backendRefs: []
  - matches: [{path: {value: /weightless}}]
    backendRefs: [{name: gone, port: 80, weight: 0}]
---
# Unresolvable and invalid backend references: their share of requests gets an error.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: unresolved, namespace: mesh}
spec:
  parentRefs: [{group: "", kind: Service, name: echo-v1, port: 80}]
  rules:
  - backendRefs:
    - {group: example.com, kind: Bucket, name: b, port: 80}
    - {name: gone, port: 80}
    - {name: echo-v2, port: 81}
    - {name: echo-v2}
    - {name: echo-v2.mesh, port: 80}
    - {name: echo-v1, port: 443}
    - {group: networking.istio.io, kind: Hostname, name: nobody.example.com, port: 80}
    - {group: networking.istio.io, kind: Hostname, name: Echo.mesh.svc.cluster.local, port: 80}
  - filters: [{type: ExtensionRef, extensionRef: {group: example.com, kind: Limit, name: l}}]
    backendRefs: [{name: echo-v2, port: 80}]
