# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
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
  namespace: "kube-system"
  labels: {app: ipam-bgp}
rules:
# Add the name of each authSecretRef.
- apiGroups: [""]
  resources: [secrets]
  resourceNames: ["bgp-auth-secret"]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ipam-bgp-passwords
  namespace: "kube-system"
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
      annotations: {"prometheus.io/port":"9877","prometheus.io/scrape":"true"}
    spec:
      serviceAccountName: ipam-bgp
      priorityClassName: system-node-critical
      hostNetwork: true
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations:
      - {effect: NoSchedule, operator: Exists}
      - {effect: NoExecute, operator: Exists}
      - {key: CriticalAddonsOnly, operator: Exists}
      securityContext:
        runAsNonRoot: true
        runAsUser: 1337
        runAsGroup: 1337
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: ipam
        image: "registry.invalid/culvert/ipam:0.3.0"
        args: [agent]
        env:
        - {"name":"NODE_NAME","valueFrom":{"fieldRef":{"fieldPath":"spec.nodeName"}}}
        - {"name":"ADMIN_ADDRESS","value":"[::]:9877"}
        - {"name":"RUST_LOG","value":"info"}
        - {"name":"RUST_BACKTRACE","value":"1"}
        - {"name":"LOG_FORMAT","value":"json"}
        - {"name":"CILIUM_ENABLE_BGP_CONTROL_PLANE","value":"true"}
        - {"name":"CILIUM_IPAM","value":"none"}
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
          requests: {"cpu":"10m","memory":"32Mi"}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
