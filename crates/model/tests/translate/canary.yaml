# A canary waypoint that gets a share of the traffic: set on a service, inherited
# from the namespace, not inherited, and each case in which it gets no traffic.
apiVersion: v1
kind: Namespace
metadata:
  name: shop
  labels: {istio.io/use-waypoint: main, istio.io/use-waypoint-canary: next}
  annotations: {istio.io/use-waypoint-canary-weight: "20"}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: main, namespace: shop}
spec: {gatewayClassName: c, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: IPAddress, value: 10.96.9.1}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: next, namespace: shop}
spec: {gatewayClassName: c, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: Hostname, value: next.shop.svc.cluster.local}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: workloads, namespace: shop, labels: {istio.io/waypoint-for: workload}}
spec: {gatewayClassName: c, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: IPAddress, value: 10.96.9.2}]}
---
apiVersion: v1
kind: Service
metadata: {name: inherits, namespace: shop}
spec: {clusterIP: 10.96.0.1, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: chooses-one, namespace: shop, labels: {istio.io/use-waypoint: main}}
spec: {clusterIP: 10.96.0.2, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: chooses-both
  namespace: shop
  labels: {istio.io/use-waypoint: next, istio.io/use-waypoint-canary: main}
spec: {clusterIP: 10.96.0.3, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: same
  namespace: shop
  labels: {istio.io/use-waypoint-canary: main, istio.io/ingress-use-waypoint: "true"}
spec: {clusterIP: 10.96.0.4, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: too-much
  namespace: shop
  labels: {istio.io/use-waypoint-canary: next}
  annotations: {istio.io/use-waypoint-canary-weight: "101"}
spec: {clusterIP: 10.96.0.5, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: wrong-kind, namespace: shop, labels: {istio.io/use-waypoint-canary: workloads}}
spec: {clusterIP: 10.96.0.6, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: absent
  namespace: shop
  labels: {istio.io/use-waypoint-canary: main, istio.io/use-waypoint-canary-namespace: nowhere}
spec: {clusterIP: 10.96.0.7, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: none, namespace: shop, labels: {istio.io/use-waypoint: none}}
spec: {clusterIP: 10.96.0.8, ports: [{port: 80}]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata:
  name: entry
  namespace: shop
  labels: {istio.io/use-waypoint-canary: next}
  annotations: {istio.io/use-waypoint-canary-weight: "100"}
spec: {hosts: [a.example.com], addresses: [192.0.2.1], resolution: DNS}
