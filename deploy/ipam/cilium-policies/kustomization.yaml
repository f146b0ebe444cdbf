# SPDX-License-Identifier: Apache-2.0
# Makes the IPAM agent and the mesh enforce CiliumNetworkPolicies, and with them NetworkPolicies. List it after deploy/ipam.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- crd.yaml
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
            - {name: ENFORCE_NETWORK_POLICY, value: "true"}
            - {name: ENFORCE_CILIUM_NETWORK_POLICY, value: "true"}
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
            - {name: CILIUM_ENFORCE_CILIUM_NETWORK_POLICY, value: "true"}
