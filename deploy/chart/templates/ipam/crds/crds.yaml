{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- $settings := include "culvert.settings" . | fromJson }}
{{- if $settings.ipam.crds }}
{{- if and $settings.ipam.enabled (include "culvert.ipam.ownsCrd" (list $ "ciliumnodes.cilium.io")) }}
---
# CRDs for Cilium's address management kinds. A cluster that has Cilium's own CRDs keeps them (docs/reference/ipam.md).
#
# Unknown fields are preserved: Cilium stores more in a CiliumNode than is described here, and pruning a misspelt selector
# would make it select everything.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations: {helm.sh/resource-policy: keep}
  name: ciliumnodes.cilium.io
  labels: {app: ipam}
spec:
  group: cilium.io
  scope: Cluster
  names:
    kind: CiliumNode
    plural: ciliumnodes
    shortNames: [cn, ciliumn]
    categories: [cilium]
  versions:
  - name: v2
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: CiliumInternalIP, type: string, jsonPath: '.spec.addresses[?(@.type=="CiliumInternalIP")].ip'}
    - {name: InternalIP, type: string, jsonPath: '.spec.addresses[?(@.type=="InternalIP")].ip'}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        description: The addresses that a node needs, owns and uses.
        type: object
        required: [spec]
        properties:
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            properties:
              instance-id: {type: string}
              bootid: {type: string}
              addresses:
                type: array
                items:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  properties:
                    type: {type: string}
                    ip: {type: string}
              health: &pair
                type: object
                x-kubernetes-preserve-unknown-fields: true
                properties:
                  ipv4: {type: string}
                  ipv6: {type: string}
              ingress: *pair
              ipam:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                properties:
                  podCIDRs: &strings {type: array, items: {type: string}}
                  pool: &addresses
                    type: object
                    additionalProperties:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      properties:
                        owner: {type: string}
                        resource: {type: string}
                  ipv6-pool: *addresses
                  pools:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    properties:
                      requested:
                        type: array
                        items:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                          required: [pool]
                          properties:
                            pool: {type: string, minLength: 1}
                            needed:
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                              properties:
                                ipv4-addrs: {type: integer}
                                ipv6-addrs: {type: integer}
                      allocated:
                        type: array
                        items:
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                          required: [pool]
                          properties:
                            pool: {type: string, minLength: 1}
                            cidrs: {type: array, items: {type: string, format: cidr}}
                            allowFirstIP: {type: boolean}
                            allowLastIP: {type: boolean}
                  min-allocate: &count {type: integer, minimum: 0}
                  max-allocate: *count
                  pre-allocate: *count
                  max-above-watermark: *count
                  static-ip-tags: &map {type: object, additionalProperties: {type: string}}
              eni:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                properties:
                  instance-type: {type: string}
                  vpc-id: {type: string}
                  availability-zone: {type: string}
                  node-subnet-id: {type: string}
                  first-interface-index: *count
                  subnet-ids: *strings
                  subnet-tags: *map
                  security-groups: *strings
                  security-group-tags: *map
                  exclude-interface-tags: *map
                  delete-on-termination: {type: boolean}
                  use-primary-address: {type: boolean}
                  disable-prefix-delegation: {type: boolean}
          status:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            properties:
              ipam:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                properties:
                  used: *addresses
                  ipv6-used: *addresses
                  operator-status:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    properties:
                      error: {type: string}
{{- end }}
{{- if and $settings.ipam.enabled (include "culvert.ipam.ownsCrd" (list $ "ciliumpodippools.cilium.io")) }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations: {helm.sh/resource-policy: keep}
  name: ciliumpodippools.cilium.io
  labels: {app: ipam}
spec:
  group: cilium.io
  scope: Cluster
  names:
    kind: CiliumPodIPPool
    plural: ciliumpodippools
    shortNames: [cpip]
    categories: [cilium]
  versions:
  # Stored as v2alpha1, because Cilium 1.20 has no other version and could not take over this CRD otherwise.
  - name: v2alpha1
    served: true
    storage: true
    schema: &schema
      openAPIV3Schema:
        description: CIDRs from which nodes get blocks of pod addresses in the mode multi-pool.
        type: object
        required: [spec]
        properties:
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            properties:
              ipv4:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                required: [cidrs, maskSize]
                x-kubernetes-validations: &listed
                - rule: '!has(self.pool) || self.pool.all(entry, entry.cidr in self.cidrs)'
                  message: each cidr of pool must also be listed in cidrs
                properties:
                  cidrs: &cidrs {type: array, minItems: 1, maxItems: 1024, items: {type: string, format: cidr, maxLength: 64}}
                  maskSize:
                    description: The prefix length of a node's block.
                    type: integer
                    minimum: 1
                    maximum: 32
                    x-kubernetes-validations: &immutable
                    - {rule: self == oldSelf, message: 'is immutable, because nodes hold blocks that depend on it: create another pool'}
                  pool: &pool
                    description: Ranges of a CIDR from which no new block is allocated.
                    type: array
                    maxItems: 32
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      required: [cidr]
                      properties:
                        cidr: {type: string, format: cidr, maxLength: 64}
                        reservedRanges:
                          type: array
                          items:
                            type: object
                            required: [start, end]
                            properties:
                              start: {type: string}
                              end: {type: string}
              ipv6:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                required: [cidrs, maskSize]
                x-kubernetes-validations: *listed
                properties:
                  cidrs: *cidrs
                  maskSize:
                    description: The prefix length of a node's block.
                    type: integer
                    minimum: 1
                    maximum: 128
                    x-kubernetes-validations: *immutable
                  pool: *pool
              allowFirstIP: {type: boolean, default: false, x-kubernetes-validations: *immutable}
              allowLastIP: {type: boolean, default: false, x-kubernetes-validations: *immutable}
              podSelector: &selector
                type: object
                x-kubernetes-map-type: atomic
                x-kubernetes-preserve-unknown-fields: true
                properties:
                  matchLabels:
                    type: object
                    additionalProperties: {type: string, maxLength: 63, pattern: '^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$'}
                  matchExpressions:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      required: [key, operator]
                      properties:
                        key: {type: string}
                        operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}
                        values: {type: array, items: {type: string}}
              namespaceSelector: *selector
  - {name: v2, served: true, storage: false, schema: *schema}
{{- end }}
{{- if and $settings.ipam.enabled (include "culvert.ipam.ownsCrd" (list $ "ciliumloadbalancerippools.cilium.io")) }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations: {helm.sh/resource-policy: keep}
  name: ciliumloadbalancerippools.cilium.io
  labels: {app: ipam}
spec:
  group: cilium.io
  scope: Cluster
  names:
    kind: CiliumLoadBalancerIPPool
    plural: ciliumloadbalancerippools
    shortNames: [ippools, ippool, lbippool, lbippools]
    categories: [cilium]
  versions:
  - name: v2
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns: &columns
    - {name: Disabled, type: boolean, jsonPath: .spec.disabled}
    - {name: Conflicting, type: string, jsonPath: '.status.conditions[?(@.type=="cilium.io/PoolConflict")].status'}
    - {name: IPs Available, type: string, jsonPath: '.status.conditions[?(@.type=="cilium.io/IPsAvailable")].message'}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema: &schema
      openAPIV3Schema:
        description: Addresses for Services of type LoadBalancer.
        type: object
        required: [spec]
        properties:
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            properties:
              blocks:
                type: array
                items:
                  description: A CIDR, or the range from start to stop.
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                  properties:
                    cidr: {type: string, format: cidr}
                    start: {type: string}
                    stop: {type: string}
              allowFirstLastIPs: {type: string, enum: ["Yes", "No"]}
              disabled: {type: boolean, default: false}
              serviceSelector:
                type: object
                x-kubernetes-map-type: atomic
                x-kubernetes-preserve-unknown-fields: true
                properties:
                  matchLabels:
                    type: object
                    additionalProperties: {type: string, maxLength: 63, pattern: '^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$'}
                  matchExpressions:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      required: [key, operator]
                      properties:
                        key: {type: string}
                        operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}
                        values: {type: array, items: {type: string}}
          status:
            type: object
            properties:
              conditions:
                type: array
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [type]
                items:
                  type: object
                  required: [type, status, reason, message, lastTransitionTime]
                  properties:
                    type: {type: string, maxLength: 316}
                    status: {type: string, enum: ["True", "False", Unknown]}
                    reason: {type: string, maxLength: 1024, pattern: '^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$'}
                    message: {type: string, maxLength: 32768}
                    lastTransitionTime: {type: string, format: date-time}
                    observedGeneration: {type: integer, format: int64, minimum: 0}
  - name: v2alpha1
    served: true
    storage: false
    deprecated: true
    subresources: {status: {}}
    additionalPrinterColumns: *columns
    schema: *schema
{{- end }}
{{- if and $settings.ipam.enabled (include "culvert.ipam.ownsCrd" (list $ "ciliuml2announcementpolicies.cilium.io")) }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations: {helm.sh/resource-policy: keep}
  name: ciliuml2announcementpolicies.cilium.io
  labels: {app: ipam}
spec:
  group: cilium.io
  scope: Cluster
  names:
    kind: CiliumL2AnnouncementPolicy
    plural: ciliuml2announcementpolicies
    shortNames: [l2announcement]
    categories: [cilium]
  versions:
  - name: v2alpha1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        description: Which nodes answer ARP and NDP requests for the addresses of which Services.
        type: object
        properties:
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            properties:
              externalIPs: {type: boolean}
              loadBalancerIPs: {type: boolean}
              interfaces:
                description: Regular expressions for interface names. All interfaces if empty.
                type: array
                items: {type: string}
              nodeSelector: &selector
                type: object
                x-kubernetes-map-type: atomic
                x-kubernetes-preserve-unknown-fields: true
                properties:
                  matchLabels:
                    type: object
                    additionalProperties: {type: string, maxLength: 63, pattern: '^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$'}
                  matchExpressions:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      required: [key, operator]
                      properties:
                        key: {type: string}
                        operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}
                        values: {type: array, items: {type: string}}
              serviceSelector: *selector
          status:
            type: object
            properties:
              conditions:
                type: array
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [type]
                items:
                  type: object
                  required: [type, status, reason, message, lastTransitionTime]
                  properties:
                    type: {type: string, maxLength: 316}
                    status: {type: string, enum: ["True", "False", Unknown]}
                    reason: {type: string, maxLength: 1024, pattern: '^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$'}
                    message: {type: string, maxLength: 32768}
                    lastTransitionTime: {type: string, format: date-time}
                    observedGeneration: {type: integer, format: int64, minimum: 0}
{{- end }}
{{- if and (or $settings.ipam.cidrGroups $settings.ipam.ciliumPolicies) (include "culvert.ipam.ownsCrd" (list $ "ciliumcidrgroups.cilium.io")) }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations: {helm.sh/resource-policy: keep}
  name: ciliumcidrgroups.cilium.io
  labels: {app: ipam}
spec:
  group: cilium.io
  scope: Cluster
  names:
    kind: CiliumCIDRGroup
    plural: ciliumcidrgroups
    shortNames: [ccg]
    categories: [cilium]
  versions:
  - name: v2
    served: true
    storage: true
    schema: &schema
      openAPIV3Schema:
        description: A named list of CIDRs, to which an AuthorizationPolicy can refer.
        type: object
        required: [spec]
        properties:
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            required: [externalCIDRs]
            properties:
              externalCIDRs: {type: array, items: {type: string, format: cidr}}
  - {name: v2alpha1, served: true, storage: false, deprecated: true, schema: *schema}
{{- end }}
{{- if and $settings.ipam.enabled (include "culvert.ipam.ownsCrd" (list $ "ciliumnodeconfigs.cilium.io")) }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations: {helm.sh/resource-policy: keep}
  name: ciliumnodeconfigs.cilium.io
  labels: {app: ipam}
spec:
  group: cilium.io
  scope: Namespaced
  names:
    kind: CiliumNodeConfig
    plural: ciliumnodeconfigs
    categories: [cilium]
  versions:
  - name: v2
    served: true
    storage: true
    schema: &schema
      openAPIV3Schema:
        description: Settings for the agents of the selected nodes, which read them when they start.
        type: object
        required: [spec]
        properties:
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            required: [defaults, nodeSelector]
            properties:
              defaults: {type: object, additionalProperties: {type: string}}
              nodeSelector:
                type: object
                x-kubernetes-map-type: atomic
                x-kubernetes-preserve-unknown-fields: true
                properties:
                  matchLabels:
                    type: object
                    additionalProperties: {type: string, maxLength: 63, pattern: '^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$'}
                  matchExpressions:
                    type: array
                    items:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      required: [key, operator]
                      properties:
                        key: {type: string}
                        operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist]}
                        values: {type: array, items: {type: string}}
  - {name: v2alpha1, served: true, storage: false, deprecated: true, schema: *schema}
{{- end }}
{{- if and $settings.ipam.enabled (include "culvert.ipam.ownsCrd" (list $ "ciliumbgpclusterconfigs.cilium.io")) }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations: {helm.sh/resource-policy: keep}
  name: ciliumbgpclusterconfigs.cilium.io
  labels: {app: ipam}
spec:
  group: cilium.io
  scope: Cluster
  names:
    kind: CiliumBGPClusterConfig
    plural: ciliumbgpclusterconfigs
    shortNames: [cbgpcluster]
    categories: [cilium, ciliumbgp]
  versions:
  - name: v2
    served: true
    storage: true
    subresources: {status: {}}
    schema:
      openAPIV3Schema:
        description: The BGP instances and peers of the selected nodes.
        type: object
        required: [spec]
        properties:
          spec: {type: object, x-kubernetes-preserve-unknown-fields: true}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
{{- end }}
{{- if and $settings.ipam.enabled (include "culvert.ipam.ownsCrd" (list $ "ciliumbgppeerconfigs.cilium.io")) }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations: {helm.sh/resource-policy: keep}
  name: ciliumbgppeerconfigs.cilium.io
  labels: {app: ipam}
spec:
  group: cilium.io
  scope: Cluster
  names:
    kind: CiliumBGPPeerConfig
    plural: ciliumbgppeerconfigs
    shortNames: [cbgppeer]
    categories: [cilium, ciliumbgp]
  versions:
  - name: v2
    served: true
    storage: true
    subresources: {status: {}}
    schema:
      openAPIV3Schema:
        description: The timers, password and advertisements of BGP peers.
        type: object
        required: [spec]
        properties:
          spec: {type: object, x-kubernetes-preserve-unknown-fields: true}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
{{- end }}
{{- if and $settings.ipam.enabled (include "culvert.ipam.ownsCrd" (list $ "ciliumbgpadvertisements.cilium.io")) }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations: {helm.sh/resource-policy: keep}
  name: ciliumbgpadvertisements.cilium.io
  labels: {app: ipam}
spec:
  group: cilium.io
  scope: Cluster
  names:
    kind: CiliumBGPAdvertisement
    plural: ciliumbgpadvertisements
    shortNames: [cbgpadvert]
    categories: [cilium, ciliumbgp]
  versions:
  - name: v2
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        description: The routes to announce, and their attributes.
        type: object
        required: [spec]
        properties:
          spec: {type: object, x-kubernetes-preserve-unknown-fields: true}
{{- end }}
{{- if and $settings.ipam.enabled (include "culvert.ipam.ownsCrd" (list $ "ciliumbgpnodeconfigoverrides.cilium.io")) }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations: {helm.sh/resource-policy: keep}
  name: ciliumbgpnodeconfigoverrides.cilium.io
  labels: {app: ipam}
spec:
  group: cilium.io
  scope: Cluster
  names:
    kind: CiliumBGPNodeConfigOverride
    plural: ciliumbgpnodeconfigoverrides
    shortNames: [cbgpnodeoverride]
    categories: [cilium, ciliumbgp]
  versions:
  - name: v2
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        description: The BGP settings of one node.
        type: object
        required: [spec]
        properties:
          spec: {type: object, x-kubernetes-preserve-unknown-fields: true}
{{- end }}
{{- end }}
