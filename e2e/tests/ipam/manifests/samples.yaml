# One object of each kind and version. Each must be stored as written.
apiVersion: cilium.io/v2
kind: CiliumNode
metadata: {name: stored-by-cilium}
spec:
  addresses: [{type: InternalIP, ip: 192.0.2.1}, {type: CiliumInternalIP, ip: 10.0.0.7}]
  encryption: {key: 3}
  nodeidentity: 6
  azure: {interface-name: eth1}
  alibaba-cloud: {vswitches: [vsw-1]}
  eni: {instance-id: i-1, first-interface-index: 0, subnet-tags: {tier: pods}}
  ipam:
    podCIDRs: [10.0.0.0/24]
    pool: {10.1.0.1: {}, 10.1.0.2: {resource: eni-1}}
    pools:
      requested: [{pool: default, needed: {ipv4-addrs: 16}}]
      allocated: [{pool: default, cidrs: [10.10.0.0/27], allowFirstIP: true}]
status:
  azure: {interfaces: [{id: a}]}
  eni: {enis: {eni-1: {id: eni-1, prefixes: [10.1.0.16/28], ipv6-prefixes: ["fd00::/80"]}}}
  ipam: {used: {10.1.0.1: {owner: shop/web}}, release-ips: {10.1.0.2: marked-for-release}, operator-status: {error: pool empty}}
---
apiVersion: cilium.io/v2alpha1
kind: CiliumPodIPPool
metadata: {name: alpha}
spec:
  allowFirstIP: false
  allowLastIP: false
  ipv4: {cidrs: [10.20.0.0/16], maskSize: 27}
  ipv6: {cidrs: ["fd00:100::/80"], maskSize: 96}
  podSelector: {matchLabels: {io.kubernetes.pod.namespace: shop}}
  namespaceSelector: {matchExpressions: [{key: tier, operator: In, values: [web]}]}
---
apiVersion: cilium.io/v2
kind: CiliumPodIPPool
metadata: {name: reserved}
spec:
  allowFirstIP: true
  allowLastIP: false
  ipv4:
    cidrs: [10.30.0.0/16, 10.31.0.0/16]
    maskSize: 24
    pool: [{cidr: 10.30.0.0/16, reservedRanges: [{start: 10.30.0.0, end: 10.30.255.255}]}]
---
apiVersion: cilium.io/v2
kind: CiliumLoadBalancerIPPool
metadata: {name: blue}
spec:
  blocks: [{cidr: 198.51.100.0/28}, {cidr: "2001:db8::/112"}, {start: 203.0.113.10, stop: 203.0.113.20}, {start: 203.0.113.99}]
  allowFirstLastIPs: "No"
  disabled: false
  serviceSelector: {matchLabels: {io.kubernetes.service.namespace: shop}}
status:
  conditions:
  - {type: cilium.io/PoolConflict, status: "False", reason: resolved, message: "", lastTransitionTime: "2026-01-01T00:00:00Z"}
  - {type: cilium.io/IPsAvailable, status: Unknown, reason: noreason, message: "42", lastTransitionTime: "2026-01-01T00:00:00Z"}
---
apiVersion: cilium.io/v2alpha1
kind: CiliumLoadBalancerIPPool
metadata: {name: alpha}
spec: {blocks: [{cidr: 198.51.100.16/28}], disabled: true}
---
apiVersion: cilium.io/v2alpha1
kind: CiliumL2AnnouncementPolicy
metadata: {name: workers}
spec:
  nodeSelector: {matchExpressions: [{key: node-role.kubernetes.io/control-plane, operator: DoesNotExist}]}
  serviceSelector: {matchLabels: {colour: blue}}
  interfaces: ["^eth[0-9]+"]
  externalIPs: true
  loadBalancerIPs: true
---
apiVersion: cilium.io/v2
kind: CiliumCIDRGroup
metadata: {name: office}
spec: {externalCIDRs: [192.0.2.0/24]}
---
apiVersion: cilium.io/v2alpha1
kind: CiliumCIDRGroup
metadata: {name: empty}
spec: {externalCIDRs: []}
---
apiVersion: cilium.io/v2
kind: CiliumNodeConfig
metadata: {name: rack-1, namespace: kube-system}
spec:
  nodeSelector: {matchLabels: {rack: "1"}}
  defaults: {ipam-default-ip-pool: alpha}
