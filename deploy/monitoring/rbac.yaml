# SPDX-License-Identifier: Apache-2.0
# The rights that prometheus.yaml needs. To use your own Prometheus, bind the role to its account instead.
apiVersion: v1
kind: ServiceAccount
metadata: {name: prometheus, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: culvert-prometheus}
rules:
# Waypoints and gateways can be in any namespace.
- {apiGroups: [""], resources: [pods], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: culvert-prometheus}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: culvert-prometheus}
subjects:
- {kind: ServiceAccount, name: prometheus, namespace: istio-system}
