{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- $settings := include "culvert.settings" . | fromJson }}
{{- if $workload := $settings.ipam.bgp }}
# Announces pod ranges and the addresses of Services to routers. It is the agent's program without pod addresses.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ipam-bgp
  namespace: istio-system
  labels: {app: ipam-bgp}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ipam-bgp
  labels: {app: ipam-bgp}
rules:
- apiGroups: [cilium.io]
  resources: [ciliumbgpclusterconfigs, ciliumbgppeerconfigs, ciliumbgpadvertisements, ciliumbgpnodeconfigoverrides]
  verbs: [list, watch]
# What there is to announce.
- apiGroups: [cilium.io]
  resources: [ciliumnodes, ciliumpodippools]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [nodes, services]
  verbs: [list, watch]
# With a traffic policy of Local, only a node that has an endpoint announces.
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ipam-bgp
  labels: {app: ipam-bgp}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ipam-bgp}
subjects:
- {kind: ServiceAccount, name: ipam-bgp, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ipam-bgp
  namespace: kube-system
  labels: {app: ipam-bgp}
rules:
# For --config-map.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [cilium-config]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ipam-bgp
  namespace: kube-system
  labels: {app: ipam-bgp}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: ipam-bgp}
subjects:
- {kind: ServiceAccount, name: ipam-bgp, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ipam-bgp-passwords
  namespace: {{ ($workload.secretsNamespace).name | default "kube-system" | quote }}
  labels: {app: ipam-bgp}
rules:
# Add the name of each authSecretRef.
- apiGroups: [""]
  resources: [secrets]
  resourceNames: {{ $workload.secretNames | default (list "bgp-auth-secret") | toJson }}
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ipam-bgp-passwords
  namespace: {{ ($workload.secretsNamespace).name | default "kube-system" | quote }}
  labels: {app: ipam-bgp}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: ipam-bgp-passwords}
subjects:
- {kind: ServiceAccount, name: ipam-bgp, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ipam-bgp-status
  labels: {app: ipam-operator}
rules:
- apiGroups: [cilium.io]
  resources: [ciliumbgpclusterconfigs, ciliumbgppeerconfigs]
  verbs: [list, watch]
- apiGroups: [cilium.io]
  resources: [ciliumbgpclusterconfigs/status, ciliumbgppeerconfigs/status]
  verbs: [patch]
- apiGroups: [""]
  resources: [nodes]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ipam-bgp-status
  labels: {app: ipam-operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ipam-bgp-status}
subjects:
- {kind: ServiceAccount, name: ipam-operator, namespace: istio-system}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ipam-bgp
  namespace: istio-system
  labels: {app: ipam-bgp}
spec:
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 1}
  selector:
    matchLabels: {app: ipam-bgp}
  template:
    metadata:
      labels:
        app: ipam-bgp
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
        {{- range $key, $value := $workload.podLabels }}
        {{ toJson $key }}: {{ toJson $value }}
        {{- end }}
      annotations: {{ mergeOverwrite (dict "prometheus.io/scrape" "true" "prometheus.io/port" "9877") ($workload.podAnnotations | default dict) | toJson }}
    spec:
      {{- include "culvert.daemonSetAffinity" (list $settings $workload.affinity) }}
      serviceAccountName: ipam-bgp
      priorityClassName: system-node-critical
      hostNetwork: true
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") ($workload.nodeSelector | default dict) | toJson }}
      {{- include "culvert.daemonSetTolerations" $workload.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 1337
        runAsGroup: 1337
        seccompProfile: {type: RuntimeDefault}
      {{- include "culvert.pullSecrets" $settings }}
      containers:
      - name: ipam
        image: {{ include "culvert.image" (list $ "ipam") | quote }}
        {{- with $settings.pullPolicy }}
        imagePullPolicy: {{ quote . }}
        {{- end }}
        args: [agent]
        env:
        {{- include "culvert.env" (list $ $settings "ipam-bgp" $workload.env) }}
        ports:
        - {name: admin, containerPort: 9877}
        readinessProbe:
          httpGet: {path: /readyz, port: admin}
          periodSeconds: 3
          timeoutSeconds: 5
        livenessProbe:
          httpGet: {path: /healthz, port: admin}
          periodSeconds: 30
          timeoutSeconds: 10
          failureThreshold: 4
        resources:
          requests: {{ toJson $workload.requests }}
          {{- with $workload.limits }}
          limits: {{ toJson . }}
          {{- end }}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
{{- end }}
