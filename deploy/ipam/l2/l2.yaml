# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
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
      annotations: {"prometheus.io/port":"9878","prometheus.io/scrape":"true"}
    spec:
      serviceAccountName: ipam-l2
      priorityClassName: system-node-critical
      hostNetwork: true
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations:
      - {effect: NoSchedule, operator: Exists}
      - {effect: NoExecute, operator: Exists}
      - {key: CriticalAddonsOnly, operator: Exists}
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: ipam
        image: "registry.invalid/culvert/ipam:0.3.0"
        args: [agent]
        env:
        - {"name":"NODE_NAME","valueFrom":{"fieldRef":{"fieldPath":"spec.nodeName"}}}
        - {"name":"CILIUM_L2_ANNOUNCEMENTS_STATE_FILE","value":"/var/run/ipam-l2/announced.json"}
        - {"name":"ADMIN_ADDRESS","value":"[::]:9878"}
        - {"name":"RUST_LOG","value":"info"}
        - {"name":"RUST_BACKTRACE","value":"1"}
        - {"name":"LOG_FORMAT","value":"json"}
        - {"name":"CILIUM_ENABLE_L2_ANNOUNCEMENTS","value":"true"}
        - {"name":"CILIUM_IPAM","value":"none"}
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
          requests: {"cpu":"10m","memory":"32Mi"}
        securityContext:
          # Kubernetes grants capabilities only to root.
          runAsUser: 0
          runAsGroup: 0
          privileged: false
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
