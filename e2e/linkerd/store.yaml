# SPDX-License-Identifier: Apache-2.0
# The application that moves. `load` may call `web` and `echo`, and `denied` may not.
---
apiVersion: v1
kind: Namespace
metadata: {name: store, annotations: {linkerd.io/inject: enabled}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: load, namespace: store}
---
apiVersion: v1
kind: Pod
metadata: {name: load, namespace: store}
spec:
  serviceAccountName: load
  containers: [{name: app, image: culvert/app}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: denied, namespace: store}
---
apiVersion: v1
kind: Pod
metadata: {name: denied, namespace: store}
spec:
  serviceAccountName: denied
  containers: [{name: app, image: culvert/app}]
---
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {name: web, namespace: store}
spec:
  podSelector: {matchLabels: {app: web}}
  port: http
  proxyProtocol: HTTP/1
---
apiVersion: policy.linkerd.io/v1alpha1
kind: AuthorizationPolicy
metadata: {name: web, namespace: store}
spec:
  targetRef: {group: policy.linkerd.io, kind: Server, name: web}
  requiredAuthenticationRefs: [{kind: ServiceAccount, name: load}]
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: store}
spec:
  clusterIP: 10.96.0.201
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: store}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: app
        image: culvert/app
        args: [web=8000]
        readinessProbe: {httpGet: {path: /healthz, port: 8000}}
        lifecycle: {preStop: {sleep: {seconds: 8}}}
        ports: [{name: http, containerPort: 8000}]
---
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {name: echo, namespace: store}
spec:
  podSelector: {matchLabels: {app: echo}}
  port: http
  proxyProtocol: HTTP/1
---
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: health, namespace: store}
spec:
  parentRefs: [{group: policy.linkerd.io, kind: Server, name: echo}]
  rules:
  - matches: [{path: {type: Exact, value: /health}}]
---
apiVersion: policy.linkerd.io/v1alpha1
kind: AuthorizationPolicy
metadata: {name: health, namespace: store}
spec:
  targetRef: {group: policy.linkerd.io, kind: HTTPRoute, name: health}
  requiredAuthenticationRefs: []
---
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: other, namespace: store}
spec:
  parentRefs: [{group: policy.linkerd.io, kind: Server, name: echo}]
  rules:
  - filters: [{type: RequestHeaderModifier, requestHeaderModifier: {add: [{name: x-tier, value: gold}]}}]
---
apiVersion: policy.linkerd.io/v1alpha1
kind: AuthorizationPolicy
metadata: {name: other, namespace: store}
spec:
  targetRef: {group: policy.linkerd.io, kind: HTTPRoute, name: other}
  requiredAuthenticationRefs: [{kind: ServiceAccount, name: load}]
---
apiVersion: v1
kind: Service
metadata: {name: echo, namespace: store}
spec:
  selector: {app: echo}
  # In Linkerd, this name does not make the port HTTP/2.
  ports: [{name: grpc, port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: echo, namespace: store}
spec:
  replicas: 1
  selector: {matchLabels: {app: echo}}
  template:
    metadata: {labels: {app: echo}}
    spec:
      containers:
      - name: app
        image: socat
        command: [socat, 'TCP-LISTEN:8000,fork,reuseaddr', 'SYSTEM:eval $RESPOND']
        env:
        - name: RESPOND
          value: head=`sed '/^\r$/q'`; printf 'HTTP/1.1 200 OK\r\nconnection:close\r\n\r\n%s' "$head"
        ports: [{name: http, containerPort: 8000}]
