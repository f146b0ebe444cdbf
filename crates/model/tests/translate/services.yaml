# Services of each shape: dual stack, headless, external name, local traffic,
# distribution inherited and overridden, not ready addresses, bad ports, slices.
apiVersion: v1
kind: Namespace
metadata:
  name: shop
  annotations: {networking.istio.io/traffic-distribution: PreferSameZone}
---
apiVersion: v1
kind: Service
metadata: {name: dual, namespace: shop}
spec:
  clusterIPs: [10.96.0.1, "fd96::1"]
  ipFamilies: [IPv4, IPv6]
  ports:
  - {name: http, port: 80}
  - {name: grpc-x, port: 81, targetPort: 8081}
  - {name: https, port: 443}
  - {port: 3306}
  - {name: dns, port: 53, protocol: UDP}
  - {name: dns-tcp, port: 53, protocol: TCP}
---
apiVersion: v1
kind: Service
metadata: {name: headless, namespace: shop}
spec:
  clusterIP: None
  ipFamilies: [IPv6]
  publishNotReadyAddresses: true
  trafficDistribution: PreferSameNode
---
apiVersion: v1
kind: Service
metadata: {name: elsewhere, namespace: shop}
spec: {type: ExternalName, externalName: example.com}
---
apiVersion: v1
kind: Service
metadata: {name: local, namespace: shop}
spec: {clusterIP: 10.96.0.2, internalTrafficPolicy: Local, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: anywhere
  namespace: shop
  annotations: {networking.istio.io/traffic-distribution: any}
spec: {clusterIP: 10.96.0.3, ipFamilies: [IPv4], ports: [{port: 80, targetPort: 70000}]}
---
apiVersion: v1
kind: Service
metadata: {name: manual, namespace: shop}
spec: {clusterIP: 10.96.0.4, ports: [{name: a, port: 80}, {name: b, port: 81}]}
---
apiVersion: v1
kind: Pod
metadata: {name: pointed-at, namespace: shop, uid: right}
spec: {serviceAccountName: p, containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.1}
---
apiVersion: v1
kind: Pod
metadata: {name: wrong-uid, namespace: shop, uid: new}
spec: {containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.2}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: manual-1, namespace: shop, labels: {kubernetes.io/service-name: manual}}
addressType: IPv4
ports: [{name: a, port: 8080, protocol: TCP}, {name: b, port: 8081, protocol: UDP}, {name: other, port: 1}]
endpoints:
- {addresses: [203.0.113.1]}
- {addresses: [203.0.113.2], conditions: {ready: false}}
- {addresses: [203.0.113.1]}
- {addresses: [nonsense]}
- {addresses: [10.77.1.1], targetRef: {kind: Pod, name: pointed-at, namespace: shop, uid: right}}
- {addresses: [10.77.1.2], targetRef: {kind: Pod, name: wrong-uid, namespace: shop, uid: old}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: orphan, namespace: shop, labels: {kubernetes.io/service-name: no-such-service}}
addressType: IPv4
endpoints: [{addresses: [203.0.113.9]}]
