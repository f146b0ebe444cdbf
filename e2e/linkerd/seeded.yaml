# SPDX-License-Identifier: Apache-2.0
# The objects that both control planes are asked about.
---
apiVersion: v1
kind: Namespace
metadata: {name: seeded, annotations: {linkerd.io/inject: enabled}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: books, namespace: seeded}
---
apiVersion: v1
kind: Pod
metadata: {name: books, namespace: seeded, labels: {app: books}}
spec:
  serviceAccountName: books
  nodeName: node-a
  hostname: first
  subdomain: members
  containers:
  - name: app
    image: culvert/app
    args: [web=8000]
    ports: [{name: http, containerPort: 8000, hostPort: 7777}, {containerPort: 3306}]
    readinessProbe: {httpGet: {path: /healthz, port: 8000}}
---
apiVersion: v1
kind: Service
metadata: {name: books, namespace: seeded}
spec:
  selector: {app: books}
  ports:
  - {name: tcp, port: 80, targetPort: 8000}
  - {name: a, port: 81, targetPort: 8001, appProtocol: http}
  - {name: b, port: 82, targetPort: 8002}
  - {name: https, port: 83, targetPort: 8003}
  - {name: c, port: 3306}
---
apiVersion: v1
kind: Service
metadata: {name: retried, namespace: seeded, annotations: {retry.linkerd.io/http: 5xx, timeout.linkerd.io/request: 3s, balancer.linkerd.io/failure-accrual: consecutive}}
spec:
  selector: {app: books}
  ports: [{port: 80, targetPort: 8000}]
---
apiVersion: v1
kind: Service
metadata: {name: profiled, namespace: seeded}
spec:
  selector: {app: books}
  ports: [{port: 80, targetPort: 8000}]
---
apiVersion: v1
kind: Service
metadata: {name: members, namespace: seeded}
spec:
  clusterIP: None
  selector: {app: books}
  ports: [{port: 8000}]
---
apiVersion: v1
kind: Service
metadata: {name: hinted, namespace: seeded}
spec:
  ports: [{name: http, port: 80, targetPort: 8000}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: hinted, namespace: seeded, labels: {kubernetes.io/service-name: hinted}}
addressType: IPv4
ports: [{name: http, port: 8000}]
endpoints:
- {addresses: [10.77.9.1], conditions: {ready: true}, hints: {forZones: [{name: zone-a}]}}
- {addresses: [10.77.9.2], conditions: {ready: true}, hints: {forZones: [{name: zone-b}]}}
---
apiVersion: linkerd.io/v1alpha2
kind: ServiceProfile
metadata: {name: profiled.seeded.svc.cluster.local, namespace: seeded}
spec:
  routes: [{name: list, condition: {method: GET, pathRegex: /books}, isRetryable: true, timeout: 2s}]
  retryBudget: {retryRatio: 0.5, minRetriesPerSecond: 3, ttl: 20s}
---
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {name: plain, namespace: seeded}
spec:
  podSelector: {matchLabels: {app: books}}
  port: http
---
apiVersion: policy.linkerd.io/v1alpha1
kind: MeshTLSAuthentication
metadata: {name: store, namespace: seeded}
spec:
  identityRefs: [{kind: Namespace, name: store}]
---
apiVersion: policy.linkerd.io/v1alpha1
kind: NetworkAuthentication
metadata: {name: office, namespace: seeded}
spec:
  networks: [{cidr: 10.0.0.0/8, except: [10.1.0.0/16]}]
---
apiVersion: policy.linkerd.io/v1alpha1
kind: AuthorizationPolicy
metadata: {name: plain, namespace: seeded}
spec:
  targetRef: {group: policy.linkerd.io, kind: Server, name: plain}
  requiredAuthenticationRefs: [{group: policy.linkerd.io, kind: MeshTLSAuthentication, name: store}, {group: policy.linkerd.io, kind: NetworkAuthentication, name: office}]
---
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {name: routed, namespace: seeded}
spec:
  podSelector: {matchLabels: {app: books}}
  port: 8001
  proxyProtocol: HTTP/1
---
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: edit, namespace: seeded}
spec:
  parentRefs: [{group: policy.linkerd.io, kind: Server, name: routed}]
  rules:
  - matches: [{path: {value: /edit}, method: POST, headers: [{name: x-role, value: editor}]}]
    filters: [{type: RequestHeaderModifier, requestHeaderModifier: {remove: [cookie]}}]
---
apiVersion: policy.linkerd.io/v1alpha1
kind: AuthorizationPolicy
metadata: {name: edit, namespace: seeded}
spec:
  targetRef: {group: policy.linkerd.io, kind: HTTPRoute, name: edit}
  requiredAuthenticationRefs: [{kind: ServiceAccount, name: books}]
---
apiVersion: policy.linkerd.io/v1alpha1
kind: HTTPLocalRateLimitPolicy
metadata: {name: routed, namespace: seeded}
spec:
  targetRef: {group: policy.linkerd.io, kind: Server, name: routed}
  total: {requestsPerSecond: 100}
  identity: {requestsPerSecond: 10}
---
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {name: audited, namespace: seeded}
spec:
  podSelector: {matchLabels: {app: books}}
  port: 8002
  proxyProtocol: gRPC
  accessPolicy: audit
---
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {name: raw, namespace: seeded}
spec:
  podSelector: {matchLabels: {app: books}}
  port: 8003
  proxyProtocol: opaque
---
apiVersion: policy.linkerd.io/v1beta1
kind: ServerAuthorization
metadata: {name: raw, namespace: seeded}
spec:
  server: {name: raw}
  client: {meshTLS: {identities: ['*']}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: producer, namespace: seeded, annotations: {timeout.linkerd.io/request: 4s}}
spec:
  parentRefs: [{group: core, kind: Service, name: books, namespace: seeded, port: 80}]
  rules:
  - matches: [{path: {value: /split}}]
    timeouts: {request: 9s, backendRequest: 1s}
    backendRefs: [{name: books, port: 83, weight: 9}, {name: retried, port: 80, weight: 1}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: consumer, namespace: store}
spec:
  parentRefs: [{group: core, kind: Service, name: books, namespace: seeded, port: 80}]
  rules:
  - matches: [{path: {type: Exact, value: /old}}]
    filters: [{type: RequestRedirect, requestRedirect: {hostname: elsewhere.example, statusCode: 301}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata: {name: calls, namespace: seeded, annotations: {retry.linkerd.io/grpc: unavailable}}
spec:
  parentRefs: [{group: core, kind: Service, name: books, namespace: seeded, port: 82}]
  rules:
  - matches: [{method: {service: shop.Books, method: List}}]
    backendRefs: [{name: books, port: 82}]
