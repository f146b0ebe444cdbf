# SPDX-License-Identifier: Apache-2.0
# Traffic rules, modelled on the examples in Istio's documentation.
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: books, namespace: shop}
spec:
  hosts: [books]
  http:
  - name: testers
    match:
    - headers: {end-user: {exact: anna}, cookie: {regex: '^(.*?;)?(user=anna)(;.*)?$'}}
      uri: {prefix: /api/}
      ignoreUriCase: true
      method: {exact: GET}
      authority: {prefix: books}
      scheme: {exact: http}
      queryParams: {page: {exact: "1"}}
      withoutHeaders: {x-old: {}}
      port: 8080
      sourceNamespace: shop
      gateways: [mesh]
    route:
    - destination: {host: books, subset: v2, port: {number: 8080}}
    rewrite: {uri: /v2/, authority: books.example}
    timeout: 2.5s
    retries: {attempts: 3, perTryTimeout: 1s, retryOn: "gateway-error,connect-failure,refused-stream,409", backoff: 25ms}
    headers:
      request: {set: {x-tested: "true"}, add: {x-trace: a}, remove: [x-secret]}
      response: {remove: [server]}
    corsPolicy:
      allowOrigins: [{exact: "https://shop.example"}]
      allowMethods: [GET, POST]
      allowHeaders: [x-cart]
      exposeHeaders: [x-page]
      maxAge: 24h
      allowCredentials: true
      unmatchedPreflights: IGNORE
  - name: slow
    match: [{uri: {exact: /slow}}]
    fault:
      delay: {percentage: {value: 100}, fixedDelay: 7s}
      abort: {percentage: {value: 0.1}, httpStatus: 503}
    route: [{destination: {host: books}}]
  - match: [{uri: {prefix: /old}}]
    redirect: {uri: /new, authority: new.example, redirectCode: 308, scheme: https, derivePort: FROM_PROTOCOL_DEFAULT}
  - match: [{uri: {prefix: /health}}]
    directResponse: {status: 200, body: {string: fine}}
  - route:
    - destination: {host: books.shop.svc.cluster.local, subset: v1}
      weight: 90
      headers: {response: {add: {x-from: v1}}}
    - destination: {host: books.shop.svc.cluster.local, subset: v2}
      weight: 10
    mirror: {host: books, subset: v3}
    mirrorPercentage: {value: 12.5}
    mirrors: [{destination: {host: audit}, percentage: {value: 1}}]
---
apiVersion: networking.istio.io/v1beta1
kind: VirtualService
metadata: {name: queue, namespace: shop}
spec:
  hosts: ["*.queue.example", queue]
  gateways: [mesh]
  exportTo: ["."]
  tls:
  - match: [{port: 443, sniHosts: [queue.example]}]
    route: [{destination: {host: queue, port: {number: 443}}}]
  tcp:
  - match: [{port: 9000, destinationSubnets: [10.0.0.0/8], sourceLabels: {app: web}}]
    route:
    - destination: {host: queue, port: {number: 9000}, subset: v1}
      weight: 80
    - destination: {host: queue, port: {number: 9000}, subset: v2}
      weight: 20
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: books, namespace: shop}
spec:
  host: books
  exportTo: ["*"]
  trafficPolicy:
    loadBalancer:
      simple: ROUND_ROBIN
      warmup: {duration: 30s, minimumPercent: 10, aggression: 1.5}
    connectionPool:
      tcp: {maxConnections: 1, connectTimeout: 30ms, tcpKeepalive: {time: 7200s, interval: 75s}, idleTimeout: 1h}
      http: {http1MaxPendingRequests: 1, http2MaxRequests: 1000, maxRequestsPerConnection: 1, maxRetries: 3, h2UpgradePolicy: UPGRADE}
    outlierDetection:
      consecutive5xxErrors: 1
      consecutiveGatewayErrors: 5
      interval: 1s
      baseEjectionTime: 3m
      maxEjectionPercent: 100
      minHealthPercent: 50
    tls: {mode: ISTIO_MUTUAL}
    portLevelSettings:
    - port: {number: 8080}
      loadBalancer: {simple: LEAST_REQUEST}
  subsets:
  - name: v1
    labels: {version: v1}
  - name: v2
    labels: {version: v2}
    trafficPolicy:
      loadBalancer:
        consistentHash: {httpCookie: {name: user, ttl: 0s}}
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: tokens, namespace: shop}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: waypoint}]
  jwtRules:
  - issuer: issuer@shop.example
    jwksUri: https://shop.example/.well-known/jwks.json
    audiences: [books]
    fromHeaders: [{name: x-token, prefix: "Bearer "}]
    fromParams: [token]
    forwardOriginalToken: true
    outputClaimToHeaders: [{header: x-group, claim: group}]
