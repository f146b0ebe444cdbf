# SPDX-License-Identifier: Apache-2.0
# The application of docs/guides/default-deny.md. The sample server stands in for its database.
apiVersion: v1
kind: Namespace
metadata: {name: bookstore, labels: {istio.io/dataplane-mode: ambient}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: web, namespace: bookstore}
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: bookstore, labels: {app: web}}
spec:
  serviceAccountName: web
  containers:
  - name: app
    image: registry.invalid/culvert/app:0.3.0
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: database, namespace: bookstore}
---
apiVersion: v1
kind: Pod
metadata: {name: database, namespace: bookstore, labels: {app: database}}
spec:
  serviceAccountName: database
  containers:
  - name: app
    image: registry.invalid/culvert/app:0.3.0
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: worker, namespace: bookstore}
---
apiVersion: v1
kind: Pod
metadata: {name: worker, namespace: bookstore, labels: {app: worker}}
spec:
  serviceAccountName: worker
  terminationGracePeriodSeconds: 1
  containers: [{name: curl, image: docker.io/curlimages/curl:8.16.0, command: [sleep, infinity]}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: intruder, namespace: bookstore}
---
apiVersion: v1
kind: Pod
metadata: {name: intruder, namespace: bookstore, labels: {app: intruder}}
spec:
  serviceAccountName: intruder
  terminationGracePeriodSeconds: 1
  containers: [{name: curl, image: docker.io/curlimages/curl:8.16.0, command: [sleep, infinity]}]
---
apiVersion: v1
kind: Service
metadata:
  name: web
  namespace: bookstore
  labels: {istio.io/use-waypoint: waypoint, istio.io/ingress-use-waypoint: "true"}
spec:
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: database, namespace: bookstore}
spec:
  selector: {app: database}
  ports: [{name: tcp, port: 5432, targetPort: 8080}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: waypoint, namespace: bookstore}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge, namespace: bookstore}
spec:
  gatewayClassName: istio
  listeners: [{name: http, port: 80, protocol: HTTP}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: web, namespace: bookstore}
spec:
  parentRefs: [{name: edge}]
  rules: [{backendRefs: [{name: web, port: 80}]}]
