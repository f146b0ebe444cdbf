{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- $settings := include "culvert.settings" . | fromJson }}
{{- $suffix := $settings.suffix }}
{{- if $settings.multiCluster }}
# Other clusters read this one as this account. `ambient cluster link` creates its token.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: istio-reader-service-account{{ $suffix }}
  namespace: istio-system
  labels: {app: istio-reader}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istio-reader-clusterrole-istio-system{{ $suffix }}
  labels: {app: istio-reader}
rules:
# Global services, their endpoints with their localities, and the network with its gateways.
- apiGroups: [""]
  resources: [namespaces, nodes, pods, services]
  verbs: [list, watch]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [gateways]
  verbs: [list, watch]
- apiGroups: [networking.istio.io]
  resources: [serviceentries, workloadentries]
  verbs: [list, watch]
# A kind whose CRD is not installed counts as empty.
- apiGroups: [apiextensions.k8s.io]
  resources: [customresourcedefinitions]
  resourceNames: [gateways.gateway.networking.k8s.io, serviceentries.networking.istio.io, workloadentries.networking.istio.io]
  verbs: [get]
# The root certificates, which `ambient cluster check` compares.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [istio-ca-root-cert]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: istio-reader-clusterrole-istio-system{{ $suffix }}
  labels: {app: istio-reader}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: istio-reader-clusterrole-istio-system{{ $suffix }}}
subjects:
- {kind: ServiceAccount, name: istio-reader-service-account{{ $suffix }}, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: istiod-remote-secrets{{ $suffix }}
  namespace: istio-system
  labels: {app: istiod}
rules:
# The remote Secrets. The control plane selects them by label, but RBAC cannot.
- apiGroups: [""]
  resources: [secrets]
  verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: istiod-remote-secrets{{ $suffix }}
  namespace: istio-system
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: istiod-remote-secrets{{ $suffix }}}
subjects:
- {kind: ServiceAccount, name: istiod{{ $suffix }}, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istiod-east-west-istio-system{{ $suffix }}
  labels: {app: istiod}
rules:
# Creates the GatewayClass of east-west gateways if the cluster has none of that name.
- apiGroups: [gateway.networking.k8s.io]
  resources: [gatewayclasses]
  resourceNames: [istio-east-west]
  verbs: [create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: istiod-east-west-istio-system{{ $suffix }}
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: istiod-east-west-istio-system{{ $suffix }}}
subjects:
- {kind: ServiceAccount, name: istiod{{ $suffix }}, namespace: istio-system}
{{- end }}
