# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
# CRDs for the Istio kinds that configure L7 proxies.
#
# Unknown fields are preserved: pruning one could change the meaning of a rule. The control plane counts an unknown field
# as an error in its rule, and reports it in the object's status.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app: istiod
  name: destinationrules.networking.istio.io
spec:
  group: networking.istio.io
  names:
    categories:
      - istio-io
      - networking-istio-io
    kind: DestinationRule
    listKind: DestinationRuleList
    plural: destinationrules
    shortNames:
      - dr
    singular: destinationrule
  scope: Namespaced
  versions:
    - additionalPrinterColumns: &additionalPrinterColumns
        - jsonPath: .spec.host
          name: Host
          type: string
        - jsonPath: .metadata.creationTimestamp
          name: Age
          type: date
      name: v1
      schema: &schema
        openAPIV3Schema:
          description: "Load balancing, connection pool, outlier detection and TLS settings for a host"
          properties:
            spec:
              properties:
                exportTo:
                  items:
                    type: string
                  type: array
                host:
                  type: string
                subsets:
                  items:
                    properties:
                      labels:
                        additionalProperties:
                          type: string
                        type: object
                      name:
                        type: string
                      trafficPolicy:
                        properties:
                          connectionPool:
                            properties:
                              http:
                                properties:
                                  h2UpgradePolicy:
                                    enum:
                                      - DEFAULT
                                      - DO_NOT_UPGRADE
                                      - UPGRADE
                                    type: string
                                  http1MaxPendingRequests:
                                    type: integer
                                  http2MaxRequests:
                                    type: integer
                                  idleTimeout:
                                    type: string
                                  maxConcurrentStreams:
                                    type: integer
                                  maxRequestsPerConnection:
                                    type: integer
                                  maxRetries:
                                    type: integer
                                  useClientProtocol:
                                    type: boolean
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              tcp:
                                properties:
                                  connectTimeout:
                                    type: string
                                  idleTimeout:
                                    type: string
                                  maxConnectionDuration:
                                    type: string
                                  maxConnections:
                                    type: integer
                                  tcpKeepalive:
                                    properties:
                                      interval:
                                        type: string
                                      probes:
                                        type: integer
                                      time:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          loadBalancer:
                            properties:
                              consistentHash:
                                properties:
                                  httpCookie:
                                    properties:
                                      name:
                                        type: string
                                      path:
                                        type: string
                                      ttl:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  httpHeaderName:
                                    type: string
                                  httpQueryParameterName:
                                    type: string
                                  maglev:
                                    x-kubernetes-preserve-unknown-fields: true
                                  minimumRingSize:
                                    type: integer
                                  ringHash:
                                    x-kubernetes-preserve-unknown-fields: true
                                  useSourceIp:
                                    type: boolean
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              localityLbSetting:
                                properties:
                                  distribute:
                                    items:
                                      properties:
                                        from:
                                          type: string
                                        to:
                                          additionalProperties:
                                            type: integer
                                          type: object
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    type: array
                                  enabled:
                                    type: boolean
                                  failover:
                                    items:
                                      properties:
                                        from:
                                          type: string
                                        to:
                                          type: string
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    type: array
                                  failoverPriority:
                                    items:
                                      type: string
                                    type: array
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              simple:
                                enum:
                                  - UNSPECIFIED
                                  - LEAST_CONN
                                  - RANDOM
                                  - PASSTHROUGH
                                  - ROUND_ROBIN
                                  - LEAST_REQUEST
                                type: string
                              warmup:
                                properties:
                                  aggression:
                                    type: number
                                  duration:
                                    type: string
                                  minimumPercent:
                                    type: number
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              warmupDurationSecs:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          outlierDetection:
                            properties:
                              baseEjectionTime:
                                type: string
                              consecutive5xxErrors:
                                type: integer
                              consecutiveGatewayErrors:
                                type: integer
                              consecutiveLocalOriginFailures:
                                type: integer
                              interval:
                                type: string
                              maxEjectionPercent:
                                type: integer
                              minHealthPercent:
                                type: integer
                              splitExternalLocalOriginErrors:
                                type: boolean
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          portLevelSettings:
                            items:
                              properties:
                                connectionPool:
                                  properties:
                                    http:
                                      properties:
                                        h2UpgradePolicy:
                                          enum:
                                            - DEFAULT
                                            - DO_NOT_UPGRADE
                                            - UPGRADE
                                          type: string
                                        http1MaxPendingRequests:
                                          type: integer
                                        http2MaxRequests:
                                          type: integer
                                        idleTimeout:
                                          type: string
                                        maxConcurrentStreams:
                                          type: integer
                                        maxRequestsPerConnection:
                                          type: integer
                                        maxRetries:
                                          type: integer
                                        useClientProtocol:
                                          type: boolean
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    tcp:
                                      properties:
                                        connectTimeout:
                                          type: string
                                        idleTimeout:
                                          type: string
                                        maxConnectionDuration:
                                          type: string
                                        maxConnections:
                                          type: integer
                                        tcpKeepalive:
                                          properties:
                                            interval:
                                              type: string
                                            probes:
                                              type: integer
                                            time:
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                loadBalancer:
                                  properties:
                                    consistentHash:
                                      properties:
                                        httpCookie:
                                          properties:
                                            name:
                                              type: string
                                            path:
                                              type: string
                                            ttl:
                                              type: string
                                          type: object
                                          x-kubernetes-preserve-unknown-fields: true
                                        httpHeaderName:
                                          type: string
                                        httpQueryParameterName:
                                          type: string
                                        maglev:
                                          x-kubernetes-preserve-unknown-fields: true
                                        minimumRingSize:
                                          type: integer
                                        ringHash:
                                          x-kubernetes-preserve-unknown-fields: true
                                        useSourceIp:
                                          type: boolean
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    localityLbSetting:
                                      properties:
                                        distribute:
                                          items:
                                            properties:
                                              from:
                                                type: string
                                              to:
                                                additionalProperties:
                                                  type: integer
                                                type: object
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                        enabled:
                                          type: boolean
                                        failover:
                                          items:
                                            properties:
                                              from:
                                                type: string
                                              to:
                                                type: string
                                            type: object
                                            x-kubernetes-preserve-unknown-fields: true
                                          type: array
                                        failoverPriority:
                                          items:
                                            type: string
                                          type: array
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    simple:
                                      enum:
                                        - UNSPECIFIED
                                        - LEAST_CONN
                                        - RANDOM
                                        - PASSTHROUGH
                                        - ROUND_ROBIN
                                        - LEAST_REQUEST
                                      type: string
                                    warmup:
                                      properties:
                                        aggression:
                                          type: number
                                        duration:
                                          type: string
                                        minimumPercent:
                                          type: number
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    warmupDurationSecs:
                                      type: string
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                outlierDetection:
                                  properties:
                                    baseEjectionTime:
                                      type: string
                                    consecutive5xxErrors:
                                      type: integer
                                    consecutiveGatewayErrors:
                                      type: integer
                                    consecutiveLocalOriginFailures:
                                      type: integer
                                    interval:
                                      type: string
                                    maxEjectionPercent:
                                      type: integer
                                    minHealthPercent:
                                      type: integer
                                    splitExternalLocalOriginErrors:
                                      type: boolean
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                port:
                                  properties:
                                    number:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                tls:
                                  properties:
                                    caCertificates:
                                      type: string
                                    caCrl:
                                      type: string
                                    clientCertificate:
                                      type: string
                                    credentialName:
                                      type: string
                                    insecureSkipVerify:
                                      type: boolean
                                    mode:
                                      enum:
                                        - DISABLE
                                        - SIMPLE
                                        - MUTUAL
                                        - ISTIO_MUTUAL
                                      type: string
                                    privateKey:
                                      type: string
                                    sni:
                                      type: string
                                    subjectAltNames:
                                      items:
                                        type: string
                                      type: array
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          proxyProtocol:
                            properties:
                              version:
                                enum:
                                  - V1
                                  - V2
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          retryBudget:
                            properties:
                              minRetryConcurrency:
                                type: integer
                              percent:
                                type: number
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          tls:
                            properties:
                              caCertificates:
                                type: string
                              caCrl:
                                type: string
                              clientCertificate:
                                type: string
                              credentialName:
                                type: string
                              insecureSkipVerify:
                                type: boolean
                              mode:
                                enum:
                                  - DISABLE
                                  - SIMPLE
                                  - MUTUAL
                                  - ISTIO_MUTUAL
                                type: string
                              privateKey:
                                type: string
                              sni:
                                type: string
                              subjectAltNames:
                                items:
                                  type: string
                                type: array
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          tunnel:
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                trafficPolicy:
                  properties:
                    connectionPool:
                      properties:
                        http:
                          properties:
                            h2UpgradePolicy:
                              enum:
                                - DEFAULT
                                - DO_NOT_UPGRADE
                                - UPGRADE
                              type: string
                            http1MaxPendingRequests:
                              type: integer
                            http2MaxRequests:
                              type: integer
                            idleTimeout:
                              type: string
                            maxConcurrentStreams:
                              type: integer
                            maxRequestsPerConnection:
                              type: integer
                            maxRetries:
                              type: integer
                            useClientProtocol:
                              type: boolean
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        tcp:
                          properties:
                            connectTimeout:
                              type: string
                            idleTimeout:
                              type: string
                            maxConnectionDuration:
                              type: string
                            maxConnections:
                              type: integer
                            tcpKeepalive:
                              properties:
                                interval:
                                  type: string
                                probes:
                                  type: integer
                                time:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    loadBalancer:
                      properties:
                        consistentHash:
                          properties:
                            httpCookie:
                              properties:
                                name:
                                  type: string
                                path:
                                  type: string
                                ttl:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            httpHeaderName:
                              type: string
                            httpQueryParameterName:
                              type: string
                            maglev:
                              x-kubernetes-preserve-unknown-fields: true
                            minimumRingSize:
                              type: integer
                            ringHash:
                              x-kubernetes-preserve-unknown-fields: true
                            useSourceIp:
                              type: boolean
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        localityLbSetting:
                          properties:
                            distribute:
                              items:
                                properties:
                                  from:
                                    type: string
                                  to:
                                    additionalProperties:
                                      type: integer
                                    type: object
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            enabled:
                              type: boolean
                            failover:
                              items:
                                properties:
                                  from:
                                    type: string
                                  to:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: array
                            failoverPriority:
                              items:
                                type: string
                              type: array
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        simple:
                          enum:
                            - UNSPECIFIED
                            - LEAST_CONN
                            - RANDOM
                            - PASSTHROUGH
                            - ROUND_ROBIN
                            - LEAST_REQUEST
                          type: string
                        warmup:
                          properties:
                            aggression:
                              type: number
                            duration:
                              type: string
                            minimumPercent:
                              type: number
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        warmupDurationSecs:
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    outlierDetection:
                      properties:
                        baseEjectionTime:
                          type: string
                        consecutive5xxErrors:
                          type: integer
                        consecutiveGatewayErrors:
                          type: integer
                        consecutiveLocalOriginFailures:
                          type: integer
                        interval:
                          type: string
                        maxEjectionPercent:
                          type: integer
                        minHealthPercent:
                          type: integer
                        splitExternalLocalOriginErrors:
                          type: boolean
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    portLevelSettings:
                      items:
                        properties:
                          connectionPool:
                            properties:
                              http:
                                properties:
                                  h2UpgradePolicy:
                                    enum:
                                      - DEFAULT
                                      - DO_NOT_UPGRADE
                                      - UPGRADE
                                    type: string
                                  http1MaxPendingRequests:
                                    type: integer
                                  http2MaxRequests:
                                    type: integer
                                  idleTimeout:
                                    type: string
                                  maxConcurrentStreams:
                                    type: integer
                                  maxRequestsPerConnection:
                                    type: integer
                                  maxRetries:
                                    type: integer
                                  useClientProtocol:
                                    type: boolean
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              tcp:
                                properties:
                                  connectTimeout:
                                    type: string
                                  idleTimeout:
                                    type: string
                                  maxConnectionDuration:
                                    type: string
                                  maxConnections:
                                    type: integer
                                  tcpKeepalive:
                                    properties:
                                      interval:
                                        type: string
                                      probes:
                                        type: integer
                                      time:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          loadBalancer:
                            properties:
                              consistentHash:
                                properties:
                                  httpCookie:
                                    properties:
                                      name:
                                        type: string
                                      path:
                                        type: string
                                      ttl:
                                        type: string
                                    type: object
                                    x-kubernetes-preserve-unknown-fields: true
                                  httpHeaderName:
                                    type: string
                                  httpQueryParameterName:
                                    type: string
                                  maglev:
                                    x-kubernetes-preserve-unknown-fields: true
                                  minimumRingSize:
                                    type: integer
                                  ringHash:
                                    x-kubernetes-preserve-unknown-fields: true
                                  useSourceIp:
                                    type: boolean
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              localityLbSetting:
                                properties:
                                  distribute:
                                    items:
                                      properties:
                                        from:
                                          type: string
                                        to:
                                          additionalProperties:
                                            type: integer
                                          type: object
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    type: array
                                  enabled:
                                    type: boolean
                                  failover:
                                    items:
                                      properties:
                                        from:
                                          type: string
                                        to:
                                          type: string
                                      type: object
                                      x-kubernetes-preserve-unknown-fields: true
                                    type: array
                                  failoverPriority:
                                    items:
                                      type: string
                                    type: array
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              simple:
                                enum:
                                  - UNSPECIFIED
                                  - LEAST_CONN
                                  - RANDOM
                                  - PASSTHROUGH
                                  - ROUND_ROBIN
                                  - LEAST_REQUEST
                                type: string
                              warmup:
                                properties:
                                  aggression:
                                    type: number
                                  duration:
                                    type: string
                                  minimumPercent:
                                    type: number
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              warmupDurationSecs:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          outlierDetection:
                            properties:
                              baseEjectionTime:
                                type: string
                              consecutive5xxErrors:
                                type: integer
                              consecutiveGatewayErrors:
                                type: integer
                              consecutiveLocalOriginFailures:
                                type: integer
                              interval:
                                type: string
                              maxEjectionPercent:
                                type: integer
                              minHealthPercent:
                                type: integer
                              splitExternalLocalOriginErrors:
                                type: boolean
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          port:
                            properties:
                              number:
                                type: integer
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          tls:
                            properties:
                              caCertificates:
                                type: string
                              caCrl:
                                type: string
                              clientCertificate:
                                type: string
                              credentialName:
                                type: string
                              insecureSkipVerify:
                                type: boolean
                              mode:
                                enum:
                                  - DISABLE
                                  - SIMPLE
                                  - MUTUAL
                                  - ISTIO_MUTUAL
                                type: string
                              privateKey:
                                type: string
                              sni:
                                type: string
                              subjectAltNames:
                                items:
                                  type: string
                                type: array
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      type: array
                    proxyProtocol:
                      properties:
                        version:
                          enum:
                            - V1
                            - V2
                          type: string
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    retryBudget:
                      properties:
                        minRetryConcurrency:
                          type: integer
                        percent:
                          type: number
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    tls:
                      properties:
                        caCertificates:
                          type: string
                        caCrl:
                          type: string
                        clientCertificate:
                          type: string
                        credentialName:
                          type: string
                        insecureSkipVerify:
                          type: boolean
                        mode:
                          enum:
                            - DISABLE
                            - SIMPLE
                            - MUTUAL
                            - ISTIO_MUTUAL
                          type: string
                        privateKey:
                          type: string
                        sni:
                          type: string
                        subjectAltNames:
                          items:
                            type: string
                          type: array
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    tunnel:
                      x-kubernetes-preserve-unknown-fields: true
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                workloadSelector:
                  properties:
                    matchLabels:
                      additionalProperties:
                        type: string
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
  name: virtualservices.networking.istio.io
