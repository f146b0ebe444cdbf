{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- $settings := include "culvert.settings" . | fromJson }}
{{- if $workload := $settings.ipam.operator }}
# The operator. Each part that it runs has a role of its own.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- with $settings.ipam.iamRole }}
  annotations: {eks.amazonaws.com/role-arn: {{ quote . }}}
  {{- end }}
  name: ipam-operator
  namespace: istio-system
  labels: {app: ipam-operator}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ipam-operator
  namespace: kube-system
  labels: {app: ipam-operator}
rules:
# Leader election. Cilium's operator uses the first Lease too, so the two never write at the same time.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [cilium-operator-resource-lock, culvert-ipam-operator]
  verbs: [get, patch]
# RBAC cannot restrict `create` by resource name.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [create]
# If Cilium is the pod network, its operator must keep its Lease.
- apiGroups: [apps]
  resources: [deployments]
  resourceNames: [cilium-operator]
  verbs: [get]
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [cilium-config]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ipam-operator
  namespace: kube-system
  labels: {app: ipam-operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: ipam-operator}
subjects:
- {kind: ServiceAccount, name: ipam-operator, namespace: istio-system}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ipam-operator
  namespace: istio-system
  labels: {app: ipam-operator}
spec:
  # Only the leader works. Without it, existing addresses stay valid.
  replicas: {{ $workload.replicas | default 1 }}
  # Without surge: the port belongs to the node.
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
  selector:
    matchLabels: {app: ipam-operator}
  template:
    metadata:
      labels:
        app: ipam-operator
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
        {{- range $key, $value := $workload.podLabels }}
        {{ toJson $key }}: {{ toJson $value }}
        {{- end }}
      annotations: {{ mergeOverwrite (dict "prometheus.io/scrape" "true" "prometheus.io/port" "9234") ($workload.podAnnotations | default dict) | toJson }}
    spec:
      {{- with $workload.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      serviceAccountName: ipam-operator
      priorityClassName: system-cluster-critical
      # No pod gets an address before the operator runs.
      hostNetwork: true
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") ($workload.nodeSelector | default dict) | toJson }}
      # A node without a pod network is not ready. The operator leaves a node that is drained or unreachable.
      tolerations:
      - {key: node.kubernetes.io/not-ready, operator: Exists}
      - {key: node.kubernetes.io/network-unavailable, operator: Exists}
      - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
      - {key: node.cloudprovider.kubernetes.io/uninitialized, operator: Exists}
      - {key: node-role.kubernetes.io/control-plane, operator: Exists}
      - {key: node.cilium.io/agent-not-ready, operator: Exists}
      - {key: {{ quote $settings.taint }}, operator: Exists}
      - {key: CriticalAddonsOnly, operator: Exists}
      {{- range $workload.tolerations }}
      - {{ toJson . }}
      {{- end }}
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
        args: [operator]
        {{- with $settings.ipam.cloud }}
        envFrom:
        - secretRef: {name: cilium-{{ . }}, optional: true}
        {{- end }}
        env:
        {{- include "culvert.env" (list $ $settings "ipam-operator" $workload.env) }}
        ports:
        - {name: admin, containerPort: 9234}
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
