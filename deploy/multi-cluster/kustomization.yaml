# SPDX-License-Identifier: Apache-2.0
# Turns on multi-cluster support. The overlay provides the ConfigMap culvert-cluster: see docs/install-options.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- rbac.yaml
patches:
- patch: |-
    apiVersion: apps/v1
    kind: Deployment
    metadata: {name: istiod, namespace: istio-system}
    spec:
      template:
        spec:
          containers:
          - name: discovery
            env:
            - {name: AMBIENT_ENABLE_MULTI_NETWORK, value: "true"}
            - {name: CLUSTER_ID, value: null, valueFrom: {configMapKeyRef: {name: culvert-cluster, key: name}}}
            - {name: NETWORK, valueFrom: {configMapKeyRef: {name: culvert-cluster, key: network, optional: true}}}
- patch: |-
    apiVersion: apps/v1
    kind: DaemonSet
    metadata: {name: ztunnel, namespace: istio-system}
    spec:
      template:
        spec:
          containers:
          - name: istio-proxy
            env:
            - {name: ISTIO_META_CLUSTER_ID, value: null, valueFrom: {configMapKeyRef: {name: culvert-cluster, key: name}}}
            - {name: NETWORK, valueFrom: {configMapKeyRef: {name: culvert-cluster, key: network, optional: true}}}
