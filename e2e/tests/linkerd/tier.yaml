# SPDX-License-Identifier: Apache-2.0
# One tier of the application, as a team that runs Linkerd would write it. The test replaces the words in capitals.
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: NAME, namespace: NAMESPACE}
---
apiVersion: v1
kind: Service
metadata: {name: NAME, namespace: NAMESPACE, annotations: {config.linkerd.io/opaque-ports: "OPAQUE"}}
spec:
  clusterIP: ADDRESS
  selector: {app: NAME}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: NAME, namespace: NAMESPACE}
spec:
  replicas: 2
  strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  selector: {matchLabels: {app: NAME}}
  template:
    metadata: {labels: {app: NAME}}
    spec:
      serviceAccountName: NAME
      containers:
      - name: app
        image: culvert/app
        args: [http=8080, web=8000]
        ports: [{name: http, containerPort: 8000}]
        readinessProbe: {httpGet: {path: /healthz, port: PROBE}}
        lifecycle: {preStop: {sleep: {seconds: 8}}}
---
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {name: NAME, namespace: NAMESPACE}
spec:
  podSelector: {matchLabels: {app: NAME}}
  port: http
  proxyProtocol: PROTOCOL
---
apiVersion: policy.linkerd.io/v1alpha1
kind: MeshTLSAuthentication
metadata: {name: NAME, namespace: NAMESPACE}
spec:
  identities: [CALLER.NAMESPACE.serviceaccount.identity.linkerd.cluster.local]
---
apiVersion: policy.linkerd.io/v1alpha1
kind: AuthorizationPolicy
metadata: {name: NAME, namespace: NAMESPACE}
spec:
  targetRef: {group: policy.linkerd.io, kind: Server, name: NAME}
  requiredAuthenticationRefs: [{group: policy.linkerd.io, kind: MeshTLSAuthentication, name: NAME}]
