# Security resources with a misspelt key or an unreadable spec: each denies what it
# could have covered and nothing in another namespace, and its status names the cause.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: infra}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE, allowedRoutes: {namespaces: {from: All}}}]
status: {addresses: [{type: IPAddress, value: 10.0.0.9}]}
---
apiVersion: v1
kind: ServiceList
items:
- metadata: {name: web, namespace: shop, labels: &shared {istio.io/use-waypoint: wp, istio.io/use-waypoint-namespace: infra}}
  spec: {clusterIP: 10.96.0.1, ports: [{name: tcp, port: 80}]}
- metadata: {name: web, namespace: bank, labels: *shared}
  spec: {clusterIP: 10.96.0.2, ports: [{name: tcp, port: 80}]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicyList
items:
- metadata: {name: unreadable, namespace: shop}
  spec: {rules: 3}
- metadata: {name: misspelt-action, namespace: shop}
  spec: {selector: {matchLabels: {app: web}}, actoin: DENY, rules: [{}]}
- metadata: {name: empty-from, namespace: shop}
  spec: {rules: [{from: []}]}
- metadata: {name: stray-metadata, namespace: shop, owner: me}
  spec: {rules: [{}]}
---
apiVersion: security.istio.io/v1
kind: PeerAuthenticationList
items:
- metadata: {name: misspelt-spec, namespace: shop}
  sepc: {mtls: {mode: STRICT}}
- metadata: {name: unreadable, namespace: istio-system}
  spec: {mtls: STRICT}
---
apiVersion: security.istio.io/v1
kind: RequestAuthenticationList
items:
- metadata: {name: unreadable, namespace: shop}
  spec: {jwtRules: 3}
