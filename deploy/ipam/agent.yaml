# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
# The agent that assigns pod addresses and installs the primary CNI plugin.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ipam-agent
  namespace: istio-system
  labels: {app: ipam-agent}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ipam-agent
  labels: {app: ipam-agent}
rules:
# Writes its own CiliumNode, and reads the others for the routes to their pods.
- apiGroups: [cilium.io]
  resources: [ciliumnodes]
  verbs: [get, list, watch, create, patch]
- apiGroups: [cilium.io]
  resources: [ciliumnodes/status]
  verbs: [patch]
# The node's addresses, labels and pod CIDRs.
- apiGroups: [""]
  resources: [nodes]
  verbs: [get, list, watch]
# A pod's pool and policies depend on its labels and annotations, and on its namespace's.
- apiGroups: [""]
  resources: [pods, namespaces]
  verbs: [get, list, watch]
- apiGroups: [cilium.io]
  resources: [ciliumpodippools]
  verbs: [list, watch]
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ipam-agent
  labels: {app: ipam-agent}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ipam-agent}
subjects:
- {kind: ServiceAccount, name: ipam-agent, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ipam-agent
  namespace: kube-system
  labels: {app: ipam-agent}
rules:
# Settings for groups of nodes, read at start-up.
- apiGroups: [cilium.io]
  resources: [ciliumnodeconfigs]
  verbs: [list]
# For --config-map.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [cilium-config]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ipam-agent
  namespace: kube-system
  labels: {app: ipam-agent}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: ipam-agent}
subjects:
- {kind: ServiceAccount, name: ipam-agent, namespace: istio-system}
---
# RBAC cannot restrict a role to one node. This policy limits an agent to the CiliumNode of the node named in its token.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: ipam-agent-own-node
  labels: {app: ipam-agent}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - {apiGroups: [cilium.io], apiVersions: ["*"], operations: [CREATE, UPDATE], resources: [ciliumnodes, ciliumnodes/status]}
  matchConditions:
  - name: by-an-agent
    expression: request.userInfo.username == "system:serviceaccount:istio-system:ipam-agent"
  validations:
  - expression: object.metadata.name == request.userInfo.extra[?"authentication.kubernetes.io/node-name"].orValue([""])[0]
    message: an agent may modify only the CiliumNode of its own node
    reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: ipam-agent-own-node
  labels: {app: ipam-agent}
spec:
  policyName: ipam-agent-own-node
  validationActions: [Deny]
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ipam-agent
  namespace: istio-system
  labels: {app: ipam-agent}
spec:
  # Pods keep their addresses and routes during the update.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 1}
  selector:
    matchLabels: {app: ipam-agent}
  template:
    metadata:
      labels:
        app: ipam-agent
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
      annotations: {"prometheus.io/port":"9962","prometheus.io/scrape":"true"}
    spec:
      serviceAccountName: ipam-agent
      priorityClassName: system-node-critical
      # The agent programs the host's routes, and starts before the node has a pod network.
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
        - {"name":"CILIUM_CNI_BIN_DIR","value":"/host/opt/cni/bin"}
        - {"name":"CILIUM_PROCFS","value":"/host/proc"}
        - {"name":"ADMIN_ADDRESS","value":"127.0.0.1:9879"}
        - {"name":"CILIUM_PROMETHEUS_SERVE_ADDR","value":"[::]:9962"}
        - {"name":"RUST_LOG","value":"info"}
        - {"name":"RUST_BACKTRACE","value":"1"}
        - {"name":"LOG_FORMAT","value":"json"}
        - {"name":"CILIUM_IPAM","value":"cluster-pool"}
        - {"name":"CILIUM_MESH_ENFORCES_NETWORK_POLICY","value":"true"}
        - {"name":"CILIUM_WRITE_CNI_CONF_WHEN_READY","value":"/host/etc/cni/net.d/10-culvert.conflist"}
        ports:
        - {name: admin, containerPort: 9879}
        - {name: metrics, containerPort: 9962}
        readinessProbe:
          httpGet: {path: /readyz, port: admin, host: 127.0.0.1}
          periodSeconds: 3
          timeoutSeconds: 5
        livenessProbe:
          httpGet: {path: /healthz, port: admin, host: 127.0.0.1}
          periodSeconds: 30
          timeoutSeconds: 10
          failureThreshold: 4
        resources:
          requests: {"cpu":"10m","memory":"32Mi"}
        securityContext:
          runAsUser: 0
          runAsGroup: 0
          privileged: false
          # Implied by SYS_ADMIN; the API server rejects `false`.
          allowPrivilegeEscalation: true
          readOnlyRootFilesystem: true
          # NET_ADMIN: routes, links and masquerading. NET_RAW: legacy iptables. SYS_ADMIN: the network namespaces of the
          # health address and of running pods. DAC_OVERRIDE: the CNI directories may belong to another user.
          capabilities: {drop: [ALL], add: [NET_ADMIN, NET_RAW, SYS_ADMIN, DAC_OVERRIDE]}
        volumeMounts:
        # The plugin runs on the host and uses the same path.
        - {name: run, mountPath: /var/run/cilium}
        - {name: cni-net, mountPath: /host/etc/cni/net.d}
        - {name: cni-bin, mountPath: /host/opt/cni/bin}
        - {name: cni-state, mountPath: /var/lib/cni, readOnly: true}
        - {name: netns, mountPath: /var/run/netns, readOnly: true, mountPropagation: HostToContainer}
        - {name: sysctl, mountPath: /host/proc/sys/net}
      volumes:
      # The plugin's socket, and the journal of allocations.
      - name: run
        hostPath: {path: /var/run/cilium, type: DirectoryOrCreate}
      - name: cni-net
        hostPath: {path: "/etc/cni/net.d", type: DirectoryOrCreate}
      - name: cni-bin
        hostPath: {path: "/opt/cni/bin", type: DirectoryOrCreate}
      # Shows whether the plugin host-local has assigned addresses on this node.
      - name: cni-state
        hostPath: {path: /var/lib/cni, type: DirectoryOrCreate}
      - name: netns
        hostPath: {path: "/var/run/netns", type: DirectoryOrCreate}
      # Turns on forwarding. The container's own /proc/sys is read-only.
      - name: sysctl
        hostPath: {path: /proc/sys/net, type: Directory}
