# ServiceEntries and WorkloadEntries: VIPs and CIDR ranges, each resolution mode,
# inline, selected and implicit endpoints, duplicate hosts, and visibility.
apiVersion: v1
kind: Namespace
metadata: {name: istio-system, labels: {topology.istio.io/network: net1}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data:
  mesh: |
    serviceEntryVisibility:
      policies:
      - visibility: NAMESPACE
        matchingRules: [{namespaceSelector: {matchLabels: {team: private}}}]
      - visibility: NONE
        matchingRules: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: banned}}}]
---
apiVersion: v1
kind: Namespace
metadata: {name: mine, labels: {team: private}}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata:
  name: database
  namespace: shop
  labels: {app: database, version: v2}
  creationTimestamp: "2024-01-01T00:00:00Z"
spec:
  hosts: [db.example.com, replica.example.com]
  addresses: [192.0.2.10, 198.51.100.0/24, "2001:db8::/64"]
  ports:
  - {number: 5432, name: tcp-sql, protocol: TCP}
  - {number: 80, name: http, protocol: HTTP, targetPort: 8080}
  location: MESH_INTERNAL
  resolution: STATIC
  subjectAltNames: ["spiffe://cluster.local/ns/shop/sa/database"]
  endpoints:
  - {address: 203.0.113.1, locality: r1/z1/s1, weight: 3, serviceAccount: database, ports: {http: 9090}}
  - {address: "2001:db8:ffff::1", network: net2}
  - {address: db2.example.com, labels: {istio.io/use-waypoint: gone}}
  - {address: "not an address"}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: younger, namespace: shop, creationTimestamp: "2024-01-02T00:00:00Z"}
spec:
  hosts: [db.example.com]
  resolution: STATIC
  endpoints: [{address: 203.0.113.9}]
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: older-but-private, namespace: mine, creationTimestamp: "2023-01-01T00:00:00Z", labels: {istio.io/use-waypoint: wp, istio.io/use-waypoint-namespace: shop}}
spec:
  hosts: [db.example.com]
  addresses: [192.0.2.11]
  resolution: NONE
  ports: [{number: 443, name: tls, protocol: TLS}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec:
  gatewayClassName: c
  listeners: [{name: mesh, port: 15008, protocol: HBONE, allowedRoutes: {namespaces: {from: All}}}]
status: {addresses: [{type: IPAddress, value: 10.96.9.9}]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: unseen, namespace: banned}
spec: {hosts: [banned.example.com], resolution: DNS, ports: [{number: 80, name: http, protocol: HTTP}]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: by-name, namespace: shop}
spec:
  hosts: [a.example.com, "*.example.org", svc.shop.svc.cluster.local]
  resolution: DNS
  ports: [{number: 80, name: http, protocol: HTTP}]
status:
  addresses:
  - {value: 240.240.0.7, host: a.example.com}
  - {value: "2001:2::7", host: a.example.com}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: declined, namespace: shop, labels: {networking.istio.io/enable-autoallocate-ip: "false"}, annotations: {istio.io/connect-strategy: RACE_FIRST_TCP_CONNECT, networking.istio.io/traffic-distribution: PreferClose}}
spec:
  hosts: [declined.example.com]
  resolution: DNS_ROUND_ROBIN
  ports: [{number: 80, name: http, protocol: HTTP}]
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: unreadable, namespace: shop}
spec: {hosts: [unreadable.example.com], addresses: [192.0.2.300], resolution: NONE}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: selects, namespace: shop}
spec:
  hosts: [selected.example.com]
  addresses: [10.96.0.77]
  resolution: STATIC
  ports: [{number: 80, name: web, protocol: HTTP}, {number: 81, name: other, protocol: TCP, targetPort: 8181}]
  workloadSelector: {labels: {app: vm}}
---
apiVersion: v1
kind: Service
metadata: {name: svc, namespace: shop}
spec:
  clusterIP: 10.96.0.77
  selector: {app: vm}
  ports: [{name: a, port: 80, targetPort: web}, {name: b, port: 81, targetPort: 8181}, {name: c, port: 82, targetPort: absent}]
---
apiVersion: v1
kind: Service
metadata: {name: same-address, namespace: elsewhere}
spec: {clusterIP: 10.96.0.78, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: same-address, namespace: third}
spec: {clusterIP: 10.96.0.78, ports: [{port: 80}]}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: vm-1, namespace: shop, labels: {app: vm}, annotations: {istio.io/autoRegistrationGroup: vms}}
spec:
  address: 203.0.113.50
  labels: {networking.istio.io/tunnel: http, istio.io/use-waypoint: wp}
  serviceAccount: vm
  weight: 5
  locality: r1
  ports: {web: 7070, b: 7071}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: nowhere, namespace: shop}
spec: {ports: {web: 1}}
---
apiVersion: v1
kind: Pod
metadata: {name: pod-1, namespace: shop, uid: u1, labels: {app: vm}}
spec: {serviceAccountName: p, containers: [{name: c, ports: [{name: web, containerPort: 8081}]}]}
status: {phase: Running, podIP: 10.77.1.1, conditions: [{type: Ready, status: "True"}]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: vms, namespace: shop}
spec: {selector: {matchLabels: {app: vm}}, rules: [{}]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: databases, namespace: shop}
spec: {selector: {matchLabels: {app: database}}, rules: [{}]}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: all, namespace: shop}
spec: {mtls: {mode: STRICT}}
