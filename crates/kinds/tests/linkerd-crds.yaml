# SPDX-License-Identifier: Apache-2.0
# CRDs of Linkerd's kinds, for tests only: they validate no spec. `BLESS=1 cargo test -p kinds definitions` writes this file.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: externalworkloads.workload.linkerd.io
spec:
  group: workload.linkerd.io
  names:
    kind: ExternalWorkload
    plural: externalworkloads
  scope: Namespaced
  versions:
    - name: v1beta1
      schema: &schema
        openAPIV3Schema:
          properties:
            spec:
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              type: object
              x-kubernetes-preserve-unknown-fields: true
          type: object
      served: true
      storage: true
      subresources:
        status: {}
    - name: v1alpha1
      schema: *schema
      served: true
      storage: false
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: servers.policy.linkerd.io
spec:
  group: policy.linkerd.io
  names:
    kind: Server
    plural: servers
  scope: Namespaced
  versions:
    - name: v1beta3
      schema: &schema
        openAPIV3Schema:
          properties:
            spec:
              type: object
              x-kubernetes-preserve-unknown-fields: true
          type: object
      served: true
      storage: true
      subresources: {}
    - name: v1beta2
      schema: *schema
      served: true
      storage: false
      subresources: {}
    - name: v1beta1
      schema: *schema
      served: true
      storage: false
      subresources: {}
    - name: v1alpha1
      schema: *schema
      served: true
      storage: false
      subresources: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: egressnetworks.policy.linkerd.io
spec:
  group: policy.linkerd.io
  names:
    kind: EgressNetwork
    plural: egressnetworks
  scope: Namespaced
  versions:
    - name: v1alpha1
      schema: &schema
        openAPIV3Schema:
          properties:
            spec:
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
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    type: object
                  type: array
              type: object
          type: object
      served: true
      storage: true
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: httproutes.policy.linkerd.io
spec:
  group: policy.linkerd.io
  names:
    kind: HTTPRoute
    plural: httproutes
  scope: Namespaced
  versions:
    - name: v1beta3
      schema: &schema
        openAPIV3Schema:
          properties:
            spec:
              type: object
              x-kubernetes-preserve-unknown-fields: true
            status:
              properties:
                parents:
                  items:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
              required:
                - parents
              type: object
          type: object
      served: true
      storage: true
      subresources:
        status: {}
    - name: v1beta2
      schema: *schema
      served: true
      storage: false
      subresources:
        status: {}
    - name: v1beta1
      schema: *schema
      served: true
      storage: false
      subresources:
        status: {}
    - name: v1alpha1
      schema: *schema
      served: true
      storage: false
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: meshtlsauthentications.policy.linkerd.io
spec:
  group: policy.linkerd.io
  names:
    kind: MeshTLSAuthentication
    plural: meshtlsauthentications
  scope: Namespaced
  versions:
    - name: v1alpha1
      schema: &schema
        openAPIV3Schema:
          properties:
            spec:
              type: object
              x-kubernetes-preserve-unknown-fields: true
          type: object
      served: true
      storage: true
      subresources: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: networkauthentications.policy.linkerd.io
spec:
  group: policy.linkerd.io
  names:
    kind: NetworkAuthentication
    plural: networkauthentications
  scope: Namespaced
  versions:
    - name: v1alpha1
      schema: &schema
        openAPIV3Schema:
          properties:
            spec:
              type: object
              x-kubernetes-preserve-unknown-fields: true
          type: object
      served: true
      storage: true
      subresources: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: authorizationpolicies.policy.linkerd.io
spec:
  group: policy.linkerd.io
  names:
    kind: AuthorizationPolicy
    plural: authorizationpolicies
  scope: Namespaced
  versions:
    - name: v1alpha1
      schema: &schema
        openAPIV3Schema:
          properties:
            spec:
              type: object
              x-kubernetes-preserve-unknown-fields: true
          type: object
      served: true
      storage: true
      subresources: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: serverauthorizations.policy.linkerd.io
spec:
  group: policy.linkerd.io
  names:
    kind: ServerAuthorization
    plural: serverauthorizations
  scope: Namespaced
  versions:
    - name: v1beta1
      schema: &schema
        openAPIV3Schema:
          properties:
            spec:
              type: object
              x-kubernetes-preserve-unknown-fields: true
          type: object
      served: true
      storage: true
      subresources: {}
    - name: v1alpha1
      schema: *schema
      served: true
      storage: false
      subresources: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: httplocalratelimitpolicies.policy.linkerd.io
spec:
  group: policy.linkerd.io
  names:
    kind: HTTPLocalRateLimitPolicy
    plural: httplocalratelimitpolicies
  scope: Namespaced
  versions:
    - name: v1alpha1
      schema: &schema
        openAPIV3Schema:
          properties:
            spec:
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
                      reason:
                        type: string
                      status:
                        type: string
                      type:
                        type: string
                    type: object
                  type: array
                targetRef:
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
              required:
                - targetRef
              type: object
          type: object
      served: true
      storage: true
      subresources:
        status: {}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: serviceprofiles.linkerd.io
spec:
  group: linkerd.io
  names:
    kind: ServiceProfile
    plural: serviceprofiles
  scope: Namespaced
  versions:
    - name: v1alpha2
      schema: &schema
        openAPIV3Schema:
          properties:
            spec:
              type: object
              x-kubernetes-preserve-unknown-fields: true
          type: object
      served: true
      storage: true
      subresources: {}
    - name: v1alpha1
      schema: *schema
      served: true
      storage: false
      subresources: {}
