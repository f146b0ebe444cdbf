# SPDX-License-Identifier: Apache-2.0
# Policies, external services and external workloads, modelled on Istio's published samples.
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: readers, namespace: shop}
spec:
  selector: {matchLabels: {app: books}}
  action: ALLOW
  rules:
  - from:
    - source:
        principals: [cluster.local/ns/shop/sa/web, "*/sa/reader"]
        notNamespaces: [test]
        ipBlocks: [10.0.0.0/8]
        notRemoteIpBlocks: [192.0.2.0/24]
    - source: {serviceAccounts: [shop/web]}
    - source: {requestPrincipals: ["issuer.example.com/*"], trustDomains: [cluster.local]}
    to:
    - operation:
        hosts: [books.example.com]
        ports: ["8080"]
        methods: [GET, HEAD]
        paths: [/public/*, "/{*}/list"]
        notPaths: [/public/secret]
    when:
    - key: request.headers[x-group]
      values: [staff]
      notValues: [guest]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: asked, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: books}]
  action: CUSTOM
  provider: {name: opa}
  rules: [{to: [{operation: {paths: [/admin*]}}]}]
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: strict, namespace: shop}
spec:
  selector: {matchLabels: {app: books}}
  mtls: {mode: STRICT}
  portLevelMtls: {8081: {mode: PERMISSIVE}}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: far, namespace: shop}
spec:
  hosts: [far.example.com, "*.far.example.com"]
  addresses: [192.0.2.10, 198.51.100.0/24]
  ports: [{number: 443, name: https, protocol: TLS, targetPort: 8443}]
  location: MESH_EXTERNAL
  resolution: STATIC
  endpoints:
  - {address: 192.0.2.1, ports: {https: 9443}, labels: {version: v1}, locality: eu/a/1, weight: 3, network: other, serviceAccount: far}
  exportTo: ["."]
  subjectAltNames: [spiffe://cluster.local/ns/far/sa/far]
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: machines, namespace: shop}
spec:
  hosts: [machines.example.com]
  resolution: STATIC
  workloadSelector: {labels: {app: far}}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: machine, namespace: shop}
spec:
  address: 192.0.2.20
  ports: {https: 9443}
  labels: {app: far}
  network: other
  locality: eu/a
  weight: 1
  serviceAccount: far
