# Observed: 1970-01-01T00:50:59Z to 1970-01-01T01:00:00Z
# Plaintext is not allowed to web port 8080 from: outside/legacy
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata:
  name: observed-api.example.com
  namespace: shop
  labels: {culvert.io/observed-traffic: "true"}
spec:
  hosts: [api.example.com]
  resolution: DNS
  exportTo: ["."]
  ports:
  - {name: tcp-443, number: 443, protocol: TCP}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata:
  name: observed-2001-db8---address
  namespace: shop
  labels: {culvert.io/observed-traffic: "true"}
spec:
  hosts: [observed-2001-db8---address.invalid]
  addresses: ["2001:db8::"]
  resolution: NONE
  exportTo: ["."]
  ports:
  - {name: tcp-5432, number: 5432, protocol: TCP}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata:
  name: observed-web
  namespace: shop
  labels: {culvert.io/observed-traffic: "true"}
  annotations: {istio.io/dry-run: "true"}
spec:
  selector: {matchLabels: {app: web}}
  rules:
  - from: [{source: {principals: [cluster.local/ns/shop/sa/client]}}]
    to:
    - operation: {ports: ["8080", "9000"]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata:
  name: observed-edge
  namespace: shop
  labels: {culvert.io/observed-traffic: "true"}
  annotations: {istio.io/dry-run: "true"}
spec:
  selector: {matchLabels: {istio: edge}}
  # An ingress gateway, whose clients have no identity.
  rules: [{}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata:
  name: observed-service-unused
  namespace: shop
  labels: {culvert.io/observed-traffic: "true"}
  annotations: {istio.io/dry-run: "true"}
spec:
  targetRefs: [{group: "", kind: Service, name: unused}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata:
  name: observed-default-deny
  namespace: shop
  labels: {culvert.io/observed-traffic: "true"}
  annotations: {istio.io/dry-run: "true"}
spec: {}