spec:
  group: networking.istio.io
  names:
    categories:
      - istio-io
      - networking-istio-io
    kind: VirtualService
    listKind: VirtualServiceList
    plural: virtualservices
    shortNames:
      - vs
    singular: virtualservice
  scope: Namespaced
  versions:
    - additionalPrinterColumns: &additionalPrinterColumns
        - jsonPath: .spec.gateways
          name: Gateways
          type: string
        - jsonPath: .spec.hosts
          name: Hosts
          type: string
        - jsonPath: .metadata.creationTimestamp
          name: Age
          type: date
      name: v1
      schema: &schema
        openAPIV3Schema:
          description: Routing rules for traffic to a host
          properties:
            spec:
              properties:
                exportTo:
                  items:
                    type: string
                  type: array
                gateways:
                  items:
                    type: string
                  type: array
                hosts:
                  items:
                    type: string
                  type: array
                http:
                  items:
                    properties:
                      corsPolicy:
                        properties:
                          allowCredentials:
                            type: boolean
                          allowHeaders:
                            items:
                              type: string
                            type: array
                          allowMethods:
                            items:
                              type: string
                            type: array
                          allowOrigin:
                            items:
                              type: string
                            type: array
                          allowOrigins:
                            items:
                              properties:
                                exact:
                                  type: string
                                prefix:
                                  type: string
                                regex:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          exposeHeaders:
                            items:
                              type: string
                            type: array
                          maxAge:
                            type: string
                          unmatchedPreflights:
                            enum:
                              - UNSPECIFIED
                              - FORWARD
                              - IGNORE
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      delegate:
                        properties:
                          name:
                            type: string
                          namespace:
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      directResponse:
                        properties:
                          body:
                            properties:
                              bytes:
                                type: string
                              string:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          status:
                            type: integer
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      fault:
                        properties:
                          abort:
                            properties:
                              grpcStatus:
                                type: string
                              httpStatus:
                                type: integer
                              percentage:
                                properties:
                                  value:
                                    type: number
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          delay:
                            properties:
                              fixedDelay:
                                type: string
                              percent:
                                type: integer
                              percentage:
                                properties:
                                  value:
                                    type: number
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      headers:
                        properties:
                          request:
                            properties:
                              add:
                                additionalProperties:
                                  type: string
                                type: object
                              remove:
                                items:
                                  type: string
                                type: array
                              set:
                                additionalProperties:
                                  type: string
                                type: object
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          response:
                            properties:
                              add:
                                additionalProperties:
                                  type: string
                                type: object
                              remove:
                                items:
                                  type: string
                                type: array
                              set:
                                additionalProperties:
                                  type: string
                                type: object
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      match:
                        items:
                          properties:
                            authority:
                              properties:
                                exact:
                                  type: string
                                prefix:
                                  type: string
                                regex:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            gateways:
                              items:
                                type: string
                              type: array
                            headers:
                              additionalProperties:
                                properties:
                                  exact:
                                    type: string
                                  prefix:
                                    type: string
                                  regex:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: object
                            ignoreUriCase:
                              type: boolean
                            method:
                              properties:
                                exact:
                                  type: string
                                prefix:
                                  type: string
                                regex:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            name:
                              type: string
                            port:
                              type: integer
                            queryParams:
                              additionalProperties:
                                properties:
                                  exact:
                                    type: string
                                  prefix:
                                    type: string
                                  regex:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: object
                            scheme:
                              properties:
                                exact:
                                  type: string
                                prefix:
                                  type: string
                                regex:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            sourceLabels:
                              additionalProperties:
                                type: string
                              type: object
                            sourceNamespace:
                              type: string
                            statPrefix:
                              type: string
                            uri:
                              properties:
                                exact:
                                  type: string
                                prefix:
                                  type: string
                                regex:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            withoutHeaders:
                              additionalProperties:
                                properties:
                                  exact:
                                    type: string
                                  prefix:
                                    type: string
                                  regex:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: object
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      mirror:
                        properties:
                          host:
                            type: string
                          port:
                            properties:
                              number:
                                type: integer
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                          subset:
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      mirrorPercent:
                        type: integer
                      mirrorPercentage:
                        properties:
                          value:
                            type: number
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      mirrors:
                        items:
                          properties:
                            destination:
                              properties:
                                host:
                                  type: string
                                port:
                                  properties:
                                    number:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                subset:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            percentage:
                              properties:
                                value:
                                  type: number
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      name:
                        type: string
                      redirect:
                        properties:
                          authority:
                            type: string
                          derivePort:
                            enum:
                              - FROM_PROTOCOL_DEFAULT
                              - FROM_REQUEST_PORT
                            type: string
                          port:
                            type: integer
                          prefixRewrite:
                            type: string
                          redirectCode:
                            type: integer
                          scheme:
                            type: string
                          uri:
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      retries:
                        properties:
                          attempts:
                            type: integer
                          backoff:
                            type: string
                          perTryTimeout:
                            type: string
                          retryIgnorePreviousHosts:
                            type: boolean
                          retryOn:
                            type: string
                          retryRemoteLocalities:
                            type: boolean
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      rewrite:
                        properties:
                          authority:
                            type: string
                          uri:
                            type: string
                          uriRegexRewrite:
                            properties:
                              match:
                                type: string
                              rewrite:
                                type: string
                            type: object
                            x-kubernetes-preserve-unknown-fields: true
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      route:
                        items:
                          properties:
                            destination:
                              properties:
                                host:
                                  type: string
                                port:
                                  properties:
                                    number:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                subset:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            headers:
                              properties:
                                request:
                                  properties:
                                    add:
                                      additionalProperties:
                                        type: string
                                      type: object
                                    remove:
                                      items:
                                        type: string
                                      type: array
                                    set:
                                      additionalProperties:
                                        type: string
                                      type: object
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                response:
                                  properties:
                                    add:
                                      additionalProperties:
                                        type: string
                                      type: object
                                    remove:
                                      items:
                                        type: string
                                      type: array
                                    set:
                                      additionalProperties:
                                        type: string
                                      type: object
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            weight:
                              type: integer
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      timeout:
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                tcp:
                  items:
                    properties:
                      match:
                        items:
                          properties:
                            destinationSubnets:
                              items:
                                type: string
                              type: array
                            gateways:
                              items:
                                type: string
                              type: array
                            port:
                              type: integer
                            sourceLabels:
                              additionalProperties:
                                type: string
                              type: object
                            sourceNamespace:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      route:
                        items:
                          properties:
                            destination:
                              properties:
                                host:
                                  type: string
                                port:
                                  properties:
                                    number:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                subset:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            weight:
                              type: integer
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                tls:
                  items:
                    properties:
                      match:
                        items:
                          properties:
                            destinationSubnets:
                              items:
                                type: string
                              type: array
                            gateways:
                              items:
                                type: string
                              type: array
                            port:
                              type: integer
                            sniHosts:
                              items:
                                type: string
                              type: array
                            sourceLabels:
                              additionalProperties:
                                type: string
                              type: object
                            sourceNamespace:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      route:
                        items:
                          properties:
                            destination:
                              properties:
                                host:
                                  type: string
                                port:
                                  properties:
                                    number:
                                      type: integer
                                  type: object
                                  x-kubernetes-preserve-unknown-fields: true
                                subset:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            weight:
                              type: integer
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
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
  name: gateways.networking.istio.io
