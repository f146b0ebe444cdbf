# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
# The CRD of Culvert's own kind. A cluster that has Istio's CRDs needs it too.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app: istiod
  name: gatewaypolicies.culvert.io
spec:
  group: culvert.io
  names:
    categories:
      - culvert-io
    kind: GatewayPolicy
    listKind: GatewayPolicyList
    plural: gatewaypolicies
    shortNames:
      - gwp
    singular: gatewaypolicy
  scope: Namespaced
  versions:
    - additionalPrinterColumns: &additionalPrinterColumns
        - jsonPath: ".status.conditions[?(@.type==\"culvert.io/GatewayAccepted\")].reason"
          name: Accepted
          type: string
        - jsonPath: .metadata.creationTimestamp
          name: Age
          type: date
      name: v1alpha1
      schema: &schema
        openAPIV3Schema:
          description: "Client addresses, limits, compression and error pages at an ingress gateway"
          properties:
            spec:
              properties:
                clientAddresses:
                  nullable: true
                  properties:
                    allow:
                      items:
                        type: string
                      nullable: true
                      type: array
                    deny:
                      items:
                        type: string
                      nullable: true
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                clientCertificates:
                  nullable: true
                  properties:
                    crlSecrets:
                      items:
                        type: string
                      type: array
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                compression:
                  properties:
                    algorithms:
                      items:
                        enum:
                          - Brotli
                          - Gzip
                        type: string
                      type: array
                    contentTypes:
                      items:
                        type: string
                      type: array
                    minSize:
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                errorPages:
                  items:
                    properties:
                      body:
                        type: string
                      contentType:
                        type: string
                      source:
                        enum:
                          - Gateway
                          - Any
                        type: string
                      statusCodes:
                        items:
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                requestBody:
                  nullable: true
                  properties:
                    maxSize:
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                requestId:
                  properties:
                    keep:
                      type: boolean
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
                      sectionName:
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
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
