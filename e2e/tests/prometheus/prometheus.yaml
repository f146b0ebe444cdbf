# SPDX-License-Identifier: Apache-2.0
# Prometheus as on a cluster: a pod that has only the token of deploy/monitoring/rbac.yaml. The test fills in PROGRAM.
apiVersion: v1
kind: Pod
metadata: {name: prometheus, namespace: istio-system}
spec:
  nodeName: node-b
  # In the lab, the API server has no route to pods.
  hostNetwork: true
  serviceAccountName: prometheus
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 1
  volumes:
  - {name: config, configMap: {name: prometheus}}
  - {name: data, emptyDir: {}}
  - name: account
    projected: {sources: [{serviceAccountToken: {path: token}}, {configMap: {name: kube-root-ca.crt}}]}
  containers:
  - name: prometheus
    image: prom/prometheus
    command: ["PROGRAM", --config.file=/config/prometheus.yaml, --storage.tsdb.path=/data]
    env:
    - {name: KUBERNETES_SERVICE_HOST, value: 10.77.0.20}
    - {name: KUBERNETES_SERVICE_PORT, value: "6443"}
    volumeMounts:
    - {name: config, mountPath: /config}
    - {name: data, mountPath: /data}
    - {name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount}
    readinessProbe: {httpGet: {path: /-/ready, port: 9090}}