spec:
  group: networking.istio.io
  names:
    categories:
      - istio-io
      - networking-istio-io
    kind: Gateway
    listKind: GatewayList
    plural: gateways
    shortNames:
      - gw
    singular: gateway
  scope: Namespaced
  versions:
    - additionalPrinterColumns: &additionalPrinterColumns
        - jsonPath: .metadata.creationTimestamp
          name: Age
          type: date
      name: v1
      schema: &schema
        openAPIV3Schema:
          description: "Ports, hosts and TLS settings of an ingress gateway"
          properties:
            spec:
              properties:
                selector:
                  additionalProperties:
                    type: string
                  type: object
                servers:
                  items:
                    properties:
                      bind:
                        type: string
                      defaultEndpoint:
                        type: string
                      hosts:
                        items:
                          type: string
                        type: array
                      name:
                        type: string
                      port:
                        properties:
                          name:
                            type: string
                          number:
                            type: integer
                          protocol:
                            type: string
                          targetPort:
                            type: integer
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      tls:
                        properties:
                          alpnProtocols:
                            items:
                              type: string
                            type: array
                          caCertCredentialName:
                            type: string
                          caCertificates:
                            type: string
                          caCrl:
                            type: string
                          cipherSuites:
                            items:
                              type: string
                            type: array
                          credentialName:
                            type: string
                          credentialNames:
                            items:
                              type: string
                            type: array
                          ecdhCurves:
                            items:
                              type: string
                            type: array
                          httpsRedirect:
                            type: boolean
                          insecureSkipVerify:
                            type: boolean
                          maxProtocolVersion:
                            enum:
                              - TLS_AUTO
                              - TLSV1_0
                              - TLSV1_1
                              - TLSV1_2
                              - TLSV1_3
                            type: string
                          minProtocolVersion:
                            enum:
                              - TLS_AUTO
                              - TLSV1_0
                              - TLSV1_1
                              - TLSV1_2
                              - TLSV1_3
                            type: string
                          mode:
                            enum:
                              - PASSTHROUGH
                              - SIMPLE
                              - MUTUAL
                              - AUTO_PASSTHROUGH
                              - ISTIO_MUTUAL
                              - OPTIONAL_MUTUAL
                            type: string
                          privateKey:
                            type: string
                          serverCertificate:
                            type: string
                          subjectAltNames:
                            items:
                              type: string
                            type: array
                          tlsCertificates:
                            items:
                              properties:
                                caCertificates:
                                  type: string
                                privateKey:
                                  type: string
                                serverCertificate:
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            type: array
                          verifyCertificateHash:
                            items:
                              type: string
                            type: array
                          verifyCertificateSpki:
                            items:
                              type: string
                            type: array
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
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
  name: requestauthentications.security.istio.io
