# Istio traffic rules for services behind a waypoint: the waypoint configuration and the resource status.
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {istio.io/use-waypoint: gate}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: gate, namespace: shop}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE}]
status: {addresses: [{type: Hostname, value: gate.shop.svc.cluster.local}]}
---
apiVersion: v1
kind: Service
metadata: {name: books, namespace: shop}
spec:
  clusterIP: 10.9.0.1
  selector: {app: books}
  ports: [{port: 80, name: http}, {port: 9000, name: tcp}]
---
apiVersion: v1
kind: Service
metadata: {name: audit, namespace: shop, labels: {istio.io/use-waypoint: none}}
spec: {clusterIP: 10.9.0.2, ports: [{port: 8080, name: http}]}
---
apiVersion: v1
kind: Pod
metadata: {name: books-1, namespace: shop, labels: {app: books, version: v1}}
spec: {containers: [{name: books}]}
status: {phase: Running, podIP: 10.1.0.1}
---
apiVersion: v1
kind: Pod
metadata: {name: books-2, namespace: shop, labels: {app: books, version: v2}}
spec: {containers: [{name: books}]}
status: {phase: Running, podIP: 10.1.0.2}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: books, namespace: shop}
spec:
  host: books
  trafficPolicy:
    loadBalancer: {simple: ROUND_ROBIN, localityLbSetting: {enabled: true}}
    outlierDetection: {consecutiveGatewayErrors: 3, baseEjectionTime: 1m, maxEjectionPercent: 50}
    connectionPool: {tcp: {maxConnections: 10, connectTimeout: 0.5s}, http: {http1MaxPendingRequests: 5}}
    portLevelSettings: [{port: {number: 9000}, loadBalancer: {consistentHash: {useSourceIp: true}}}]
  subsets:
  - {name: v1, labels: {version: v1}}
  - name: v2
    labels: {version: v2}
    trafficPolicy: {loadBalancer: {simple: RANDOM}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: books, namespace: shop, creationTimestamp: "2026-01-01T00:00:10Z", annotations: {culvert.io/rate-limit: 5/1s; by=identity}}
spec:
  hosts: [books]
  http:
  - name: testers
    match:
    - {uri: {prefix: /api/}, headers: {x-user: {exact: anna}}, withoutHeaders: {x-old: {}}, sourceNamespace: tests}
    - {uri: {prefix: /beta}, ignoreUriCase: true, authority: {prefix: books}, port: 80}
    - {sourceLabels: {app: web}}
    route: [{destination: {host: books, subset: v2}, headers: {response: {add: {x-from: v2}}}}]
    timeout: 2.5s
    retries: {attempts: 3, perTryTimeout: 1s, retryOn: "gateway-error,reset,unavailable"}
  - match: [{uri: {prefix: /old/}}]
    rewrite: {uri: /new/, authority: new.example}
    route: [{destination: {host: books}}]
  - match: [{uri: {exact: /moved}}]
    redirect: {uri: /there, authority: "there.example:8443", scheme: https}
  - match: [{uri: {prefix: /slow}}]
    fault:
      delay: {fixedDelay: 1s, percentage: {value: 10}}
      abort: {grpcStatus: UNAVAILABLE, percentage: {value: 0.1}}
    route: [{destination: {host: books}}]
  - match: [{uri: {prefix: /odd}}]
    fault: {delay: {exponentialDelay: 1s}, abort: {httpStatus: 99}}
    route: [{destination: {host: books}}]
  - match: [{uri: {exact: /tea}}]
    directResponse: {status: 418, body: {bytes: c2hvcnQgYW5kIHN0b3V0}}
    headers: {response: {set: {x-tea: "yes"}}}
  - match: [{uri: {regex: "/v[0-9]+/.*"}}]
    rewrite: {uriRegexRewrite: {match: "^/v([0-9]+)/(.*)$", rewrite: '/\2/of/\1'}}
    corsPolicy:
      allowOrigins: [{exact: "https://a.example"}, {prefix: "https://b."}, {regex: "https://[cd]"}]
      unmatchedPreflights: FORWARD
    route: [{destination: {host: books}}]
  - name: reviews
    match: [{uri: {prefix: /reviews}}]
    delegate: {name: reviews, namespace: reviewers}
    timeout: 5s
    mirror: {host: audit}
  - match: [{uri: {prefix: /hidden}}]
    delegate: {name: hidden, namespace: reviewers}
  - route:
    - {destination: {host: books.shop.svc.cluster.local, subset: v1}, weight: 90}
    - {destination: {host: books, subset: v3}, weight: 10}
    mirror: {host: audit}
    mirrorPercentage: {value: 0.5}
  tcp:
  - match: [{port: 9000}]
    route: [{destination: {host: books, port: {number: 9000}, subset: v1}}]
---
# A delegate VirtualService.
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: reviews, namespace: reviewers}
spec:
  http:
  - name: best
    match: [{uri: {prefix: /reviews/best}}, {uri: {prefix: /other}}]
    timeout: 1s
    route: [{destination: {host: books.shop.svc.cluster.local, subset: v2}}]
  - match: [{uri: {exact: /elsewhere}}]
    directResponse: {status: 200}
  - route: [{destination: {host: books.shop.svc.cluster.local}}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: hidden, namespace: reviewers}
spec:
  exportTo: ["."]
  http: [{directResponse: {status: 200}}]
