# Ingress Gateways: listeners, ListenerSets, references and routes, with their status.
# Listeners of each protocol. Port 9443 has no usable CA, so it refuses all clients despite its mode.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: gate, namespace: edge}
spec:
  gatewayClassName: istio
  allowedListeners: {namespaces: {from: Selector, selector: {matchLabels: {kubernetes.io/metadata.name: shop}}}}
  tls:
    backend: {clientCertificateRef: {name: site}}
    frontend:
      default: {}
      perPort:
      - {port: 8443, tls: {validation: {mode: AllowInsecureFallback, caCertificateRefs: [{kind: ConfigMap, name: ca}]}}}
      - {port: 9443, tls: {validation: {mode: AllowInsecureFallback, caCertificateRefs: [{kind: ConfigMap, name: ca, namespace: shop}]}}}
  listeners:
  - {name: web, port: 80, protocol: HTTP, hostname: "*.shop.com", allowedRoutes: {namespaces: {from: All}}}
  - {name: secure, port: 443, protocol: HTTPS, hostname: a.shop.com, tls: {certificateRefs: [{name: site}, {name: mismatched}]}}
  - {name: through, port: 443, protocol: TLS, hostname: b.shop.com, tls: {mode: Passthrough}}
  - {name: ended, port: 443, protocol: TLS, hostname: c.shop.com, tls: {certificateRefs: [{name: site}]}}
  - {name: clients, port: 8443, protocol: HTTPS, tls: {certificateRefs: [{name: site}]}, allowedRoutes: {kinds: [{kind: GRPCRoute}]}}
  - {name: no-ca, port: 9443, protocol: HTTPS, tls: {certificateRefs: [{name: site}]}, allowedRoutes: {kinds: [{kind: GRPCRoute}]}}
  - {name: raw, port: 5432, protocol: TCP, allowedRoutes: {kinds: [{kind: TCPRoute}, {kind: HTTPRoute}]}}
---
# No listener is accepted, so it gets no key.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: broken, namespace: edge}
spec:
  gatewayClassName: istio
  tls: {backend: {clientCertificateRef: {name: site, namespace: shop}}}
  listeners:
  - {name: sctp, port: 53, protocol: SCTP}
  - {name: admin, port: 15000, protocol: HTTP}
  - {name: http, port: 80, protocol: HTTP}
  - {name: tcp, port: 80, protocol: TCP}
  - {name: mutual, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: site}], options: {gateway.istio.io/tls-terminate-mode: MUTUAL}}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: foreign, namespace: edge}
spec: {gatewayClassName: other, listeners: [{name: a, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: unused}]}}]}
---
# The Gateway's listeners take precedence, and its Secrets need a grant.
apiVersion: gateway.networking.k8s.io/v1
kind: ListenerSet
metadata: {name: more, namespace: shop}
spec:
  parentRef: {name: gate, namespace: edge}
  listeners:
  - {name: web, port: 80, protocol: HTTP, hostname: shop.org}
  - {name: taken, port: 80, protocol: HTTP, hostname: "*.shop.com"}
  - {name: tcp, port: 80, protocol: TCP}
  - {name: borrowed, port: 443, protocol: HTTPS, hostname: shop.org, tls: {certificateRefs: [{name: site, namespace: edge}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: ListenerSet
metadata: {name: excluded, namespace: edge}
spec: {parentRef: {name: gate}, listeners: [{name: web, port: 81, protocol: HTTP}]}
---
apiVersion: v1
kind: Secret
metadata: {name: site, namespace: edge}
stringData: {tls.crt: $CERTIFICATE, tls.key: $KEY}
---
apiVersion: v1
kind: Secret
metadata: {name: mismatched, namespace: edge}
stringData: {tls.crt: $CERTIFICATE, tls.key: $OTHER_KEY}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: ca, namespace: edge}
data: {ca.crt: $AUTHORITY}
---
apiVersion: v1
kind: Service
metadata: {name: db, namespace: edge}
spec: {clusterIP: None, ports: [{name: tls, port: 443}]}
---
apiVersion: v1
kind: Service
metadata: {name: cart, namespace: shop}
spec: {clusterIP: None, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: private, namespace: shop}
spec: {clusterIP: None, ports: [{name: http, port: 80}]}
---
apiVersion: gateway.networking.k8s.io/v1beta1
kind: ReferenceGrant
metadata: {name: edge, namespace: shop}
spec: {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: edge}], to: [{group: "", kind: Service, name: cart}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: db, namespace: edge}
spec: {targetRefs: [{group: "", kind: Service, name: db}], validation: {hostname: db.shop.com, wellKnownCACertificates: System}}
---
# The grant covers only the first backend.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: site, namespace: edge}
spec:
  parentRefs: [{name: gate}, {name: foreign}]
  hostnames: ["*.com", shop.org]
  rules:
  - backendRefs: [{name: cart, namespace: shop, port: 80}, {name: private, namespace: shop, port: 80}]
---
# Only the first parent accepts it.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: parents, namespace: shop}
spec:
  parentRefs:
  - {kind: ListenerSet, name: more, sectionName: web}
  - {kind: ListenerSet, name: excluded, namespace: edge}
  - {name: gate, namespace: edge, sectionName: web}
  - {name: gate, namespace: edge, sectionName: secure}
  - {name: gate, namespace: edge, sectionName: raw}
  - {name: gate, namespace: edge, sectionName: web, port: 81}
  hostnames: [shop.org]
  rules: [{backendRefs: [{name: cart, port: 80}]}]
---
# TLS is originated only where the listener has terminated it.
apiVersion: gateway.networking.k8s.io/v1
kind: TLSRoute
metadata: {name: db, namespace: edge}
spec: {parentRefs: [{name: gate}], hostnames: ["*.shop.com"], rules: [{backendRefs: [{name: db, port: 443}]}]}
---
apiVersion: gateway.networking.k8s.io/v1alpha2
kind: TCPRoute
metadata: {name: db, namespace: edge}
spec: {parentRefs: [{name: gate}], rules: [{backendRefs: [{name: missing, port: 1}]}]}
