# TLS origination to service backends (BackendTLSPolicy): the waypoint configuration
# and the policy status. Several cases follow the Gateway API's conformance tests.
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {istio.io/use-waypoint: gate}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: gate, namespace: shop}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE}]
status: {addresses: [{type: Hostname, value: gate.shop.svc.cluster.local}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: authority, namespace: shop}
data:
  ca.crt: |
    -----BEGIN CERTIFICATE-----
    MIIBiDCCAS+gAwIBAgIUeCYLveVcbsHxso6l1oVLNduMk5wwCgYIKoZIzj0EAwIw
    GTEXMBUGA1UEAwwOVGVzdCBhdXRob3JpdHkwIBcNMjYxMjAxMTM0MDUzWhgPMjEy
    NjExMDcxMzQwNTNaMBkxFzAVBgNVBAMMDlRlc3QgYXV0aG9yaXR5MFkwEwYHKoZI
    zj0CAQYIKoZIzj0DAQcDQgAEogG/55y6JB4pVGOZOzbdbwIa1oSx64ABujZQYgq4
    50Hf18h/ybvOkfX3TfSsg4k1vkry2VVN8ilzqMKOCIlVw6NTMFEwHQYDVR0OBBYE
    FNf6GtSpBJzTDlt6WdxhLAT1Zke/MB8GA1UdIwQYMBaAFNf6GtSpBJzTDlt6Wdxh
    LAT1Zke/MA8GA1UdEwEB/wQFMAMBAf8wCgYIKoZIzj0EAwIDRwAwRAIgb7N1kJ1s
    LpAKiLJ/R7AhzBV++q0tg+nFJIaBA8zvNzMCIFbIyID87+b4zXepWJUavl5iYx/O
    GovmaAGPWS9Pgzul
    -----END CERTIFICATE-----
---
apiVersion: v1
kind: ConfigMap
metadata: {name: empty, namespace: shop}
data: {ca.crt: ""}
---
apiVersion: v1
kind: Service
metadata: {name: good, namespace: shop}
spec:
  clusterIP: 10.9.0.1
  selector: {app: good}
  ports: [{port: 443, name: https, appProtocol: https}, {port: 80, name: http}]
---
apiVersion: v1
kind: Service
metadata: {name: missing, namespace: shop}
spec:
  clusterIP: 10.9.0.2
  selector: {app: missing}
  ports: [{port: 443, name: https, appProtocol: https}, {port: 80, name: http}]
---
apiVersion: v1
kind: Service
metadata: {name: partly, namespace: shop}
spec:
  clusterIP: 10.9.0.3
  selector: {app: partly}
  ports: [{port: 443, name: https, appProtocol: https}, {port: 80, name: http}]
---
apiVersion: v1
kind: Service
metadata: {name: kind, namespace: shop}
spec:
  clusterIP: 10.9.0.4
  selector: {app: kind}
  ports: [{port: 443, name: https, appProtocol: https}, {port: 80, name: http}]
---
apiVersion: v1
kind: Service
metadata: {name: names, namespace: shop}
spec:
  clusterIP: 10.9.0.5
  selector: {app: names}
  ports: [{port: 443, name: https, appProtocol: https}, {port: 80, name: http}]
---
apiVersion: v1
kind: Service
metadata: {name: system, namespace: shop}
spec:
  clusterIP: 10.9.0.6
  selector: {app: system}
  ports: [{port: 443, name: https, appProtocol: https}, {port: 80, name: http}]
---
apiVersion: v1
kind: Service
metadata: {name: unknown, namespace: shop}
spec:
  clusterIP: 10.9.0.7
  selector: {app: unknown}
  ports: [{port: 443, name: https, appProtocol: https}, {port: 80, name: http}]
---
apiVersion: v1
kind: Service
metadata: {name: empty, namespace: shop}
spec:
  clusterIP: 10.9.0.8
  selector: {app: empty}
  ports: [{port: 443, name: https, appProtocol: https}, {port: 80, name: http}]
---
apiVersion: v1
kind: Service
metadata: {name: rule, namespace: shop}
spec:
  clusterIP: 10.9.0.9
  selector: {app: rule}
  ports: [{port: 443, name: https, appProtocol: https}, {port: 80, name: http}]
---
# Targets one port of a service.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: good, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: good, sectionName: https}]
  validation: {hostname: abc.example.com, caCertificateRefs: [{group: "", kind: ConfigMap, name: authority}]}
---
# The CA ConfigMap does not exist.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: missing, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: missing}]
  validation: {hostname: abc.example.com, caCertificateRefs: [{group: "", kind: ConfigMap, name: none}]}
---
# One of two CA ConfigMaps does not exist.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: partly, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: partly}]
  validation: {hostname: abc.example.com, caCertificateRefs: [{group: "", kind: ConfigMap, name: none}, {group: "", kind: ConfigMap, name: authority}]}
---
# The CA reference has an unsupported kind.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: kind, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: kind}]
  validation: {hostname: abc.example.com, caCertificateRefs: [{group: "", kind: Secret, name: authority}]}
---
# Subject alternative names.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: names, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: names}]
  validation: {hostname: abc.example.com, caCertificateRefs: [{group: "", kind: ConfigMap, name: authority}], subjectAltNames: [{type: Hostname, hostname: Def.example.com}, {type: URI, uri: "https://abc.example.com/x"}, {type: URI, uri: "spiffe://cluster.local/ns/far/sa/web"}]}
---
# Uses the system's CA certificates.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: system, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: system}]
  validation: {hostname: abc.example.com, wellKnownCACertificates: System}
---
# Unknown wellKnownCACertificates value.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: unknown, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: unknown}]
  validation: {hostname: abc.example.com, wellKnownCACertificates: example.com/mine}
---
# The CA ConfigMap contains no certificate.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: empty, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: empty}]
  validation: {hostname: abc.example.com, caCertificateRefs: [{group: "", kind: ConfigMap, name: empty}]}
---
# Conflict: the older policy wins.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: younger, namespace: shop, creationTimestamp: "2026-01-01T00:00:10Z"}
spec:
  targetRefs: [{group: "", kind: Service, name: good, sectionName: https}]
  validation: {hostname: abc.example.com, caCertificateRefs: [{group: "", kind: ConfigMap, name: authority}]}
---
# Applies to the service's remaining ports.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: wide, namespace: shop, creationTimestamp: "2026-01-01T00:00:10Z"}
spec:
  targetRefs: [{group: "", kind: Service, name: good}]
  validation: {hostname: abc.example.com, caCertificateRefs: [{group: "", kind: ConfigMap, name: authority}]}
---
# The service does not exist.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: nowhere, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: nowhere}]
  validation: {hostname: abc.example.com, caCertificateRefs: [{group: "", kind: ConfigMap, name: authority}]}
---
# The port does not exist.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: no-port, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: good, sectionName: grpc}]
  validation: {hostname: abc.example.com, caCertificateRefs: [{group: "", kind: ConfigMap, name: authority}]}
---
# Combined with a DestinationRule.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: rule, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: rule}]
  validation: {hostname: abc.example.com, caCertificateRefs: [{group: "", kind: ConfigMap, name: authority}]}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: rule, namespace: shop}
spec:
  host: rule
  trafficPolicy: {tls: {mode: SIMPLE, sni: other.example.com}, loadBalancer: {simple: RANDOM}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: of-an-entry, namespace: shop}
spec:
  targetRefs:
  - {group: networking.istio.io, kind: ServiceEntry, name: far, sectionName: https}
  - {group: gateway.networking.k8s.io, kind: Gateway, name: gate}
  validation: {hostname: far.example.com, wellKnownCACertificates: System}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: far, namespace: shop}
spec:
  hosts: [far.example.com]
  ports: [{number: 443, name: https, protocol: HTTP}, {number: 80, name: http, protocol: HTTP}]
  resolution: DNS
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: good, namespace: shop}
spec:
  parentRefs: [{group: "", kind: Service, name: good, port: 80}]
  rules:
  - matches: [{path: {value: /missing}}]
    backendRefs: [{name: missing, port: 80}]
  - backendRefs: [{name: good, port: 443}]
