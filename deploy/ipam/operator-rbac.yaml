# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
# The operator's rights for pod addresses.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ipam-pod-addresses
  labels: {app: ipam-operator}
rules:
# No block may overlap a node's address, and a CiliumNode is deleted after its Node.
- apiGroups: [""]
  resources: [nodes]
  verbs: [get, list, watch]
# Removes the start-up taint, and clears NetworkUnavailable.
- apiGroups: [""]
  resources: [nodes, nodes/status]
  verbs: [patch]
- apiGroups: [cilium.io]
  resources: [ciliumnodes]
  verbs: [get, list, watch, patch, delete]
- apiGroups: [cilium.io]
  resources: [ciliumnodes/status]
  verbs: [patch]
# No block may overlap the cluster IPs.
- apiGroups: [networking.k8s.io]
  resources: [servicecidrs]
  verbs: [list, watch]
# Creates the pools that its settings name.
- apiGroups: [cilium.io]
  resources: [ciliumpodippools]
  verbs: [list, watch, create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ipam-pod-addresses
  labels: {app: ipam-operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ipam-pod-addresses}
subjects:
- {kind: ServiceAccount, name: ipam-operator, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ipam-pod-addresses
  namespace: default
  labels: {app: ipam-operator}
rules:
# Reports refused changes. Events about cluster-scoped objects belong to this namespace.
- apiGroups: [""]
  resources: [events]
  verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ipam-pod-addresses
  namespace: default
  labels: {app: ipam-operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: ipam-pod-addresses}
subjects:
- {kind: ServiceAccount, name: ipam-operator, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ipam-pod-addresses
  namespace: istio-system
  labels: {app: ipam-operator}
rules:
# A node can take pods when its agent is ready.
- apiGroups: [""]
  resources: [pods]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ipam-pod-addresses
  namespace: istio-system
  labels: {app: ipam-operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: ipam-pod-addresses}
subjects:
- {kind: ServiceAccount, name: ipam-operator, namespace: istio-system}
---
# RBAC cannot restrict a role to some fields of a Node.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: ipam-operator-nodes
  labels: {app: ipam-operator}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes, nodes/status]}
  matchConditions:
  - name: by-the-operator
    expression: request.userInfo.username == "system:serviceaccount:istio-system:ipam-operator"
  validations:
  - expression: >-
      object.metadata.?labels == oldObject.metadata.?labels && object.metadata.?annotations == oldObject.metadata.?annotations &&
      object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences &&
      object.spec.?unschedulable == oldObject.spec.?unschedulable && object.spec.?podCIDRs == oldObject.spec.?podCIDRs &&
      object.spec.?taints.orValue([]).all(taint, taint in oldObject.spec.?taints.orValue([])) &&
      object.status.?addresses == oldObject.status.?addresses && object.status.?daemonEndpoints == oldObject.status.?daemonEndpoints &&
      object.status.?conditions.orValue([]).filter(condition, condition.type != "NetworkUnavailable") ==
      oldObject.status.?conditions.orValue([]).filter(condition, condition.type != "NetworkUnavailable")
    message: the operator may only remove taints and set the condition NetworkUnavailable
    reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: ipam-operator-nodes
  labels: {app: ipam-operator}
spec:
  policyName: ipam-operator-nodes
  validationActions: [Deny]
