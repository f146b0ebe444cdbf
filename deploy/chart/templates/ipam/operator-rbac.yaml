{{- $settings := include "culvert.settings" . | fromJson }}
{{- $suffix := $settings.suffix }}
{{- if $settings.ipam.pods }}
# Generated from deploy/ipam/operator-rbac.yaml: `BLESS=1 cargo test -p e2e --lib chart` writes this file.
# SPDX-License-Identifier: Apache-2.0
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
{{- end }}
