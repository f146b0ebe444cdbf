# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
# The operator. Each part that it runs has a role of its own.
apiVersion: v1
kind: ServiceAccount
metadata:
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
  replicas: 1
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
      annotations: {"prometheus.io/port":"9234","prometheus.io/scrape":"true"}
    spec:
      serviceAccountName: ipam-operator
      priorityClassName: system-cluster-critical
      # No pod gets an address before the operator runs.
      hostNetwork: true
      nodeSelector: {"kubernetes.io/os":"linux"}
      # A node without a pod network is not ready. The operator leaves a node that is drained or unreachable.
      tolerations:
      - {key: node.kubernetes.io/not-ready, operator: Exists}
      - {key: node.kubernetes.io/network-unavailable, operator: Exists}
      - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
      - {key: node.cloudprovider.kubernetes.io/uninitialized, operator: Exists}
      - {key: node-role.kubernetes.io/control-plane, operator: Exists}
      - {key: node.cilium.io/agent-not-ready, operator: Exists}
      - {key: "cni.istio.io/not-ready", operator: Exists}
      - {key: CriticalAddonsOnly, operator: Exists}
      securityContext:
        runAsNonRoot: true
        runAsUser: 1337
        runAsGroup: 1337
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: ipam
        image: "registry.invalid/culvert/ipam:0.3.0"
        args: [operator]
        env:
        - {"name":"ADMIN_ADDRESS","value":"[::]:9234"}
        - {"name":"RUST_LOG","value":"info"}
        - {"name":"RUST_BACKTRACE","value":"1"}
        - {"name":"LOG_FORMAT","value":"json"}
        - {"name":"CILIUM_IPAM","value":"none"}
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
          requests: {"cpu":"10m","memory":"32Mi"}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
