# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
# Other clusters read this one as this account. `ambient cluster link` creates its token.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: istio-reader-service-account
  namespace: istio-system
  labels: {app: istio-reader}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istio-reader-clusterrole-istio-system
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
  name: istio-reader-clusterrole-istio-system
  labels: {app: istio-reader}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: istio-reader-clusterrole-istio-system}
subjects:
- {kind: ServiceAccount, name: istio-reader-service-account, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: istiod-remote-secrets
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
  name: istiod-remote-secrets
  namespace: istio-system
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: istiod-remote-secrets}
subjects:
- {kind: ServiceAccount, name: istiod, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istiod-east-west-istio-system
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
  name: istiod-east-west-istio-system
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: istiod-east-west-istio-system}
subjects:
- {kind: ServiceAccount, name: istiod, namespace: istio-system}
