{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- $settings := include "culvert.settings" . | fromJson }}
{{- if $settings.ipam.loadBalancer }}
# The operator's rights for LoadBalancer addresses from pools.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ipam-load-balancer
  labels: {app: ipam-operator}
rules:
- apiGroups: [cilium.io]
  resources: [ciliumloadbalancerippools]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [services]
  verbs: [list, watch]
# No Service may get an address of a node.
- apiGroups: [""]
  resources: [nodes]
  verbs: [list, watch]
# Conflicts and counts.
- apiGroups: [cilium.io]
  resources: [ciliumloadbalancerippools/status]
  verbs: [patch]
# The addresses, and the reason if there are none.
- apiGroups: [""]
  resources: [services/status]
  verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ipam-load-balancer
  labels: {app: ipam-operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ipam-load-balancer}
subjects:
- {kind: ServiceAccount, name: ipam-operator, namespace: istio-system}
{{- end }}
