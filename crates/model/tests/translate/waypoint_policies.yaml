# Authorization policies for waypoints: how each target resolves,
# which traffic it applies to, and the resulting status.
apiVersion: v1
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data:
  mesh: |
    pathNormalization: {normalization: MERGE_SLASHES}
    trustDomainAliases: [old.example]
    defaultConfig: {gatewayTopology: {numTrustedProxies: 1}}
---
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {istio.io/use-waypoint: wp}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop, annotations: {culvert.io/explain-policies: "true"}}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE}]
status: {addresses: [{type: IPAddress, value: 10.0.0.9}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: bank}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE}]
status: {addresses: [{type: IPAddress, value: 10.0.0.8}]}
---
apiVersion: v1
kind: Service
metadata: {name: cart, namespace: shop}
spec: {clusterIP: 10.96.0.1, ports: [{name: http, port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: free, namespace: shop, labels: {istio.io/use-waypoint: none}}
spec: {clusterIP: 10.96.0.2, ports: [{name: http, port: 80}]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: out, namespace: shop}
spec:
  hosts: [api.example]
  addresses: [192.0.2.1]
  location: MESH_EXTERNAL
  resolution: DNS
  ports: [{number: 443, name: tls, protocol: TLS}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: all-fields, namespace: shop, generation: 2}
spec:
  targetRefs: [{group: "", kind: Service, name: cart}]
  rules:
  - from:
    - source: {principals: [cluster.local/ns/a/sa/b, "*"], notNamespaces: [bad*]}
    - source: {serviceAccounts: [web, other/web], ipBlocks: [10.0.0.0/8], notRemoteIpBlocks: [192.0.2.1]}
    - source: {requestPrincipals: [iss/*], trustDomains: [cluster.local]}
    to:
    - operation: {hosts: [App, "*.shop:8080"], ports: ["80"], methods: [GET], paths: [/a*, "/b/{*}/{**}"], notPaths: [/a/x]}
    when:
    - {key: "request.headers[x-team]", values: [a], notValues: [b]}
    - {key: "request.auth.claims[realm][roles]", values: [admin]}
    - {key: destination.port, notValues: ["81"]}
  - {}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: unreadable, namespace: shop}
spec:
  targetRef: {group: gateway.networking.k8s.io, kind: Gateway, name: wp}
  action: DENY
  rules:
  - to: [{operation: {paths: ["/{a}"], methods: [PUT]}}]
    when: [{key: connection.sni, values: [x]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: everywhere, namespace: istio-system, annotations: {istio.io/dry-run: "true"}}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: GatewayClass, name: istio-waypoint}]
  action: DENY
  rules: [{from: [{source: {namespaces: [evil]}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: ask, namespace: shop}
spec:
  targetRefs: [{group: networking.istio.io, kind: ServiceEntry, name: out}]
  action: CUSTOM
  provider: {name: opa}
  rules: [{}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: some-lost, namespace: shop}
spec:
  targetRefs:
  - {group: "", kind: Service, name: cart}
  - {group: "", kind: Service, name: free}
  - {group: "", kind: Service, name: lost}
  - {group: apps, kind: Deployment, name: cart}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: no-waypoint, namespace: shop}
spec: {targetRef: {group: "", kind: Service, name: free}}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: class-elsewhere, namespace: shop}
spec: {targetRef: {group: gateway.networking.k8s.io, kind: GatewayClass, name: istio-waypoint}}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: gateway-lost, namespace: shop}
spec: {targetRef: {group: gateway.networking.k8s.io, kind: Gateway, name: other}}
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: tokens, namespace: shop}
spec:
  targetRefs:
  - {group: "", kind: Service, name: cart}
  - {group: gateway.networking.k8s.io, kind: Gateway, name: wp}
  jwtRules:
  - issuer: https://issuer
    audiences: [app]
    jwks: '{"keys": []}'
    fromHeaders: [{name: x-token, prefix: "T "}]
    fromCookies: [token]
    forwardOriginalToken: true
    outputPayloadToHeader: x-payload
    outputClaimToHeaders: [{header: x-sub, claim: sub}]
    spaceDelimitedClaims: [roles]
  - {issuer: https://fetched, jwksUri: "https://fetched/keys"}
  - {issuer: https://bad-header, jwks: '{"keys": []}', outputPayloadToHeader: "a b"}
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: for-workloads, namespace: shop}
spec: {selector: {matchLabels: {app: cart}}, jwtRules: [{issuer: https://issuer, jwks: '{"keys": []}'}]}
