# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
# CRDs for Istio's access control and external service kinds, limited to those that the control plane reads.
# A cluster that has Istio's own CRDs keeps them (docs/install.md).
#
# Unknown fields are preserved: pruning a misspelt `principals` would make its rule match every client.
# admission.yaml rejects such a field. If one is stored, it grants nothing and is reported in the object's status.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app: istiod
  name: authorizationpolicies.security.istio.io
spec:
  group: security.istio.io
  names:
    categories:
      - istio-io
      - security-istio-io
    kind: AuthorizationPolicy
    listKind: AuthorizationPolicyList
    plural: authorizationpolicies
    shortNames:
      - ap
    singular: authorizationpolicy
  scope: Namespaced
  versions:
    - additionalPrinterColumns: &additionalPrinterColumns
        - jsonPath: .spec.action
          name: Action
          type: string
        - jsonPath: .metadata.creationTimestamp
          name: Age
          type: date
      name: v1
      schema: &schema
        openAPIV3Schema:
          description: Access control for workloads
          properties:
            spec:
              properties:
                action:
                  enum:
                    - ALLOW
                    - DENY
                    - AUDIT
                    - CUSTOM
                  nullable: true
                  type: string
                provider:
                  x-kubernetes-preserve-unknown-fields: true
                rules:
                  items:
                    properties:
                      from:
                        items:
                          properties:
                            source:
                              properties:
                                ipBlocks:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                namespaces:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                notIpBlocks:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                notNamespaces:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                notPrincipals:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                notRemoteIpBlocks:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                notRequestPrincipals:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                notServiceAccounts:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                notTrustDomains:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                principals:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                remoteIpBlocks:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                requestPrincipals:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                serviceAccounts:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                trustDomains:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        nullable: true
                        type: array
                      to:
                        items:
                          properties:
                            operation:
                              properties:
                                hosts:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                methods:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                notHosts:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                notMethods:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                notPaths:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                notPorts:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                paths:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                                ports:
                                  items:
                                    type: string
                                  nullable: true
                                  type: array
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        nullable: true
                        type: array
                      when:
                        items:
                          properties:
                            key:
                              type: string
                            notValues:
                              items:
                                type: string
                              nullable: true
                              type: array
                            values:
                              items:
                                type: string
                              nullable: true
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        nullable: true
                        type: array
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                selector:
                  nullable: true
                  properties:
                    matchLabels:
                      additionalProperties:
                        nullable: true
                        type: string
                      nullable: true
                      type: object
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                targetRef:
                  nullable: true
                  properties:
                    group:
                      type: string
                    kind:
                      type: string
                    name:
                      type: string
                    namespace:
                      type: string
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                targetRefs:
                  items:
                    properties:
                      group:
                        type: string
                      kind:
                        type: string
                      name:
                        type: string
                      namespace:
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  nullable: true
                  type: array
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              properties:
                conditions:
                  items:
                    properties:
                      lastTransitionTime:
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        x-kubernetes-int-or-string: true
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    required:
                      - type
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                  x-kubernetes-list-map-keys:
                    - type
                  x-kubernetes-list-type: map
              type: object
              x-kubernetes-preserve-unknown-fields: true
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
    - additionalPrinterColumns: *additionalPrinterColumns
      name: v1beta1
      schema: *schema
      served: true
      storage: false
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app: istiod
  name: peerauthentications.security.istio.io
spec:
  group: security.istio.io
  names:
    categories:
      - istio-io
      - security-istio-io
    kind: PeerAuthentication
    listKind: PeerAuthenticationList
    plural: peerauthentications
    shortNames:
      - pa
    singular: peerauthentication
  scope: Namespaced
  versions:
    - additionalPrinterColumns: &additionalPrinterColumns
        - jsonPath: .spec.mtls.mode
          name: Mode
          type: string
        - jsonPath: .metadata.creationTimestamp
          name: Age
          type: date
      name: v1
      schema: &schema
        openAPIV3Schema:
          description: Mutual TLS requirements for inbound traffic to workloads
          properties:
            spec:
              properties:
                mtls:
                  nullable: true
                  properties:
                    mode:
                      enum:
                        - UNSET
                        - DISABLE
                        - PERMISSIVE
                        - STRICT
                      nullable: true
                      type: string
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                portLevelMtls:
                  additionalProperties:
                    nullable: true
                    properties:
                      mode:
                        enum:
                          - UNSET
                          - DISABLE
                          - PERMISSIVE
                          - STRICT
                        nullable: true
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  nullable: true
                  type: object
                selector:
                  nullable: true
                  properties:
                    matchLabels:
                      additionalProperties:
                        nullable: true
                        type: string
                      nullable: true
                      type: object
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              properties:
                conditions:
                  items:
                    properties:
                      lastTransitionTime:
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        x-kubernetes-int-or-string: true
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    required:
                      - type
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                  x-kubernetes-list-map-keys:
                    - type
                  x-kubernetes-list-type: map
              type: object
              x-kubernetes-preserve-unknown-fields: true
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
    - additionalPrinterColumns: *additionalPrinterColumns
      name: v1beta1
      schema: *schema
      served: true
      storage: false
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app: istiod
  name: serviceentries.networking.istio.io
