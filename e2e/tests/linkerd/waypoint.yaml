# SPDX-License-Identifier: Apache-2.0
# An ambient service behind a waypoint, with one route for each client.
apiVersion: v1
kind: Namespace
metadata: {name: routed, annotations: {linkerd.io/inject: enabled}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: books, namespace: routed}
---
apiVersion: v1
kind: Service
metadata: {name: books, namespace: routed, labels: {istio.io/use-waypoint: waypoint}}
spec:
  selector: {app: books}
  ports: [{name: http, port: 80, targetPort: 8000}]
---
apiVersion: v1
kind: Pod
metadata: {name: books, namespace: routed, labels: {app: books, istio.io/dataplane-mode: ambient}}
spec:
  serviceAccountName: books
  containers:
  - name: app
    image: culvert/app
    args: [web=8000]
    ports: [{name: http, containerPort: 8000}]
    readinessProbe: {tcpSocket: {port: http}}
---
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {name: books, namespace: routed}
spec: {podSelector: {matchLabels: {app: books}}, port: http, proxyProtocol: HTTP/1}
---
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: read, namespace: routed}
spec:
  parentRefs: [{group: policy.linkerd.io, kind: Server, name: books}]
  rules: [{matches: [{path: {type: PathPrefix, value: /read}}]}]
---
apiVersion: policy.linkerd.io/v1alpha1
kind: AuthorizationPolicy
metadata: {name: read, namespace: routed}
spec:
  targetRef: {group: policy.linkerd.io, kind: HTTPRoute, name: read}
  requiredAuthenticationRefs: [{kind: ServiceAccount, name: reader}]
---
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: edit, namespace: routed}
spec:
  parentRefs: [{group: policy.linkerd.io, kind: Server, name: books}]
  rules: [{matches: [{path: {type: PathPrefix, value: /edit}}]}]
---
apiVersion: policy.linkerd.io/v1alpha1
kind: AuthorizationPolicy
metadata: {name: edit, namespace: routed}
spec:
  targetRef: {group: policy.linkerd.io, kind: HTTPRoute, name: edit}
  requiredAuthenticationRefs: [{kind: ServiceAccount, name: editor}]
