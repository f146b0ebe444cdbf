# SPDX-License-Identifier: Apache-2.0
# A webhook behind a Service, with a pod in the mesh on one node and a pod outside it on the other.
apiVersion: v1
kind: Namespace
metadata: {name: admission, labels: {istio.io/dataplane-mode: ambient}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: webhook, namespace: admission}
---
apiVersion: v1
kind: Secret
metadata: {name: webhook, namespace: admission}
data: {server.pem: KEY_PAIR}
---
apiVersion: v1
kind: Service
metadata: {name: webhook, namespace: admission}
spec: {selector: {app: meshed}, ports: [{name: https, port: 443, targetPort: https}]}
---
apiVersion: v1
kind: Pod
metadata: {name: meshed, namespace: admission, labels: {app: meshed}}
spec:
  nodeName: node-b
  serviceAccountName: webhook
  terminationGracePeriodSeconds: 1
  volumes: [{name: tls, secret: {secretName: webhook}}]
  containers:
  - name: app
    image: culvert/app
    args: [admission=9443]
    env: [{name: TLS_FILE, value: /tls/server.pem}]
    ports: [{name: https, containerPort: 9443}]
    volumeMounts: [{name: tls, mountPath: /tls}]
    readinessProbe: {tcpSocket: {port: https}}
---
apiVersion: v1
kind: Pod
metadata: {name: plain, namespace: admission, labels: {app: plain, istio.io/dataplane-mode: none}}
spec:
  nodeName: node-a
  serviceAccountName: webhook
  terminationGracePeriodSeconds: 1
  volumes: [{name: tls, secret: {secretName: webhook}}]
  containers:
  - name: app
    image: culvert/app
    args: [admission=9443]
    env: [{name: TLS_FILE, value: /tls/server.pem}]
    ports: [{name: https, containerPort: 9443}]
    volumeMounts: [{name: tls, mountPath: /tls}]
    readinessProbe: {tcpSocket: {port: https}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: in-cluster}
webhooks:
- name: in-cluster.lab.example
  clientConfig:
    service: {name: webhook, namespace: admission}
    caBundle: CERTIFICATE
  rules: [{operations: [CREATE], apiGroups: [""], apiVersions: [v1], resources: [configmaps]}]
  # The namespace's other ConfigMaps have the roots that its pods mount.
  matchConditions: [{name: reviewed, expression: "object.metadata.name == 'reviewed'"}]
  namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: admission}}
  admissionReviewVersions: [v1]
  sideEffects: None
  timeoutSeconds: 30