spec:
  group: security.istio.io
  names:
    categories:
      - istio-io
      - security-istio-io
    kind: RequestAuthentication
    listKind: RequestAuthenticationList
    plural: requestauthentications
    shortNames:
      - ra
    singular: requestauthentication
  scope: Namespaced
  versions:
    - additionalPrinterColumns: &additionalPrinterColumns
        - jsonPath: .metadata.creationTimestamp
          name: Age
          type: date
      name: v1
      schema: &schema
        openAPIV3Schema:
          description: JWT authentication of requests
          properties:
            spec:
              properties:
                jwtRules:
                  items:
                    properties:
                      audiences:
                        items:
                          type: string
                        nullable: true
                        type: array
                      forwardOriginalToken:
                        type: boolean
                      fromCookies:
                        items:
                          type: string
                        nullable: true
                        type: array
                      fromHeaders:
                        items:
                          properties:
                            name:
                              type: string
                            prefix:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        nullable: true
                        type: array
                      fromParams:
                        items:
                          type: string
                        nullable: true
                        type: array
                      issuer:
                        nullable: true
                        type: string
                      jwks:
                        type: string
                      jwksUri:
                        type: string
                      outputClaimToHeaders:
                        items:
                          properties:
                            claim:
                              type: string
                            header:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        nullable: true
                        type: array
                      outputPayloadToHeader:
                        nullable: true
                        type: string
                      presence:
                        enum:
                          - OPTIONAL
                          - REQUIRED
                        nullable: true
                        type: string
                      spaceDelimitedClaims:
                        items:
                          type: string
                        type: array
                      timeout:
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  nullable: true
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
  name: telemetries.telemetry.istio.io
