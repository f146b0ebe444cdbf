# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istiod-cilium-policies
  labels: {app: istiod}
rules:
- apiGroups: [cilium.io]
  resources: [ciliumnetworkpolicies, ciliumcidrgroups]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: istiod-cilium-policies
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: istiod-cilium-policies}
subjects:
- {kind: ServiceAccount, name: istiod, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ipam-agent-cilium-policies
  labels: {app: ipam}
rules:
- apiGroups: [cilium.io]
  resources: [ciliumnetworkpolicies, ciliumcidrgroups]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ipam-agent-cilium-policies
  labels: {app: ipam}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ipam-agent-cilium-policies}
subjects:
- {kind: ServiceAccount, name: ipam-agent, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: ipam-agent-api-servers
  namespace: default
  labels: {app: ipam}
rules:
# The addresses of the entity kube-apiserver.
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  resourceNames: [kubernetes]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: ipam-agent-api-servers
  namespace: default
  labels: {app: ipam}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: ipam-agent-api-servers}
subjects:
- {kind: ServiceAccount, name: ipam-agent, namespace: istio-system}
