# SPDX-License-Identifier: Apache-2.0
# Objects for the tour: a service behind a waypoint, a route, and the route's two
# backend services. The tour itself adds the waypoint's own objects, store/wp.
apiVersion: v1
kind: Namespace
metadata: {name: store, labels: {istio.io/dataplane-mode: ambient}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: store, namespace: store}
---
apiVersion: v1
kind: Pod
metadata: {name: old, namespace: store, labels: {app: old}}
spec:
  nodeName: node-b
  serviceAccountName: store
  terminationGracePeriodSeconds: 2
  containers:
  - name: app
    image: culvert/app
    env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
    securityContext: {capabilities: {drop: [ALL]}}
---
apiVersion: v1
kind: Pod
metadata: {name: new, namespace: store, labels: {app: new}}
spec:
  nodeName: node-b
  serviceAccountName: store
  terminationGracePeriodSeconds: 2
  containers:
  - name: app
    image: culvert/app
    env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
    securityContext: {capabilities: {drop: [ALL]}}
---
apiVersion: v1
kind: Service
metadata: {name: old, namespace: store}
spec: {selector: {app: old}, clusterIP: 10.96.0.41, clusterIPs: [10.96.0.41], ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: new, namespace: store}
spec: {selector: {app: new}, clusterIP: 10.96.0.42, clusterIPs: [10.96.0.42], ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: front, namespace: store, labels: {istio.io/use-waypoint: wp}}
spec: {selector: {app: old}, clusterIP: 10.96.0.43, clusterIPs: [10.96.0.43], ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: front, namespace: store}
spec:
  parentRefs: [{group: "", kind: Service, name: front, port: 80}]
  rules:
  - matches: [{headers: [{name: x-version, value: new}]}]
    backendRefs: [{name: new, port: 80}]
  - matches: [{path: {type: PathPrefix, value: /moved}}]
    filters:
    - type: RequestRedirect
      requestRedirect: {hostname: elsewhere.example, path: {type: ReplacePrefixMatch, replacePrefixMatch: /here}, statusCode: 302}
  - matches: [{path: {type: PathPrefix, value: /copied}}]
    filters: [{type: RequestMirror, requestMirror: {backendRef: {name: new, port: 80}}}]
    backendRefs: [{name: old, port: 80}]
  - matches: [{path: {type: PathPrefix, value: /fail}}]
    retry: {codes: [503], attempts: 3, backoff: 10ms}
    backendRefs: [{name: old, port: 80}]
  - backendRefs:
    - {name: old, port: 80, weight: 90}
    - {name: new, port: 80, weight: 10}