spec:
  group: telemetry.istio.io
  names:
    categories:
      - istio-io
      - telemetry-istio-io
    kind: Telemetry
    listKind: TelemetryList
    plural: telemetries
    shortNames:
      - telemetry
    singular: telemetry
  scope: Namespaced
  versions:
    - additionalPrinterColumns: &additionalPrinterColumns
        - jsonPath: .metadata.creationTimestamp
          name: Age
          type: date
      name: v1
      schema: &schema
        openAPIV3Schema:
          description: "Metrics, access logging and tracing settings"
          properties:
            spec:
              properties:
                accessLogging:
                  items:
                    properties:
                      disabled:
                        type: boolean
                      filter:
                        properties:
                          expression:
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      match:
                        properties:
                          mode:
                            enum:
                              - UNDEFINED
                              - CLIENT
                              - SERVER
                              - CLIENT_AND_SERVER
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      providers:
                        items:
                          properties:
                            name:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                metrics:
                  items:
                    properties:
                      overrides:
                        items:
                          properties:
                            disabled:
                              type: boolean
                            match:
                              properties:
                                customMetric:
                                  type: string
                                metric:
                                  type: string
                                mode:
                                  enum:
                                    - UNDEFINED
                                    - CLIENT
                                    - SERVER
                                    - CLIENT_AND_SERVER
                                  type: string
                              type: object
                              x-kubernetes-preserve-unknown-fields: true
                            tagOverrides:
                              additionalProperties:
                                properties:
                                  operation:
                                    enum:
                                      - UPSERT
                                      - REMOVE
                                    type: string
                                  value:
                                    type: string
                                type: object
                                x-kubernetes-preserve-unknown-fields: true
                              type: object
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      providers:
                        items:
                          properties:
                            name:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      reportingInterval:
                        type: string
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                selector:
                  properties:
                    matchLabels:
                      additionalProperties:
                        type: string
                      type: object
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                targetRef:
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
                  type: array
                tracing:
                  items:
                    properties:
                      customTags:
                        additionalProperties:
                          x-kubernetes-preserve-unknown-fields: true
                        type: object
                      disableContextPropagation:
                        type: boolean
                      disableSpanReporting:
                        type: boolean
                      enableIstioTags:
                        type: boolean
                      match:
                        properties:
                          mode:
                            enum:
                              - UNDEFINED
                              - CLIENT
                              - SERVER
                              - CLIENT_AND_SERVER
                            type: string
                        type: object
                        x-kubernetes-preserve-unknown-fields: true
                      providers:
                        items:
                          properties:
                            name:
                              type: string
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                      randomSamplingPercentage:
                        type: number
                      useRequestIdForTraceSampling:
                        type: boolean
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
    - additionalPrinterColumns: *additionalPrinterColumns
      name: v1alpha1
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
  name: wasmplugins.extensions.istio.io
