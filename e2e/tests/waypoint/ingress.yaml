# SPDX-License-Identifier: Apache-2.0
# An ingress gateway with one backend. Each test has its own paths or ports.
apiVersion: v1
kind: Namespace
metadata: {name: edge, labels: {istio.io/dataplane-mode: ambient}}
---
apiVersion: v1
kind: Pod
metadata: {name: backend, namespace: edge, labels: {app: backend}}
spec:
  nodeName: node-b
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: culvert/app
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
---
apiVersion: v1
kind: Service
metadata: {name: backend, namespace: edge}
spec:
  selector: {app: backend}
  ports: [{name: http, port: 80, targetPort: 8080}, {name: tcp-echo, port: 9000}]
---
apiVersion: v1
kind: Service
metadata: {name: private, namespace: edge}
spec: {selector: {app: backend}, ports: [{name: http, port: 80, targetPort: 8090}]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: backend, namespace: edge}
spec:
  selector: {matchLabels: {app: backend}}
  rules:
  - from: [{source: {principals: [cluster.local/ns/edge/sa/gateway-istio]}}]
    to: [{operation: {ports: ["8080", "9000"]}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: backend, namespace: edge}
spec:
  parentRefs: [{name: gateway}]
  rules:
  - matches: [{path: {value: /private}}]
    backendRefs: [{name: private, port: 80}]
  - backendRefs: [{name: backend, port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: limited, namespace: edge, annotations: {culvert.io/rate-limit: 2/24h}}
spec:
  parentRefs: [{name: gateway}]
  rules:
  - matches: [{path: {value: /limited}}]
    backendRefs: [{name: backend, port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1alpha2
kind: TCPRoute
metadata: {name: echo, namespace: edge}
spec:
  parentRefs: [{name: gateway}]
  rules: [{backendRefs: [{name: backend, port: 9000}]}]
---
apiVersion: v1
kind: Service
metadata:
  name: through
  namespace: guarded
  labels: {istio.io/use-waypoint: wp, istio.io/ingress-use-waypoint: "true"}
spec: {selector: {app: server}, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Service
metadata: {name: around, namespace: guarded, labels: {istio.io/use-waypoint: wp}}
spec: {selector: {app: server}, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: marks, namespace: guarded}
spec:
  parentRefs: [{group: "", kind: Service, name: through}, {group: "", kind: Service, name: around}]
  rules:
  - filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: x-via, value: waypoint}]}}]
    backendRefs: [{name: through, port: 80}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: from-outside, namespace: guarded}
spec:
  parentRefs: [{name: gateway, namespace: edge, sectionName: http}]
  rules:
  - matches: [{path: {value: /through}}]
    backendRefs: [{name: through, port: 80}]
  - matches: [{path: {value: /around}}]
    backendRefs: [{name: around, port: 80}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: by-reference, namespace: edge}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: gateway}]
  action: DENY
  rules: [{to: [{operation: {ports: ["80", "8443"], paths: [/by-reference]}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: by-selector, namespace: edge}
spec:
  selector: {matchLabels: {istio: edge}}
  action: DENY
  rules: [{to: [{operation: {ports: ["80"], paths: [/by-selector]}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: other-selector, namespace: edge}
spec:
  selector: {matchLabels: {istio: other}}
  action: DENY
  rules: [{to: [{operation: {ports: ["80"], paths: [/other-selector]}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: checked, namespace: edge}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: gateway}]
  action: CUSTOM
  provider: {name: edge}
  rules: [{to: [{operation: {ports: ["80"], paths: [/checked, /status/*]}}]}]
---
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: entry, namespace: edge}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: gateway}]
  metrics:
  - providers: [{name: prometheus}]
    overrides: [{match: {metric: REQUEST_COUNT}, tagOverrides: {entry: {value: "'edge'"}}}]
---
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: more, namespace: edge}
spec:
  selector: {istio: edge}
  servers:
  - port: {name: https, number: 8443, protocol: HTTPS}
    hosts: [istio.example.com]
    tls: {mode: SIMPLE, credentialName: istio}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: more, namespace: edge}
spec:
  hosts: [istio.example.com]
  gateways: [more]
  http:
  - match: [{uri: {prefix: /old/}}]
    rewrite: {uri: /new/}
    route: [{destination: {host: backend, port: {number: 80}}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: gateway, namespace: edge}
spec:
  gatewayClassName: istio
  infrastructure: {labels: {istio: edge}}
  listeners:
  - {name: http, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}}
  - {name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: edge}]}}
  - {name: echo, port: 9000, protocol: TCP}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: own, namespace: edge}
spec:
  parentRefs: [{name: gateway}]
  rules:
  - matches: [{path: {value: /again}}]
    filters:
    - {type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /}}}
    - {type: RequestHeaderModifier, requestHeaderModifier: {remove: [x-culvert-reentries]}}
    backendRefs: [{name: gateway-istio, port: 80}]
  - matches: [{path: {value: /healthz/ready}}]
    backendRefs: [{name: gateway-istio, port: 15021}]
  - matches: [{path: {value: /stats/prometheus}}]
    backendRefs: [{name: gateway-metrics, port: 15020}]
---
apiVersion: v1
kind: Service
metadata: {name: gateway-metrics, namespace: edge}
spec:
  selector: {gateway.networking.k8s.io/gateway-name: gateway}
  ports: [{name: http, port: 15020}]
