# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations: {helm.sh/resource-policy: keep}
  name: ciliumnetworkpolicies.cilium.io
  labels: {app: ipam}
spec:
  group: cilium.io
  scope: Namespaced
  names:
    kind: CiliumNetworkPolicy
    plural: ciliumnetworkpolicies
    shortNames: [cnp, ciliumnp]
    categories: [cilium]
  versions:
  - name: v2
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        description: Cilium's network policy, which Culvert enforces as far as it translates to a NetworkPolicy.
        type: object
        properties:
          spec: {type: object, x-kubernetes-preserve-unknown-fields: true}
          specs: {type: array, items: {type: object, x-kubernetes-preserve-unknown-fields: true}}