spec:
  group: extensions.istio.io
  names:
    categories:
      - istio-io
      - extensions-istio-io
    kind: WasmPlugin
    listKind: WasmPluginList
    plural: wasmplugins
    shortNames:
      - wasm
    singular: wasmplugin
  scope: Namespaced
  versions:
    - additionalPrinterColumns: &additionalPrinterColumns
        - jsonPath: .metadata.creationTimestamp
          name: Age
          type: date
      name: v1alpha1
      schema: &schema
        openAPIV3Schema:
          description: A WebAssembly plugin that processes traffic
          properties:
            spec:
              properties:
                failStrategy:
                  enum:
                    - FAIL_CLOSE
                    - FAIL_OPEN
                    - FAIL_RELOAD
                  type: string
                imagePullPolicy:
                  enum:
                    - UNSPECIFIED_POLICY
                    - IfNotPresent
                    - Always
                  type: string
                imagePullSecret:
                  type: string
                match:
                  items:
                    properties:
                      mode:
                        enum:
                          - UNDEFINED
                          - CLIENT
                          - SERVER
                          - CLIENT_AND_SERVER
                        type: string
                      ports:
                        items:
                          properties:
                            number:
                              type: integer
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                phase:
                  enum:
                    - UNSPECIFIED_PHASE
                    - AUTHN
                    - AUTHZ
                    - STATS
                  type: string
                pluginConfig:
                  x-kubernetes-preserve-unknown-fields: true
                pluginName:
                  type: string
                priority:
                  type: integer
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
                sha256:
                  nullable: true
                  type: string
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
                type:
                  enum:
                    - UNSPECIFIED_PLUGIN_TYPE
                    - HTTP
                    - NETWORK
                  nullable: true
                  type: string
                url:
                  type: string
                verificationKey:
                  type: string
                vmConfig:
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
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app: istiod
  name: trafficextensions.extensions.istio.io
