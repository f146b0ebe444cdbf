# SPDX-License-Identifier: Apache-2.0
# Prometheus as on a cluster: a pod that has only the token of deploy/monitoring/rbac.yaml. The test fills in PROGRAM.
apiVersion: v1
kind: Pod
metadata: {name: prometheus, namespace: istio-system}
spec:
  nodeName: node-b
  serviceAccountName: prometheus
  terminationGracePeriodSeconds: 1
  volumes:
  - {name: config, configMap: {name: prometheus}}
  - {name: data, emptyDir: {}}
  containers:
  - name: prometheus
    image: prom/prometheus
    command: ["PROGRAM", --config.file=/config/prometheus.yaml, --storage.tsdb.path=/data]
    volumeMounts:
    - {name: config, mountPath: /config}
    - {name: data, mountPath: /data}
    readinessProbe: {httpGet: {path: /-/ready, port: 9090}}
