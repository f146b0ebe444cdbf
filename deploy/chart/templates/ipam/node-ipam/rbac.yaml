{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- $settings := include "culvert.settings" . | fromJson }}
{{- if $settings.ipam.nodeIpam }}
# The operator's rights for Services that use the addresses of nodes.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: ipam-node-ipam
  labels: {app: ipam-operator}
rules:
- apiGroups: [""]
  resources: [nodes, services]
  verbs: [list, watch]
# With externalTrafficPolicy Local, only nodes that have an endpoint are listed.
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [services/status]
  verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: ipam-node-ipam
  labels: {app: ipam-operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ipam-node-ipam}
subjects:
- {kind: ServiceAccount, name: ipam-operator, namespace: istio-system}
{{- end }}
