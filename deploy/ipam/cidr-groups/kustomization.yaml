# SPDX-License-Identifier: Apache-2.0
# Lets AuthorizationPolicies refer to CiliumCIDRGroups. It needs no other part of deploy/ipam but the CRD.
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
            - {name: CIDR_GROUPS_ENABLED, value: "true"}
