# SPDX-License-Identifier: Apache-2.0
# Culvert beside Istio, with its DaemonSets on labelled nodes only: step 1 of docs/guides/migrating-from-istio.md.
# The same objects as the chart makes with revision=culvert.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- ../side-by-side-all-nodes
patches:
- patch: |-
    apiVersion: apps/v1
    kind: DaemonSet
    metadata: {name: istio-cni-node-culvert, namespace: istio-system}
    spec: {template: {spec: {nodeSelector: {culvert.io/agent: culvert}}}}
- patch: |-
    apiVersion: apps/v1
    kind: DaemonSet
    metadata: {name: ztunnel-culvert, namespace: istio-system}
    spec: {template: {spec: {affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [
      {matchExpressions: [{key: culvert.io/ztunnel, operator: In, values: [both, culvert]}]}]}}}}}}
