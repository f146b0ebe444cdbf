# cidr groups: on
# Cilium's policies: on
# Each spec becomes a resource. A group's CIDRs take the place of its name.
apiVersion: cilium.io/v2
kind: CiliumCIDRGroup
metadata: {name: partners}
spec: {externalCIDRs: [198.51.100.0/24]}
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: web, namespace: shop}
spec:
  endpointSelector: {matchLabels: {app: web}}
  ingress:
  - fromCIDRSet: [{cidrGroupRef: partners}]
  - fromEntities: [host]
  egress:
  - toFQDNs: [{matchName: api.example.com}]
---
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: vault, namespace: shop}
specs:
- endpointSelector: {matchLabels: {app: vault}}
  egressDeny: [{toEntities: [world]}]
