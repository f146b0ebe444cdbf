# SPDX-License-Identifier: Apache-2.0
# Kiali with its defaults, except that it has no login, no Grafana and shorter caches.
apiVersion: v1
kind: ServiceAccount
metadata: {name: kiali, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: kiali}
rules:
- {apiGroups: ["*"], resources: ["*"], verbs: [get, list, watch]}
- {apiGroups: [""], resources: [pods/portforward], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: kiali}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: kiali}
subjects: [{kind: ServiceAccount, name: kiali, namespace: istio-system}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: kiali, namespace: istio-system}
data:
  config.yaml: |
    auth: {strategy: anonymous}
    deployment: {namespace: istio-system, cluster_wide_access: true}
    login_token: {signing_key: "0123456789abcdef"}
    health_config: {compute: {refresh_interval: 10s}}
    external_services:
      grafana: {enabled: false}
      istio: {istiod_polling_interval_seconds: 5}
---
apiVersion: v1
kind: Service
metadata: {name: kiali, namespace: istio-system}
spec:
  selector: {app: kiali}
  ports: [{name: http, port: 20001}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: kiali, namespace: istio-system}
spec:
  selector: {matchLabels: {app: kiali}}
  template:
    metadata: {labels: {app: kiali}}
    spec:
      serviceAccountName: kiali
      containers:
      - name: kiali
        image: registry.invalid/curl:1
        command: [kiali, --config, /config/config.yaml]
        readinessProbe: {httpGet: {path: /healthz, port: 20001}, periodSeconds: 2}
        volumeMounts: [{name: config, mountPath: /config}]
      volumes: [{name: config, configMap: {name: kiali}}]
