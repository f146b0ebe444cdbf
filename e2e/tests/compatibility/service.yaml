# A service behind one waypoint. `lab.rs` fills in WAYPOINT and NUMBER.
apiVersion: v1
kind: Service
metadata: {name: behind-WAYPOINT, namespace: shop, labels: {istio.io/use-waypoint: WAYPOINT}}
spec:
  selector: {app: web}
  clusterIP: 10.96.0.NUMBER
  ports:
  - {name: http, port: 80, targetPort: 8080}
  - {name: tcp-echo, port: 9000}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: behind-WAYPOINT, namespace: shop}
spec:
  parentRefs: [{group: "", kind: Service, name: behind-WAYPOINT, port: 80}]
  rules:
  - backendRefs: [{name: behind-WAYPOINT, port: 80}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: deny-WAYPOINT, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: behind-WAYPOINT}]
  action: DENY
  rules: [{to: [{operation: {ports: ["80"], paths: [/denied]}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: audit-WAYPOINT, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: behind-WAYPOINT}]
  action: AUDIT
  rules: [{}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: dry-run-WAYPOINT, namespace: shop, annotations: {istio.io/dry-run: "true"}}
spec:
  targetRefs: [{group: "", kind: Service, name: behind-WAYPOINT}]
  action: DENY
  rules: [{}]
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: jwt-WAYPOINT, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: behind-WAYPOINT}]
  jwtRules:
  - issuer: https://issuer.example
    jwks: '{"keys": [{"kty": "oct", "alg": "HS256", "k": "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY"}]}'
---
