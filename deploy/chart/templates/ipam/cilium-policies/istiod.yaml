{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- $settings := include "culvert.settings" . | fromJson }}
{{- $suffix := $settings.suffix }}
{{- if and $settings.ipam.ciliumPolicies $settings.enforcesNetworkPolicy }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istiod-cilium-policies{{ $suffix }}
  labels: {app: istiod}
rules:
- apiGroups: [cilium.io]
  resources: [ciliumnetworkpolicies, ciliumcidrgroups]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: istiod-cilium-policies{{ $suffix }}
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: istiod-cilium-policies{{ $suffix }}}
subjects:
- {kind: ServiceAccount, name: istiod{{ $suffix }}, namespace: istio-system}
{{- end }}
