# linkerd: on
# Linkerd's routes, ServiceProfiles, annotations and rate limits, with and without a waypoint.
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {istio.io/use-waypoint: gate}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: gate, namespace: shop}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: IPAddress, value: 10.9.0.9}]}
---
apiVersion: v1
kind: Service
metadata:
  name: cart
  namespace: shop
  annotations:
    retry.linkerd.io/http: gateway-error,302
    retry.linkerd.io/timeout: 400ms
    retry.linkerd.io/limt: "2"
    timeout.linkerd.io/request: 1m
    timeout.linkerd.io/response: 1.5s
    timeout.linkerd.io/idle: 5s
    balancer.linkerd.io/failure-accrual: unified
    balancer.alpha.linkerd.io/penalize-failures: "true"
spec: {clusterIP: 10.9.0.1, ports: [{name: http, port: 80}, {name: grpc, port: 81}, {name: tcp, port: 82}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata: {name: calls, namespace: shop, annotations: {retry.linkerd.io/grpc: "internal,Unavailable", retry.linkerd.io/http: 5xx}}
spec:
  parentRefs: [{group: core, kind: Service, name: cart, port: 81}]
  rules: [{matches: [{method: {service: shop.Cart}}]}]
---
# A consumer route.
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: patient, namespace: web}
spec:
  parentRefs: [{group: core, kind: Service, namespace: shop, name: cart, port: 80}, {group: core, kind: Service, name: gone}]
  hostnames: [cart.shop]
  rules: [{timeouts: {request: 100000ms, backendRequest: 1.5s}}]
---
apiVersion: v1
kind: Service
metadata: {name: books, namespace: shop, annotations: {timeout.linkerd.io/request: 1s}}
spec: {clusterIP: 10.9.0.2, ports: [{name: http, port: 80}, {port: 82}]}
---
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: replaced, namespace: shop}
spec: {parentRefs: [{group: core, kind: Service, name: books, port: 80}]}
---
apiVersion: linkerd.io/v1alpha2
kind: ServiceProfile
metadata: {name: books.shop.svc.cluster.local, namespace: shop}
spec:
  opaquePorts: ["82"]
  dstOverrides:
  - {authority: cart.shop.svc.cluster.local, weight: 900m}
  - {authority: "gone.shop.svc.cluster.local:80", weight: 0.1}
  - {authority: cart.shop.svc.cluster.local, weight: heavy}
  routes:
  - name: GET /books
    condition: {method: GET, not: {pathRegex: /admin/.*}}
    isRetryable: true
    timeout: 300ms
    responseClasses: [{condition: {not: {status: {min: 503, max: 504}}}, isFailure: false}]
  - {name: unclosed, condition: {pathRegex: "(a"}}
  - {name: empty, condition: {}}
  - {name: late, condition: {method: GET}, timeout: soon}
---
# No waypoint.
apiVersion: v1
kind: Service
metadata:
  name: plain
  namespace: web
  annotations: {retry.linkerd.io/limit: "2", balancer.linkerd.io/failure-accrual-consecutive-max-failures: "3"}
spec: {clusterIP: 10.9.0.3, ports: [{name: http, port: 80}]}
---
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: plain, namespace: web}
spec: {parentRefs: [{group: core, kind: Service, name: plain}]}
---
apiVersion: linkerd.io/v1alpha2
kind: ServiceProfile
metadata: {name: plain.web.svc.cluster.local, namespace: shop}
spec:
  retryBudget: {retryRatio: 0.1, minRetriesPerSecond: 1, ttl: 2m}
  routes: [{name: all, condition: {pathRegex: .*}, isRetryable: true}]
---
apiVersion: linkerd.io/v1alpha2
kind: ServiceProfile
metadata: {name: api.example.com, namespace: shop}
---
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {name: plain, namespace: web}
spec: {podSelector: {}, port: 80}
---
apiVersion: policy.linkerd.io/v1alpha1
kind: HTTPLocalRateLimitPolicy
metadata: {name: older, namespace: web, creationTimestamp: "2025-01-01T00:00:00Z"}
spec: {targetRef: {group: policy.linkerd.io, kind: Server, name: plain}, total: {requestsPerSecond: 10}}
---
apiVersion: policy.linkerd.io/v1alpha1
kind: HTTPLocalRateLimitPolicy
metadata: {name: newer, namespace: web, creationTimestamp: "2026-01-01T00:00:00Z"}
spec: {targetRef: {group: policy.linkerd.io, kind: Server, name: plain}, total: {requestsPerSecond: 20}}
---
apiVersion: policy.linkerd.io/v1alpha1
kind: HTTPLocalRateLimitPolicy
metadata: {name: orphan, namespace: web}
spec: {targetRef: {group: policy.linkerd.io, kind: Server, name: gone}, total: {requestsPerSecond: 20}}
---
apiVersion: policy.linkerd.io/v1alpha1
kind: HTTPLocalRateLimitPolicy
metadata: {name: zero, namespace: web}
spec: {targetRef: {group: policy.linkerd.io, kind: Server, name: plain}, total: {requestsPerSecond: 0}}
