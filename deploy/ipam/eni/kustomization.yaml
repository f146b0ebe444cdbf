# SPDX-License-Identifier: Apache-2.0
# Changes the mode to eni. List it after deploy/ipam.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- rbac.yaml
patches:
- patch: |-
    apiVersion: apps/v1
    kind: Deployment
    metadata: {name: ipam-operator, namespace: istio-system}
    spec:
      template:
        spec:
          containers:
          - name: ipam
            envFrom:
            - secretRef: {name: cilium-aws, optional: true}
            env:
            - {name: CILIUM_IPAM, value: eni}
            - {name: CILIUM_CLUSTER_POOL_IPV4_CIDR, $patch: delete}
            - {name: CILIUM_CLUSTER_POOL_IPV4_MASK_SIZE, $patch: delete}
- patch: |-
    apiVersion: apps/v1
    kind: DaemonSet
    metadata: {name: ipam-agent, namespace: istio-system}
    spec:
      template:
        spec:
          containers:
          - name: ipam
            env:
            - {name: CILIUM_IPAM, value: eni}
