{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- $settings := include "culvert.settings" . | fromJson }}
{{- if $workload := $settings.ipam.l2 }}
# Answers ARP and NDP requests for the addresses of Services. It is the agent's program without pod addresses.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ipam-l2
  namespace: istio-system
  labels: {app: ipam-l2}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ipam-l2
  labels: {app: ipam-l2}
rules:
- apiGroups: [cilium.io]
  resources: [ciliuml2announcementpolicies]
  verbs: [list, watch]
- apiGroups: [cilium.io]
  resources: [ciliuml2announcementpolicies/status]
  verbs: [patch]
- apiGroups: [""]
  resources: [nodes, services]
  verbs: [list, watch]
# With externalTrafficPolicy Local, only a node that has an endpoint answers.
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ipam-l2
  labels: {app: ipam-l2}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ipam-l2}
subjects:
- {kind: ServiceAccount, name: ipam-l2, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ipam-l2
  namespace: kube-system
  labels: {app: ipam-l2}
rules:
# One Lease for each Service, under Cilium's name, elects the node that answers.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [get, list, watch, create, patch, delete]
# For --config-map.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [cilium-config]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ipam-l2
  namespace: kube-system
  labels: {app: ipam-l2}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: ipam-l2}
subjects:
- {kind: ServiceAccount, name: ipam-l2, namespace: istio-system}
---
# RBAC cannot restrict a role to a name prefix. This policy protects the Leases of Kubernetes' own controllers.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: ipam-l2-own-leases
  labels: {app: ipam-l2}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - {apiGroups: [coordination.k8s.io], apiVersions: ["*"], operations: [CREATE, UPDATE, DELETE], resources: [leases]}
  matchConditions:
  - name: by-an-agent
    expression: request.userInfo.username == "system:serviceaccount:istio-system:ipam-l2"
  validations:
  - expression: '(object != null ? object : oldObject).metadata.name.startsWith("cilium-l2announce-")'
    message: an announcer may modify only Leases named cilium-l2announce-*
    reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: ipam-l2-own-leases
  labels: {app: ipam-l2}
spec:
  policyName: ipam-l2-own-leases
  validationActions: [Deny]
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ipam-l2
  namespace: istio-system
  labels: {app: ipam-l2}
spec:
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 1}
  selector:
    matchLabels: {app: ipam-l2}
  template:
    metadata:
      labels:
        app: ipam-l2
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
        {{- range $key, $value := $workload.podLabels }}
        {{ toJson $key }}: {{ toJson $value }}
        {{- end }}
      annotations: {{ mergeOverwrite (dict "prometheus.io/scrape" "true" "prometheus.io/port" "9878") ($workload.podAnnotations | default dict) | toJson }}
    spec:
      {{- include "culvert.daemonSetAffinity" (list $settings $workload.affinity) }}
      serviceAccountName: ipam-l2
      priorityClassName: system-node-critical
      hostNetwork: true
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") ($workload.nodeSelector | default dict) | toJson }}
      {{- include "culvert.daemonSetTolerations" $workload.tolerations }}
      securityContext:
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
        {{- include "culvert.env" (list $ $settings "ipam-l2" $workload.env) }}
        ports:
        - {name: admin, containerPort: 9878}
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
          # Kubernetes grants capabilities only to root.
          runAsUser: 0
          runAsGroup: 0
          privileged: false
          {{- with $settings.seLinuxOptions }}
          seLinuxOptions: {{ toJson . }}
          {{- end }}
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          # For the packet socket.
          capabilities: {drop: [ALL], add: [NET_RAW]}
        volumeMounts:
        - {name: state, mountPath: /var/run/ipam-l2}
      volumes:
      # What the node announces, for a container that restarts while the API server is down.
      - name: state
        emptyDir: {medium: Memory, sizeLimit: 8Mi}
{{- end }}
