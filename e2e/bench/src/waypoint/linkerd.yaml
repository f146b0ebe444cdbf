# SPDX-License-Identifier: Apache-2.0
# The waypoint benchmark's route and policy, for the server's sidecar.
apiVersion: v1
kind: Namespace
metadata: {name: bench, annotations: {linkerd.io/inject: enabled}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: client, namespace: bench}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: server, namespace: bench}
---
apiVersion: v1
kind: Pod
metadata: {name: client, namespace: bench}
spec:
  nodeName: node-a
  serviceAccountName: client
  terminationGracePeriodSeconds: 1
  containers: [{name: app, image: culvert/app}]
---
apiVersion: v1
kind: Pod
metadata:
  name: server
  namespace: bench
  labels: {app: server}
  annotations: {config.linkerd.io/access-log: json}
spec:
  nodeName: node-b
  serviceAccountName: server
  terminationGracePeriodSeconds: 1
  containers: [{name: app, image: culvert/app, ports: [{name: http, containerPort: 7504}]}]
---
apiVersion: v1
kind: Service
metadata: {name: server, namespace: bench}
spec:
  selector: {app: server}
  clusterIP: 10.96.0.52
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {name: server, namespace: bench}
spec: {podSelector: {matchLabels: {app: server}}, port: http, proxyProtocol: HTTP/1}
---
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: front, namespace: bench}
spec:
  parentRefs: [{group: policy.linkerd.io, kind: Server, name: server}]
  rules:
  - matches:
    - method: GET
      path: {type: Exact, value: /sixty-four}
      headers: [{type: Exact, name: x-version, value: v0}]
---
apiVersion: policy.linkerd.io/v1alpha1
kind: AuthorizationPolicy
metadata: {name: front, namespace: bench}
spec:
  targetRef: {group: policy.linkerd.io, kind: HTTPRoute, name: front}
  requiredAuthenticationRefs: [{kind: ServiceAccount, name: client}]
