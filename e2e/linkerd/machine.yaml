# SPDX-License-Identifier: Apache-2.0
# A machine with an identity from SPIRE, and ambient pods. Only the machine may call `echo`, only `friend` may call the machine,
# and `open` admits every service account.
---
apiVersion: v1
kind: Namespace
metadata: {name: mixed, labels: {istio.io/dataplane-mode: ambient}, annotations: {linkerd.io/inject: enabled}}
---
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: app, namespace: mixed}}
- {apiVersion: v1, kind: ServiceAccount, metadata: {name: friend, namespace: mixed}}
- apiVersion: v1
  kind: Pod
  metadata: {name: friend, namespace: mixed}
  spec: {serviceAccountName: friend, containers: [{name: app, image: culvert/app}]}
- apiVersion: v1
  kind: Pod
  metadata: {name: open, namespace: mixed, labels: {app: open}, annotations: {config.linkerd.io/default-inbound-policy: all-authenticated}}
  spec: {serviceAccountName: app, containers: [{name: app, image: culvert/app, args: [web=8000]}]}
- apiVersion: v1
  kind: Service
  metadata: {name: open, namespace: mixed}
  spec: {clusterIP: 10.96.0.211, selector: {app: open}, ports: &ports [{port: 80, targetPort: 8000}]}
- apiVersion: v1
  kind: Service
  metadata: {name: echo, namespace: mixed}
  spec: {clusterIP: 10.96.0.212, selector: {app: echo}, ports: *ports}
- apiVersion: v1
  kind: Service
  metadata: {name: machine, namespace: mixed}
  spec: {selector: {app: machine}, ports: *ports}
---
apiVersion: v1
kind: Pod
metadata: {name: echo, namespace: mixed, labels: {app: echo}}
spec:
  serviceAccountName: app
  containers:
  - name: app
    image: socat
    command: [socat, 'TCP-LISTEN:8000,fork,reuseaddr', 'SYSTEM:eval $RESPOND']
    env:
    - name: RESPOND
      value: head=`sed '/^\r$/q'`; printf 'HTTP/1.1 200 OK\r\nconnection:close\r\n\r\n%s' "$head"
---
apiVersion: workload.linkerd.io/v1beta1
kind: ExternalWorkload
metadata: {name: machine, namespace: mixed, labels: {app: machine}}
spec:
  meshTLS: {identity: "spiffe://root.linkerd.cluster.local/machine", serverName: machine.cluster.local}
  workloadIPs: [{ip: 10.77.0.100}]
  ports: [{name: http, port: 8000}]
---
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {name: machine, namespace: mixed}
spec: {externalWorkloadSelector: {matchLabels: {app: machine}}, port: 8000, proxyProtocol: HTTP/1}
---
apiVersion: policy.linkerd.io/v1alpha1
kind: AuthorizationPolicy
metadata: {name: machine, namespace: mixed}
spec:
  targetRef: {group: policy.linkerd.io, kind: Server, name: machine}
  requiredAuthenticationRefs: [{kind: ServiceAccount, name: friend}]
---
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {name: echo, namespace: mixed}
spec: {podSelector: {matchLabels: {app: echo}}, port: 8000, proxyProtocol: HTTP/1}
---
apiVersion: policy.linkerd.io/v1alpha1
kind: MeshTLSAuthentication
metadata: {name: machine, namespace: mixed}
spec: {identities: ["spiffe://root.linkerd.cluster.local/machine"]}
---
apiVersion: policy.linkerd.io/v1alpha1
kind: AuthorizationPolicy
metadata: {name: echo, namespace: mixed}
spec:
  targetRef: {group: policy.linkerd.io, kind: Server, name: echo}
  requiredAuthenticationRefs: [{group: policy.linkerd.io, kind: MeshTLSAuthentication, name: machine}]
