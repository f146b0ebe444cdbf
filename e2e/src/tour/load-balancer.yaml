# SPDX-License-Identifier: Apache-2.0
# Objects for the tour of a lab with --ipam: addresses for the gateway, which a node announces.
apiVersion: cilium.io/v2
kind: CiliumLoadBalancerIPPool
metadata: {name: tour}
spec:
  blocks: [{start: 10.77.0.240, stop: 10.77.0.249}]
  serviceSelector: {matchLabels: {io.kubernetes.service.namespace: store}}
---
apiVersion: cilium.io/v2alpha1
kind: CiliumL2AnnouncementPolicy
metadata: {name: tour}
spec:
  loadBalancerIPs: true
  serviceSelector: {matchLabels: {io.kubernetes.service.namespace: store}}
