# SPDX-License-Identifier: Apache-2.0
# Turns on pod addresses in the mode cluster-pool, and LoadBalancer addresses: see docs/reference/ipam.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
components:
- services
resources:
- operator-rbac.yaml
- policies-rbac.yaml
- agent.yaml
patches:
# The agents let the mesh's tunnels pass, so the mesh enforces the same policies inside them.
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
            - {name: ENFORCE_NETWORK_POLICY, value: "true"}
            - {name: ENFORCE_CILIUM_NETWORK_POLICY, value: "true"}
- patch: |-
    apiVersion: apps/v1
    kind: Deployment
    metadata: {name: ipam-operator, namespace: istio-system}
    spec:
      template:
        spec:
          containers:
          - name: ipam
            env:
            - {name: CILIUM_IPAM, value: cluster-pool}
            - {name: CILIUM_CLUSTER_POOL_IPV4_CIDR, value: 10.0.0.0/8}
            - {name: CILIUM_CLUSTER_POOL_IPV4_MASK_SIZE, value: "24"}
