# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
# The node agent. It replaces Istio's istio-cni and uses the same names, because the CNI plugin never blocks a pod whose
# name starts with istio-cni-node-.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: istio-cni
  namespace: istio-system
  labels: {k8s-app: istio-cni-node}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istio-cni
  labels: {k8s-app: istio-cni-node}
rules:
# Pod and namespace labels determine which pods on the node are in the mesh.
- apiGroups: [""]
  resources: [pods, namespaces]
  verbs: [list, watch]
# Sets the annotation ambient.istio.io/redirection, which marks a pod as captured.
- apiGroups: [""]
  resources: [pods/status]
  verbs: [patch]
# Removes the taint cni.istio.io/not-ready from the agent's own node once pods can be captured there. On shutdown, also
# checks whether the DaemonSet still targets the node.
- apiGroups: [""]
  resources: [nodes]
  verbs: [get, patch]
# `redirect preflight` checks for Cilium and Calico settings that break capture or hide service addresses.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [cilium-config]
  verbs: [get]
- apiGroups: [crd.projectcalico.org]
  resources: [felixconfigurations]
  resourceNames: [default]
  verbs: [get]
- apiGroups: [apps]
  resources: [daemonsets]
  resourceNames: [calico-node]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: istio-cni
  labels: {k8s-app: istio-cni-node}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: istio-cni}
subjects:
- {kind: ServiceAccount, name: istio-cni, namespace: istio-system}
---
# RBAC cannot restrict a role to one node. This policy limits an agent to the node named in its token and to that node's
# pods, and to the changes below. A token stolen on one node cannot be used to modify other nodes.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: istio-cni-own-node
  labels: {k8s-app: istio-cni-node}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes, pods/status]}
  matchConditions:
  - name: by-an-agent
    expression: request.userInfo.username == "system:serviceaccount:istio-system:istio-cni"
  variables:
  - name: node
    expression: request.userInfo.extra[?"authentication.kubernetes.io/node-name"].orValue(["none"])[0]
  - name: isNode
    expression: request.resource.resource == "nodes"
  - name: annotations
    expression: object.metadata.?annotations.orValue({})
  - name: oldAnnotations
    expression: oldObject.metadata.?annotations.orValue({})
  validations:
  - expression: 'variables.isNode ? object.metadata.name == variables.node : object.spec.?nodeName.orValue("") == variables.node'
    message: an agent may modify only its own node and the pods on it
    reason: Forbidden
  - expression: >-
      object.metadata.?labels == oldObject.metadata.?labels
      && object.metadata.?finalizers == oldObject.metadata.?finalizers
      && object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences
    message: an agent may not modify labels, finalizers or owner references
    reason: Forbidden
  # On a node, the only allowed change is to remove the one taint.
  - expression: >-
      !variables.isNode || (
      object.spec.?taints.orValue([]) == oldObject.spec.?taints.orValue([]).filter(taint, taint.key != "cni.istio.io/not-ready")
      && object.spec.?unschedulable == oldObject.spec.?unschedulable
      && object.spec.?providerID == oldObject.spec.?providerID
      && object.spec.?podCIDR == oldObject.spec.?podCIDR
      && object.spec.?podCIDRs == oldObject.spec.?podCIDRs
      && object.spec.?configSource == oldObject.spec.?configSource
      && variables.annotations == variables.oldAnnotations)
    message: on a node, an agent may only remove the taint cni.istio.io/not-ready
    reason: Forbidden
  # On a pod, only the one annotation may change. (Indent all folded lines equally, or kustomize adds an empty line.)
  - expression: >-
      variables.isNode || (
      object.?status == oldObject.?status
      && variables.annotations.all(key, key in ["ambient.istio.io/redirection", "culvert.io/udp-redirection"]
      || variables.oldAnnotations[?key] == optional.of(variables.annotations[key]))
      && variables.oldAnnotations.all(key, key in ["ambient.istio.io/redirection", "culvert.io/udp-redirection"] || key in variables.annotations))
    message: on a pod, an agent may modify only the annotation ambient.istio.io/redirection and its counterpart for UDP
    reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: istio-cni-own-node
  labels: {k8s-app: istio-cni-node}
spec:
  policyName: istio-cni-own-node
  validationActions: [Deny]
---
# On shutdown, the agent checks whether it will be replaced. If not, it uninstalls the CNI plugin, which would otherwise
# block new pods on the node.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: istio-cni
  namespace: istio-system
  labels: {k8s-app: istio-cni-node}
rules:
- apiGroups: [apps]
  resources: [daemonsets]
  resourceNames: [istio-cni-node]
  verbs: [get]
# The agent leaves a token of the account below on its node.
- apiGroups: [""]
  resources: [serviceaccounts/token]
  resourceNames: [plugin-istio-cni-node]
  verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: istio-cni
  namespace: istio-system
  labels: {k8s-app: istio-cni-node}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: istio-cni}
