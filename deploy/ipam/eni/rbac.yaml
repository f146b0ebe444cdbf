# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
# The operator's additional rights in the cloud modes.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ipam-eni
  labels: {app: ipam-operator}
rules:
# Pending pods raise the number of addresses that a node gets at once.
- apiGroups: [""]
  resources: [pods]
  verbs: [list, watch]
# Its UID is the default for the cluster's name in the tags of interfaces.
- apiGroups: [""]
  resources: [namespaces]
  resourceNames: [kube-system]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ipam-eni
  labels: {app: ipam-operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ipam-eni}
subjects:
- {kind: ServiceAccount, name: ipam-operator, namespace: istio-system}