spec:
  group: extensions.istio.io
  names:
    categories:
      - istio-io
      - extensions-istio-io
    kind: TrafficExtension
    listKind: TrafficExtensionList
    plural: trafficextensions
    shortNames:
      - trafficextension
    singular: trafficextension
  scope: Namespaced
  versions:
    - additionalPrinterColumns: &additionalPrinterColumns
        - jsonPath: .metadata.creationTimestamp
          name: Age
          type: date
      name: v1alpha1
      schema: &schema
        openAPIV3Schema:
          description: A WebAssembly or Lua filter that processes traffic
          properties:
            spec:
              properties:
                lua:
                  properties:
                    inlineCode:
                      type: string
                  type: object
                  x-kubernetes-preserve-unknown-fields: true
                match:
                  items:
                    properties:
                      mode:
                        enum:
                          - UNDEFINED
                          - CLIENT
                          - SERVER
                          - CLIENT_AND_SERVER
                        type: string
                      ports:
                        items:
                          properties:
                            number:
                              type: integer
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        type: array
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                  type: array
                phase:
                  enum:
                    - UNSPECIFIED
                    - AUTHN
                    - AUTHZ
                    - STATS
                  type: string
                priority:
                  type: integer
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
                wasm:
                  nullable: true
                  properties:
                    failStrategy:
                      enum:
                        - FAIL_CLOSE
                        - FAIL_OPEN
                        - FAIL_RELOAD
                      type: string
                    imagePullPolicy:
                      enum:
                        - UNSPECIFIED_POLICY
                        - IfNotPresent
                        - Always
                      type: string
                    imagePullSecret:
                      type: string
                    pluginConfig:
                      x-kubernetes-preserve-unknown-fields: true
                    pluginName:
                      type: string
                    sha256:
                      nullable: true
                      type: string
                    type:
                      enum:
                        - UNSPECIFIED_PLUGIN_TYPE
                        - HTTP
                        - NETWORK
                      nullable: true
                      type: string
                    url:
                      type: string
                    verificationKey:
                      type: string
                    vmConfig:
                      x-kubernetes-preserve-unknown-fields: true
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
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app: istiod
  name: envoyfilters.networking.istio.io