subjects:
- {kind: ServiceAccount, name: istio-cni, namespace: istio-system}
---
# While a node's agent is down, the CNI plugin asks whether a new pod is outside the mesh, and lets it start if so.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: plugin-istio-cni-node
  namespace: istio-system
  labels: {k8s-app: istio-cni-node}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: plugin-istio-cni-node
  labels: {k8s-app: istio-cni-node}
rules:
- apiGroups: [""]
  resources: [pods, namespaces]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: plugin-istio-cni-node
  labels: {k8s-app: istio-cni-node}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: plugin-istio-cni-node}
subjects:
- {kind: ServiceAccount, name: plugin-istio-cni-node, namespace: istio-system}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: istio-cni-node
  namespace: istio-system
  labels: {k8s-app: istio-cni-node}
spec:
  selector:
    matchLabels: {k8s-app: istio-cni-node}
  # Without surge: the ports and sockets belong to the node. Pods stay captured during the update.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {"maxUnavailable":1}
  template:
    metadata:
      labels:
        k8s-app: istio-cni-node
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
      annotations: {"prometheus.io/port":"15014","prometheus.io/scrape":"true"}
    spec:
      serviceAccountName: istio-cni
      priorityClassName: "system-node-critical"
      # The agent programs the host's rules, and its own start must not depend on a CNI plugin.
      hostNetwork: true
      terminationGracePeriodSeconds: 30
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations:
      - {effect: NoSchedule, operator: Exists}
      - {effect: NoExecute, operator: Exists}
      - {key: CriticalAddonsOnly, operator: Exists}
      securityContext:
        seccompProfile: {type: RuntimeDefault}
        # The runtime's default profile denies access to other processes, and therefore to pod network namespaces.
        appArmorProfile: {type: Unconfined}
      containers:
      - name: install-cni
        image: "registry.invalid/culvert/redirect:0.3.0"
        args:
        - --source=kubernetes
        - --node-name=$(NODE_NAME)
        - --run-dir=/var/run/istio-cni
        - --ztunnel-socket=/var/run/ztunnel/ztunnel.sock
        - --host-root=/host
        - --cni-net-dir=/host/etc/cni/net.d
        - --cni-bin-dir=/host/opt/cni/bin
        # For the kubelet only.
        - --health=127.0.0.1:8000
        - --monitoring=[::]:15014
        env:
        - {"name":"NODE_NAME","valueFrom":{"fieldRef":{"fieldPath":"spec.nodeName"}}}
        - {"name":"POD_NAMESPACE","valueFrom":{"fieldRef":{"fieldPath":"metadata.namespace"}}}
        - {"name":"KUBELET_PROBES","value":"tagged"}
        - {"name":"RUST_LOG","value":"info"}
        - {"name":"RUST_BACKTRACE","value":"1"}
        - {"name":"LOG_FORMAT","value":"json"}
        ports:
        - {name: metrics, containerPort: 15014}
        readinessProbe:
          httpGet: {path: /readyz, port: 8000, host: 127.0.0.1}
        livenessProbe:
          httpGet: {path: /healthz, port: 8000, host: 127.0.0.1}
          periodSeconds: 30
          timeoutSeconds: 10
          failureThreshold: 4
        resources:
          requests: {"cpu":"100m","memory":"100Mi"}
        securityContext:
          runAsUser: 0
          runAsGroup: 0
          privileged: false
          # Implied by SYS_ADMIN; the API server rejects `false`.
          allowPrivilegeEscalation: true
          readOnlyRootFilesystem: true
          # SYS_ADMIN, NET_ADMIN, NET_RAW: to enter a pod's network namespace and program its rules. SYS_PTRACE,
          # DAC_OVERRIDE: to find the namespaces of pods that run as other users.
          capabilities: {drop: [ALL], add: [NET_ADMIN, NET_RAW, SYS_PTRACE, SYS_ADMIN, DAC_OVERRIDE]}
        volumeMounts:
        - {name: run, mountPath: /var/run/istio-cni}
        - {name: ztunnel, mountPath: /var/run/ztunnel}
        # The agent installs the CNI plugin here, and restores it if it changes.
        - {name: cni-net, mountPath: /host/etc/cni/net.d}
        - {name: cni-bin, mountPath: /host/opt/cni/bin}
        - {name: proc, mountPath: /host/proc, readOnly: true}
        # Network namespaces that the runtime creates later must be visible too.
        - {name: netns, mountPath: "/host/var/run/netns", mountPropagation: HostToContainer}
      volumes:
      # The CNI plugin's socket, and persisted pod state.
      - name: run
        hostPath: {path: /var/run/istio-cni, type: DirectoryOrCreate}
      - name: ztunnel
        hostPath: {path: /var/run/ztunnel, type: DirectoryOrCreate}
      # The default paths of most clusters; docs/platforms.md lists the others.
      - name: cni-net
        hostPath: {path: "/etc/cni/net.d", type: DirectoryOrCreate}
      - name: cni-bin
        hostPath: {path: "/opt/cni/bin", type: DirectoryOrCreate}
      - name: proc
        hostPath: {path: /proc, type: Directory}
      - name: netns
        hostPath: {path: "/var/run/netns", type: DirectoryOrCreate}
