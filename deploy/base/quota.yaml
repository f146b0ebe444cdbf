# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
# GKE admits pods of the two critical priority classes only in a namespace that has a quota for them. The limit should never
# be reached: it allows three pods on each of 15,000 nodes, plus the control plane.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: critical-pods
  namespace: istio-system
spec:
  hard: {pods: 50k}
  scopeSelector:
    matchExpressions:
    - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
