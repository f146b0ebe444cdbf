# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istiod-cidr-groups
  labels: {app: istiod}
rules:
- apiGroups: [cilium.io]
  resources: [ciliumcidrgroups]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: istiod-cidr-groups
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: istiod-cidr-groups}
subjects:
- {kind: ServiceAccount, name: istiod, namespace: istio-system}