---
# A wildcard host: a rule for the exact host takes precedence, and visibility is restricted.
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: domain, namespace: shop}
spec:
  hosts: [a.domain.example, b.domain.example]
  addresses: [10.8.0.2]
  resolution: STATIC
  endpoints: [{address: 192.0.2.2}]
  ports: [{number: 80, name: http, protocol: HTTP}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: domain, namespace: shop, creationTimestamp: "2026-01-01T00:00:01Z"}
spec:
  hosts: ["*.domain.example"]
  http: [{timeout: 7s, route: [{destination: {host: a.domain.example}}]}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: domain-b, namespace: shop, creationTimestamp: "2026-01-01T00:00:02Z"}
spec:
  hosts: [b.domain.example]
  http: [{match: [{uri: {prefix: /b}}], timeout: 8s, route: [{destination: {host: b.domain.example}}]}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: domain-unseen, namespace: shop}
spec:
  hosts: ["*"]
  exportTo: [elsewhere]
  http: [{directResponse: {status: 500}}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: domain, namespace: shop}
spec: {host: "*.domain.example", trafficPolicy: {loadBalancer: {simple: RANDOM}, outlierDetection: {interval: 5s}}}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: domain-b, namespace: shop}
spec: {host: b.domain.example, trafficPolicy: {loadBalancer: {simple: ROUND_ROBIN}}}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: domain-unseen, namespace: shop}
spec: {host: a.domain.example, exportTo: ["~"], trafficPolicy: {tls: {mode: SIMPLE}}}
---
# An HTTPRoute takes precedence where both apply. The VirtualService still applies to the TCP port.
apiVersion: v1
kind: Service
metadata: {name: both, namespace: shop}
spec: {clusterIP: 10.9.0.3, ports: [{port: 80, name: http}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: both, namespace: shop}
spec:
  parentRefs: [{group: "", kind: Service, name: both}]
  rules: [{backendRefs: [{name: both, port: 80}]}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: both, namespace: shop}
spec:
  hosts: [both, "*far.example.com"]
  http: [{route: [{destination: {host: nowhere}}]}]
---
# Unsupported TLS settings block the traffic instead of sending it in plaintext.
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: far, namespace: shop}
spec:
  hosts: [far.example.com]
  addresses: [10.8.0.1]
  resolution: STATIC
  endpoints: [{address: 192.0.2.1}]
  ports: [{number: 443, name: http, protocol: HTTP}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: far, namespace: shop}
spec: {host: far.example.com, trafficPolicy: {tls: {mode: SIMPLE, insecureSkipVerify: true}}}
---
# TLS origination by the waypoint: to a port that is declared as TLS, and to one that is not.
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: secure, namespace: shop}
spec:
  hosts: [secure.example.com]
  addresses: [10.8.0.3]
  resolution: STATIC
  endpoints: [{address: 192.0.2.3}]
  ports: [{number: 80, name: http, protocol: HTTP, targetPort: 443}, {number: 443, name: https, protocol: HTTPS}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: secure, namespace: shop}
spec:
  host: secure.example.com
  trafficPolicy:
    tls: {mode: MUTUAL, credentialName: secure, subjectAltNames: [other.example.com]}
    loadBalancer: {localityLbSetting: {distribute: [{from: "us/*", to: {"us/*": 90, "eu/a/*": 10}}]}}
    portLevelSettings:
    - port: {number: 80}
      tls: {mode: SIMPLE}
      loadBalancer: {localityLbSetting: {failover: [{from: us, to: eu}]}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: secure, namespace: shop}
spec:
  hosts: [secure.example.com]
  http: [{match: [{port: 80}], route: [{destination: {host: secure.example.com, port: {number: 443}}}]}]
---
# HTTP requests to a TLS port without TLS origination are never sent in plaintext. Opaque TCP is allowed.
apiVersion: v1
kind: Service
metadata: {name: sealed, namespace: shop}
spec: {clusterIP: 10.9.0.9, ports: [{port: 80, name: http}, {port: 443, name: https}, {port: 90, name: tcp}]}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: sealed, namespace: shop}
spec:
  hosts: [sealed]
  http:
  - {match: [{port: 80}], route: [{destination: {host: sealed, port: {number: 443}}}], mirror: {host: sealed, port: {number: 443}}}
  tcp:
  - {match: [{port: 90}], route: [{destination: {host: sealed, port: {number: 443}}}]}
---
apiVersion: v1
kind: Service
metadata: {name: filtered, namespace: shop}
spec: {clusterIP: 10.9.0.4, ports: [{port: 80, name: http}, {port: 81, name: http-open}, {port: 90, name: tcp}]}
---
apiVersion: extensions.istio.io/v1alpha1
kind: WasmPlugin
metadata: {name: closed, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: filtered}]
  url: oci://registry.example/auth
  match: [{ports: [{number: 80}, {number: 90}]}]
---
apiVersion: extensions.istio.io/v1alpha1
kind: WasmPlugin
metadata: {name: open, namespace: shop}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: gate}]
  url: oci://registry.example/stats
  failStrategy: FAIL_OPEN
---
# The plugin also blocks traffic that is addressed to a workload.
apiVersion: extensions.istio.io/v1alpha1
kind: WasmPlugin
metadata: {name: pods, namespace: shop}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: gate}]
  url: oci://registry.example/pods
  match: [{ports: [{number: 7000}]}]
