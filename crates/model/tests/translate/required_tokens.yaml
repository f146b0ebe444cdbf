# A waypoint checks a required token. Where no proxy can check it, ztunnel closes the pods.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: IPAddress, value: 10.96.0.9}]}
---
apiVersion: v1
kind: Service
metadata: {name: cart, namespace: shop, labels: {istio.io/use-waypoint: wp}}
spec: {clusterIP: 10.96.0.1, ports: [{name: http, port: 80}]}
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: at-the-waypoint, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: cart}]
  jwtRules:
  - {issuer: https://required, jwks: '{"keys": []}', presence: REQUIRED}
  - {issuer: https://optional, jwks: '{"keys": []}', presence: OPTIONAL}
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: by-selector, namespace: shop}
spec:
  selector: {matchLabels: {app: stock}}
  jwtRules: [{issuer: https://required, jwks: '{"keys": []}', presence: REQUIRED}]
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: whole-namespace, namespace: bank}
spec:
  jwtRules: [{issuer: https://required, jwks: '{"keys": []}', presence: REQUIRED}]
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: misspelled, namespace: lab}
spec:
  selector: {matchLabels: {app: probe}}
  jwtRules: [{issuer: https://required, jwks: '{"keys": []}', presence: required}]
