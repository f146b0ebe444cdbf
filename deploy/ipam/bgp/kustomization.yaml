# SPDX-License-Identifier: Apache-2.0
# Turns on BGP. List it after deploy/ipam or deploy/ipam/services.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
- bgp.yaml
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
            env:
            - {name: CILIUM_ENABLE_BGP_CONTROL_PLANE, value: "true"}
