# SPDX-License-Identifier: Apache-2.0
# A namespace whose UDP is carried in tunnels, and a NetworkPolicy that admits only the phone, on two of the server's ports.
apiVersion: v1
kind: Namespace
metadata: {name: voice, labels: {istio.io/dataplane-mode: ambient, culvert.io/udp: enabled}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: phone, namespace: voice}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: server, namespace: voice}
---
apiVersion: v1
kind: Pod
metadata: {name: phone, namespace: voice, labels: {app: phone}}
spec:
  nodeName: node-a
  serviceAccountName: phone
  terminationGracePeriodSeconds: 2
  containers:
  - {name: app, image: culvert/app}
---
apiVersion: v1
kind: Pod
metadata: {name: server, namespace: voice, labels: {app: server}}
spec:
  nodeName: node-b
  serviceAccountName: server
  terminationGracePeriodSeconds: 2
  containers:
  - name: app
    image: culvert/app
    args: [udp-echo, echo, http]
    env: [{name: POD_NAME, value: server}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: phones, namespace: voice}
spec:
  podSelector: {matchLabels: {app: server}}
  ingress:
  - from: [{podSelector: {matchLabels: {app: phone}}}]
    ports: [{port: 9000}, {protocol: UDP, port: 9004}]
---
# For a CNI that enforces NetworkPolicy too, as `ambient network-policy generate` prints it. Proxies ignore it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: phones-hbone, namespace: voice, labels: {culvert.io/opens-tunnel-port: "true"}}
spec:
  podSelector: {matchLabels: {app: server}}
  ingress:
  - ports: [{port: 15008}]