spec:
  group: networking.istio.io
  names:
    categories:
      - istio-io
      - networking-istio-io
    kind: EnvoyFilter
    listKind: EnvoyFilterList
    plural: envoyfilters
    singular: envoyfilter
  scope: Namespaced
  versions:
    - additionalPrinterColumns: &additionalPrinterColumns
        - jsonPath: .metadata.creationTimestamp
          name: Age
          type: date
      name: v1alpha3
      schema: &schema
        openAPIV3Schema:
          description: "Not supported; one that adds authentication closes its proxies"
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
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app: istiod
  name: proxyconfigs.networking.istio.io
spec:
  group: networking.istio.io
  names:
    categories:
      - istio-io
      - networking-istio-io
    kind: ProxyConfig
    listKind: ProxyConfigList
    plural: proxyconfigs
    singular: proxyconfig
  scope: Namespaced
  versions:
    - additionalPrinterColumns: &additionalPrinterColumns
        - jsonPath: .metadata.creationTimestamp
          name: Age
          type: date
      name: v1beta1
      schema: &schema
        openAPIV3Schema:
          description: Not supported and has no effect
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
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  annotations:
    helm.sh/resource-policy: keep
  labels:
    app: istiod
  name: sidecars.networking.istio.io
spec:
  group: networking.istio.io
  names:
    categories:
      - istio-io
      - networking-istio-io
    kind: Sidecar
    listKind: SidecarList
    plural: sidecars
    singular: sidecar
  scope: Namespaced
  versions:
    - additionalPrinterColumns: &additionalPrinterColumns
        - jsonPath: .metadata.creationTimestamp
          name: Age
          type: date
      name: v1
      schema: &schema
        openAPIV3Schema:
          description: Not supported and has no effect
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
  name: workloadgroups.networking.istio.io
spec:
  group: networking.istio.io
  names:
    categories:
      - istio-io
      - networking-istio-io
    kind: WorkloadGroup
    listKind: WorkloadGroupList
    plural: workloadgroups
    shortNames:
      - wg
    singular: workloadgroup
  scope: Namespaced
  versions:
    - additionalPrinterColumns: &additionalPrinterColumns
        - jsonPath: .metadata.creationTimestamp
          name: Age
          type: date
      name: v1
      schema: &schema
        openAPIV3Schema:
          description: A template for the WorkloadEntries of machines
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