---
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: mesh-default, namespace: istio-system}
spec:
  tracing:
  - providers: [{name: collector}]
    randomSamplingPercentage: 10
    customTags: {region: {literal: {value: eu}}}
  metrics:
  - providers: [{name: prometheus}]
    overrides:
    - match: {metric: REQUEST_COUNT, mode: SERVER}
      tagOverrides: {host: {operation: UPSERT, value: request.host}}
  accessLogging:
  - providers: [{name: stdout}]
    match: {mode: SERVER}
    filter: {expression: response.code >= 500}
---
apiVersion: extensions.istio.io/v1alpha1
kind: WasmPlugin
metadata: {name: basic-auth, namespace: shop}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: waypoint}]
  url: oci://registry.example/basic-auth:1.12.0
  sha256: "0f37e6a3a6b2b5cf3b0e3d2f5a1c0b7a0c9f1e2d3c4b5a69788796a5b4c3d2e1"
  imagePullPolicy: Always
  imagePullSecret: registry
  type: HTTP
  phase: AUTHN
  priority: 10
  failStrategy: FAIL_OPEN
  pluginName: basic
  pluginConfig:
    rules: [{prefix: /admin, method: GET}]
  vmConfig: {env: [{name: TRUST_DOMAIN, value: cluster.local}]}
  match: [{mode: SERVER, ports: [{number: 8080}]}]
---
apiVersion: networking.istio.io/v1
kind: Gateway
metadata:
  name: bookinfo-gateway
  namespace: shop
spec:
  selector:
    istio: ingressgateway
  servers:
  - port: {number: 80, name: http, protocol: HTTP}
    hosts: ["*"]
    tls: {httpsRedirect: true}
  - port: {number: 443, name: https, protocol: HTTPS}
    hosts: [./bookinfo.example.com]
    tls: {mode: SIMPLE, credentialName: bookinfo, minProtocolVersion: TLSV1_3}
---
apiVersion: extensions.istio.io/v1alpha1
kind: TrafficExtension
metadata:
  name: headers
  namespace: default
spec:
  targetRefs:
  - {group: "", kind: Service, name: reviews}
  phase: AUTHZ
  priority: 10
  match:
  - mode: SERVER
    ports:
    - number: 9080
  wasm:
    url: oci://registry.example.com/plugins/headers:1.0
    imagePullPolicy: IfNotPresent
    imagePullSecret: registry
    pluginConfig: {header: x-plugin}
    failStrategy: FAIL_RELOAD
    vmConfig:
      env:
      - {name: POD_NAME, valueFrom: HOST}
---
apiVersion: culvert.io/v1alpha1
kind: GatewayPolicy
metadata: {name: edge, namespace: shop}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: edge, sectionName: https}]
  clientAddresses: {allow: [192.0.2.0/24, "2001:db8::/32"], deny: [192.0.2.7]}
  clientCertificates: {crlSecrets: [revoked]}
  compression: {algorithms: [Brotli, Gzip], minSize: 1Ki, contentTypes: [text/*]}
  errorPages: [{statusCodes: [404, 5xx], source: Any, contentType: text/html, body: Sorry}]
  requestBody: {maxSize: 1048576}
  requestId: {keep: true}