spec:
  group: networking.istio.io
  names:
    categories:
      - istio-io
      - networking-istio-io
    kind: ServiceEntry
    listKind: ServiceEntryList
    plural: serviceentries
    shortNames:
      - se
    singular: serviceentry
  scope: Namespaced
  versions:
    - additionalPrinterColumns: &additionalPrinterColumns
        - jsonPath: .spec.hosts
          name: Hosts
          type: string
        - jsonPath: .spec.location
          name: Location
          type: string
        - jsonPath: .spec.resolution
          name: Resolution
          type: string
        - jsonPath: .metadata.creationTimestamp
          name: Age
          type: date
      name: v1
      schema: &schema
        openAPIV3Schema:
          description: A service that is not in the Kubernetes service registry
          properties:
            spec:
              properties:
                addresses:
                  items:
                    type: string
                  type: array
                endpoints:
                  items:
                    properties:
                      address:
                        type: string
                      labels:
                        additionalProperties:
                          type: string
                        type: object
                      locality:
                        type: string
                      network:
                        type: string
                      ports:
                        additionalProperties:
                          maximum: 4294967295
                          minimum: 0
                          type: integer
                        type: object
                      serviceAccount:
                        type: string
                      weight:
                        maximum: 4294967295
                        minimum: 0
                        type: integer
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                exportTo:
                  items:
                    type: string
                  type: array
                hosts:
                  items:
                    type: string
                  type: array
                location:
                  enum:
                    - MESH_EXTERNAL
                    - MESH_INTERNAL
                  type: string
                ports:
                  items:
                    properties:
                      name:
                        type: string
                      number:
                        maximum: 4294967295
                        minimum: 0
                        type: integer
                      protocol:
                        type: string
                      targetPort:
                        maximum: 4294967295
                        minimum: 0
                        type: integer
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                resolution:
                  enum:
                    - NONE
                    - STATIC
                    - DNS
                    - DNS_ROUND_ROBIN
                    - DYNAMIC_DNS
                  type: string
                subjectAltNames:
                  items:
                    type: string
                  type: array
                workloadSelector:
                  properties:
                    labels:
                      additionalProperties:
                        type: string
                      type: object
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              properties:
                addresses:
                  items:
                    properties:
                      host:
                        type: string
                      value:
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                conditions:
                  items:
                    properties:
                      lastTransitionTime:
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        x-kubernetes-int-or-string: true
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    required:
                      - type
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                  x-kubernetes-list-map-keys:
                    - type
                  x-kubernetes-list-type: map
              type: object
              x-kubernetes-preserve-unknown-fields: true
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
    - additionalPrinterColumns: *additionalPrinterColumns
      name: v1beta1
      schema: *schema
      served: true
      storage: false
      subresources:
        status: {}
    - additionalPrinterColumns: *additionalPrinterColumns
      name: v1alpha3
      schema: *schema
      served: true
      storage: false
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app: istiod
  name: workloadentries.networking.istio.io
spec:
  group: networking.istio.io
  names:
    categories:
      - istio-io
      - networking-istio-io
    kind: WorkloadEntry
    listKind: WorkloadEntryList
    plural: workloadentries
    shortNames:
      - we
    singular: workloadentry
  scope: Namespaced
  versions:
    - additionalPrinterColumns: &additionalPrinterColumns
        - jsonPath: .spec.address
          name: Address
          type: string
        - jsonPath: .metadata.creationTimestamp
          name: Age
          type: date
      name: v1
      schema: &schema
        openAPIV3Schema:
          description: A workload outside of Kubernetes
          properties:
            spec:
              properties:
                address:
                  type: string
                labels:
                  additionalProperties:
                    type: string
                  type: object
                locality:
                  type: string
                network:
                  type: string
                ports:
                  additionalProperties:
                    maximum: 4294967295
                    minimum: 0
                    type: integer
                  type: object
                serviceAccount:
                  type: string
                weight:
                  maximum: 4294967295
                  minimum: 0
                  type: integer
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              properties:
                conditions:
                  items:
                    properties:
                      lastTransitionTime:
                        type: string
                      message:
                        type: string
                      observedGeneration:
                        x-kubernetes-int-or-string: true
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    required:
                      - type
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                  x-kubernetes-list-map-keys:
                    - type
                  x-kubernetes-list-type: map
              type: object
              x-kubernetes-preserve-unknown-fields: true
          type: object
          x-kubernetes-preserve-unknown-fields: true
      served: true
      storage: true
      subresources:
        status: {}
    - additionalPrinterColumns: *additionalPrinterColumns
      name: v1beta1
      schema: *schema
      served: true
      storage: false
      subresources:
        status: {}
    - additionalPrinterColumns: *additionalPrinterColumns
      name: v1alpha3
      schema: *schema
      served: true
      storage: false
      subresources:
        status: {}
